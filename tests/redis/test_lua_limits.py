"""Sandbox, limits and failures of Lua scripts, at a gateway with a real Lua process."""

from __future__ import annotations

import os
import re
import resource
import select
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import msgpack
import psutil
import pytest
from in_process_gateway import InProcessGateway, UserFile
from raw_redis_client import RawRedisClient, encode_command
from redis_scripts import INCREMENT
from support import eventually, import_or_skip, needs_linux

from engine.redis.commands import script_commands
from engine.redis.commands.script_commands import ScriptCache
from engine.redis.commands.scripts import script_digest
from engine.redis.datatypes import keyspace
from engine.redis.executor.executor import BATCH_TIME
from engine.redis.lua import process as lua_process
from engine.redis.store import store_access

WRITE = "redis.call('set', KEYS[1], 'written') "
COUNT = "return redis.call('incr', KEYS[1])"
FILL_WITH_REPLIES = """
    local kept, text = {}, ('x'):rep(2^19)
    for n = 1, %d do kept[-n] = text .. n end
    redis.call('set', KEYS[1], text)
    for n = 1, 50 do kept[n] = redis.call('get', KEYS[1]) redis.call('append', KEYS[1], n) end"""
SLOW_FIND = "string.find(string.rep('a', 5000), '.-.-.-.-b')"


@pytest.fixture(scope="module")
def server() -> Iterator[InProcessGateway]:
    import_or_skip("lupa", "test")
    with InProcessGateway() as gateway:
        yield gateway


@pytest.fixture
def client(server: InProcessGateway) -> Iterator[RawRedisClient]:
    with RawRedisClient(server.address) as connection:
        connection.call("flushdb")
        yield connection


LUA_COMMAND = r"^engine lua|engine\.redis\.lua\.worker"  # macOS has no titles


def running_child(client: RawRedisClient) -> psutil.Process:
    """Return the Lua process, after a script has started it."""
    assert client.call("eval", "return 1", "0") == b":1\r\n"
    children = psutil.Process().children()
    (child,) = [one for one in children if re.search(LUA_COMMAND, " ".join(one.cmdline()))]
    return child


def send_and_wait(server: InProcessGateway, client: RawRedisClient, *args: bytes | str) -> None:
    """Send a command, and wait until the gateway has received it."""
    before = server.counts()["commands"]
    client.send(encode_command(*args))
    eventually(lambda: server.counts()["commands"] > before, description="the command to arrive")


# --- sandbox -------------------------------------------------------------------------------------


def test_globals_outside_the_allow_list_do_not_exist(client: RawRedisClient) -> None:
    names = """io os package debug require module loadfile dofile load loadstring python print
        getfenv setfenv newproxy coroutine collectgarbage"""
    for name in names.split():
        assert b"nonexistent global variable" in client.call("eval", f"return {name}", "0"), name
    hidden = "return {type(string.dump), getmetatable(''), getmetatable(redis), getmetatable(_G)}"
    assert client.call("eval", hidden, "0") == b"*4\r\n$3\r\nnil\r\n$-1\r\n$-1\r\n*0\r\n"
    assert b"readonly table" in client.call("eval", "getmetatable(_G).__index = {}", "0")
    assert b"precompiled code" in client.call("eval", b"\x1bLuaQ\0", "0")


def test_script_leaves_no_state_for_the_next_run(client: RawRedisClient) -> None:
    script = """
        local found = {rawget(_G, 'x') or 0, math[1] or 0, string.len('ab'), ARGV[2] or 0,
            redis.call('get', 'absent') == false}
        rawset(_G, 'x', 1) table.insert(math, 1) rawset(string, 'len', type) ARGV[2] = 1
        redis.setresp(3) math.randomseed(1)
        return found"""
    for _ in range(2):
        assert client.call("eval", script, "0", "a") == b"*5\r\n:0\r\n:0\r\n:2\r\n:0\r\n:1\r\n"
    draw = "local number = math.random(2^30) math.randomseed(1) return number"
    assert len({client.call("eval", draw, "0") for _ in range(4)}) > 2


@needs_linux
def test_process_has_limits_and_none_of_the_gateways_files(client: RawRedisClient) -> None:
    child = running_child(client)
    assert child.rlimit(resource.RLIMIT_AS) == (1 << 30, 1 << 30)
    assert child.rlimit(resource.RLIMIT_NOFILE) == (0, 0)
    assert "PATH" not in child.environ()
    others = [fd for fd in Path(f"/proc/{child.pid}/fd").iterdir() if int(fd.name) > 2]
    assert [os.readlink(fd)[:5] for fd in others] == ["pipe:"]  # for its messages


def test_commands_that_reply_ok_take_no_round_trip(
    client: RawRedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages, unpack = [], msgpack.unpackb
    recorder = SimpleNamespace(unpackb=lambda data: messages.append(data) or unpack(data))
    monkeypatch.setattr(lua_process, "msgpack", recorder)
    script = "for n = 1, 5 do redis.call('hmset', 'h', n, n) end return redis.call('hlen', 'h')"
    assert client.call("eval", script, "0") == b":5\r\n"
    assert len(messages) == 2


@pytest.mark.parametrize(("name", "head"), [("eval_ro", ""), ("eval", "#!lua flags=no-writes\n")])
def test_read_only_script_may_not_run_such_a_command(
    client: RawRedisClient, name: str, head: str
) -> None:
    assert b"not allowed from read-only" in client.call(name, head + WRITE, "1", "k")
    assert client.call("exists", "k") == b":0\r\n"


@pytest.mark.parametrize("ending", ["return 1", "redis.call('incr', 'n')", "error('later')"])
def test_script_learns_that_such_a_command_has_failed(client: RawRedisClient, ending: str) -> None:
    start = "redis.call('incr', 'n') redis.call('set', 'k', 'v') "
    failed = client.call("eval", f"{start} redis.call('hmset', 'k', 1, 1) {ending}", "0")
    assert failed.startswith(b"-WRONGTYPE")
    caught = f"{start} if redis.pcall('hmset', 'k', 1, 1).err then return 'failed' end {ending}"
    assert client.call("eval", caught, "0") == b"$6\r\nfailed\r\n"
    assert client.call("mget", "n", "k") == encode_command("2", "v")


# --- limits --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("local s = 'x' for n = 1, 27 do s = s .. s end", "64 MiB of memory"),
        ("local s, t = ('x'):rep(2^20), {} for n = 1, 99 do t[n] = s .. n end", "64 MiB of memory"),
        *[(FILL_WITH_REPLIES % count, "64 MiB of memory") for count in range(100, 104)],
        ("local t = {} t[1] = t return t", "100 levels"),
        ("local s = ('x'):rep(2^20) return {s, s, s, s, s, s, s, s, s}", "longer than 8 MiB"),
        ("redis.call('set', 'b', ('x'):rep(2^20 + 1))", "longer than the store allows"),
        ("redis.call('set', 'b', ('x'):rep(2^23))", "it has 8,388,608 bytes"),
        ("redis.call('set', ('x'):rep(5000), 1)", "the key is longer than the store allows"),
        ("for n = 1, 3000 do pcall(redis.call, 'get', ('k'):rep(4000) .. n) end", "too much"),
    ],
)
def test_script_over_a_limit_has_no_effect(client: RawRedisClient, script: str, error: str) -> None:
    assert error in client.call("eval", WRITE + script, "1", "k").decode()
    assert client.call("eval", COUNT, "1", "k") == b":1\r\n"


def test_oversized_input_is_refused(client: RawRedisClient) -> None:
    assert b"at most 256 KiB" in client.call("eval", " " * 300_000, "0")
    assert b"too many results" in client.call("eval", "return unpack({}, 0, 2^31 - 1)", "0")


def test_script_may_not_read_too_much(
    client: RawRedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.call("set", "k", bytes(1 << 20))
    script = "for n = 1, ARGV[1] do redis.call('get', 'k') end return 1"
    monkeypatch.setattr(keyspace, "READ_BYTES_MAX", 3 << 20)
    assert client.call("eval", script, "0", "2") == b":1\r\n"
    assert client.call("eval", script, "0", "4").endswith(b"nothing was executed\r\n")


def test_cache_drops_the_least_recently_used_script(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_commands, "CACHE_BYTES_MAX", 10)
    cache = ScriptCache()
    first, second = cache.add(b"first"), cache.add(b"other")
    cache.get(first)
    third = cache.add(b"third")
    assert [cache.get(one) for one in (first, second, third)] == [b"first", None, b"third"]


def test_time_limit_fails_only_the_slow_script(
    server: InProcessGateway, client: RawRedisClient
) -> None:
    """Three scripts share one frame, because they wait for an earlier script."""
    child = running_child(client)
    child.suspend()
    send_and_wait(server, client, "eval", COUNT, "1", "k")
    others = [RawRedisClient(server.address) for _ in range(3)]
    for other, script in zip(others, (COUNT, WRITE + SLOW_FIND, COUNT), strict=True):
        send_and_wait(server, other, "eval", script, "1", "k")
    child.resume()
    replies = [one.reply() for one in (client, *others)]
    for other in others:
        other.close()
    assert replies == [
        b":1\r\n",
        b":2\r\n",
        b"-%b\r\n" % lua_process.TIME_LIMIT.encode(),
        b":3\r\n",
    ]
    assert not child.is_running()


# --- failures ------------------------------------------------------------------------------------


def test_plain_commands_do_not_wait_for_a_stopped_process(
    server: InProcessGateway, client: RawRedisClient
) -> None:
    """The argument is larger than the socket's buffer."""
    child = running_child(client)
    child.suspend()
    send_and_wait(server, client, "eval", "return #ARGV[1]", "1", "k", bytes(4 << 20))
    client.send(encode_command("ping"))
    with RawRedisClient(server.address) as other:
        assert other.call("set", "n", "1") == b"+OK\r\n"
        assert other.call("get", "k") == b"$-1\r\n"
    child.resume()
    assert [client.reply(), client.reply()] == [b":%d\r\n" % (4 << 20), b"+PONG\r\n"]


def test_process_that_gets_no_cpu_time_is_replaced(
    client: RawRedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    running_child(client).suspend()
    with monkeypatch.context() as patch:
        patch.setattr(lua_process, "TIMEOUT", 1_000_000)
        assert b"did not end within" in client.call("eval", COUNT, "1", "k")
    assert client.call("eval", COUNT, "1", "k") == b":1\r\n"


def test_script_that_has_waited_too_long_is_refused(
    server: InProcessGateway, client: RawRedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It shares a frame with a slow script, which uses up the time of the batch."""
    child = running_child(client)
    child.suspend()
    monkeypatch.setattr(store_access, "WAIT_MAX", 0)
    client.send(encode_command("eval", COUNT, "1", "k") + encode_command("eval", WRITE, "1", "k"))
    eventually(lambda: server.gateway.store.lua.is_busy, description="the script to start")
    started = time.monotonic_ns()
    eventually(lambda: time.monotonic_ns() > started + BATCH_TIME)
    child.resume()
    assert client.reply() == b":1\r\n"
    assert client.reply().startswith(b"-BUSY")
    assert client.call("get", "k") == b"$1\r\n1\r\n"


def test_script_kill_ends_a_script_without_an_effect(
    server: InProcessGateway, client: RawRedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lua_process, "KILLABLE_AFTER", 0)

    def is_killed() -> bool:
        """Return False if the script has reached its time limit first, on a busy machine."""
        client.send(encode_command("eval", WRITE + "while true do pcall(error) end", "1", "k"))
        while not select.select([client.socket], [], [], 0)[0]:
            other.call("script", "kill")
        return b"killed by user" in client.reply()

    with RawRedisClient(server.address) as other:
        eventually(is_killed, description="SCRIPT KILL")
    assert client.call("eval", COUNT, "1", "k") == b":1\r\n"


def test_idle_process_that_was_killed_is_replaced(client: RawRedisClient) -> None:
    child = running_child(client)
    child.send_signal(signal.SIGKILL)
    eventually(lambda: child.status() == psutil.STATUS_ZOMBIE, description="the process to end")
    assert client.call("eval", COUNT, "1", "k") == b":1\r\n"


@pytest.mark.parametrize("text", ["return 1", COUNT], ids=["idle", "in a command"])
def test_process_ends_quietly_when_its_pipes_close(text, capfd):
    """The pipes of a killed replica can close before the parent-death signal arrives."""
    import_or_skip("lupa", "test")
    child = lua_process._Child()
    call = lua_process.LuaCall("eval", b"digest", text.encode(), False, [b"1", b"k"])
    with child.process, child._descriptors:
        child.send(lua_process.LuaProcess()._start_message(child, call, False))
        kind = msgpack.unpackb(child.pipe.wait())[1][0]
        assert kind == (lua_process.CALL if text == COUNT else lua_process.DONE)
    assert (child.process.returncode, capfd.readouterr().err) == (0, "")


@pytest.mark.parametrize("program", ["/bin/false", "/no/such/program"])
def test_process_that_cannot_start_fails_the_script(
    program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import_or_skip("lupa", "test")
    monkeypatch.setattr("sys.executable", program)
    with InProcessGateway() as gateway, RawRedisClient(gateway.address) as client:
        assert b"the Lua process has failed" in client.call("eval", COUNT, "1", "k")
        assert client.call("incr", "k") == b":1\r\n"


def test_counter_of_django_redis_gets_no_error_reply_from_a_full_store() -> None:
    with InProcessGateway() as gateway, RawRedisClient(gateway.address) as client:
        assert client.call("set", "k", "9") == b"+OK\r\n"
        gateway.machine.limits = gateway.machine.limits._replace(state_bytes=1)
        increment = encode_command("eval", INCREMENT, "1", "k", "1")
        client.send(encode_command("incr", "k") + increment + encode_command("ping"))
        assert client.reply().startswith(b"-OOM")
        assert client.read_until_closed() == b""


# --- transactions and users ----------------------------------------------------------------------


def test_unknown_digest_aborts_the_whole_transaction(client: RawRedisClient) -> None:
    client.call("multi")
    client.call("incr", "k")
    assert client.call("evalsha", "f" * 40, "0").startswith(b"-NOSCRIPT")
    assert client.call("exec").startswith(b"-EXECABORT")
    assert client.call("get", "k") == b"$-1\r\n"


def test_queued_script_survives_a_flush(server: InProcessGateway, client: RawRedisClient) -> None:
    client.call("multi")
    client.call("eval", COUNT, "1", "k")
    client.call("evalsha", script_digest(COUNT.encode()), "1", "k")
    with RawRedisClient(server.address) as other:
        other.call("script", "flush")
    assert client.call("exec") == b"*2\r\n:1\r\n:2\r\n"


def test_reader_may_run_only_read_only_scripts(tmp_path: Path) -> None:
    import_or_skip("lupa", "test")
    users = UserFile(tmp_path / "keys")
    with InProcessGateway(users=users.list()) as gateway, RawRedisClient(gateway.address) as bob:
        assert bob.call("eval_ro", "return 1", "0").startswith(b"-NOAUTH")
        bob.call("auth", "bob", users.secrets["bob"])
        for line in ("eval return 0", "evalsha a 0", "script flush", "script KILL"):
            assert bob.call(*line.split()).startswith(b"-NOPERM")
        assert bob.call("eval_ro", "return redis.call('exists', 'k')", "0") == b":0\r\n"
        for text in (COUNT, INCREMENT):
            bob.call("script", "load", text)
            reply = bob.call("evalsha_ro", script_digest(text.encode()), "1", "k", "1")
            assert b"Write commands are not allowed" in reply
        assert gateway.value(b"k") is None
