"""A command that fails leaves no partial result, and affects neither the replica nor other
clients."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from in_process_gateway import InProcessGateway
from raw_redis_client import RawRedisClient, encode_command
from simulated_store import SimulatedStore
from support import import_or_skip

from engine.redis import replies
from engine.redis.commands import scan
from engine.redis.commands.scan import ScanCommands
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.executor.tasks import TaskRunner
from engine.redis.internal_errors import INTERNAL_ERROR
from engine.redis.lua import process as lua_process
from engine.redis.store import divided_command
from engine.runtime import stderr_log

OK = b"+OK\r\n"


@pytest.fixture
def gateway() -> Iterator[InProcessGateway]:
    with InProcessGateway() as started:
        yield started


@pytest.fixture
def client(gateway: InProcessGateway) -> Iterator[RawRedisClient]:
    with RawRedisClient(gateway.address) as connected:
        yield connected


def keys(count: int) -> list[bytes]:
    return [b"{t}%d" % number for number in range(count)]


def pairs(count: int, value: bytes = b"v" * 1000) -> list[bytes]:
    return [word for key in keys(count) for word in (key, value)]


# --- commands with several keys -------------------------------------------------------------------


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(
    ("command", "count"), [(b"mset", 2), (b"mset", 128), (b"mset", 900), (b"msetnx", 128)]
)
@pytest.mark.parametrize("limit", ["key", "value", "space"])
def test_write_beyond_a_limit_sets_no_key(
    sharded: bool, command: bytes, count: int, limit: str
) -> None:
    store, words = SimulatedStore(sharded=sharded), pairs(count)
    if limit != "space":
        words[-2 if limit == "key" else -1] += b"x" * 5000
    store.set_limits(value_bytes=5000, state_bytes=count * 750 if limit == "space" else 1 << 30)
    reply = store.run([command, *words]).decode()
    assert reply.startswith("-OOM" if limit == "space" else f"-ERR the {limit} is longer")
    assert not any(machine.info().keys for machine in store.machines)


@pytest.mark.parametrize("limits", [{"value_bytes": 10}, {"state_bytes": 500}])
def test_refused_command_does_not_fail_others_in_its_batch(limits: Any) -> None:
    store = SimulatedStore()
    store.set_limits(**limits)
    first, refused, last = store.run("incr c", f"append k {'x' * 999}", "incr c").splitlines()
    assert (first, refused[:1], last) == (b":1", b"-", b":2")


def test_full_store_allows_expire_up_to_the_limit_of_leases() -> None:
    store = SimulatedStore()
    store.run("set a 1", "set b 1", "set c 1")
    store.set_limits(state_bytes=0, leases=2)
    replies = store.run("expire a 99", "expire b 99", "expire c 99", "setex d 99 v")
    assert [line[:4] for line in replies.splitlines()] == [b":1", b":1", b"-OOM", b"-OOM"]


def test_full_store_allows_what_needs_no_space() -> None:
    store = SimulatedStore()
    store.run("rpush old a b", "hset h f v")
    store.set_limits(state_bytes=0)
    replies = store.run(
        "rename old new", "lpop new", "rpush new " + "c" * 99, "hset h f w", "hdel h f"
    )
    assert [line[:4] for line in replies.splitlines()] == [
        b"+OK",
        b"$1",
        b"a",
        b"-OOM",
        b":0",
        b":1",
    ]


def test_oversized_reply_is_refused_and_nothing_is_written() -> None:
    store = SimulatedStore()
    store.run(["set", "k", bytes(1 << 20)])
    lines = store.run("multi", "set other x", *["get k"] * 65, "exec", "incr c").splitlines()
    assert lines[-2:] == [b"-" + replies.TASK_REPLY_TOO_LONG.encode(), b":1"]
    assert store.run("exists other") == b":0\r\n"


def test_large_mset_and_del_reach_all_keys() -> None:
    store = SimulatedStore(sharded=True)
    assert store.run([b"mset", *pairs(900, b"v")]) == OK
    assert store.run([b"mget", *keys(900)]) == b"*900\r\n" + b"$1\r\nv\r\n" * 900
    assert store.run([b"del", *reversed(keys(2000)), *keys(5)]) == b":900\r\n"


def test_del_may_be_longer_than_a_frame(client: RawRedisClient) -> None:
    long_keys = [key.ljust(200) for key in keys(10_000)]
    assert client.call("mset", long_keys[0], "v", long_keys[-1], "v") == OK
    assert client.call("del", *long_keys) == b":2\r\n"


@pytest.mark.parametrize("sharded", [False, True])
def test_command_on_too_many_keys_runs_in_parts(sharded: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr(divided_command, "KEYS_MAX", 100)
    monkeypatch.setattr(divided_command, "PART_KEYS", 30)
    store, names = SimulatedStore(sharded=sharded), [*keys(200), b"other"]
    assert store.run([b"mset", *pairs(200, b"v")]) == OK
    assert store.run([b"mget", *names]) == b"*201\r\n" + b"$1\r\nv\r\n" * 200 + b"$-1\r\n"
    before = sum(machine.revision for machine in store.machines)
    replies = store.run([b"exists", *names], [b"unlink", *names], [b"exists", *names])
    assert replies == b":200\r\n:200\r\n:0\r\n"
    assert sum(machine.revision for machine in store.machines) == before + 7


@pytest.mark.parametrize("command", ["del", "unlink"])
def test_full_session_table_does_not_divide_a_delete(
    gateway: InProcessGateway, client: RawRedisClient, command: str
) -> None:
    assert client.call("mset", *pairs(900)) == OK
    gateway.machine.limits = gateway.machine.limits._replace(sessions=1)
    assert client.call(command, *keys(900)) == b":900\r\n"


def test_exec_with_an_argument_discards_the_transaction() -> None:
    *_, refused, value = SimulatedStore().run("multi", "set k v", "exec x", "get k").splitlines()
    assert refused.startswith(b"-EXECABORT Transaction discarded because of: wrong number of arg")
    assert value == b"$-1"


# --- cursors --------------------------------------------------------------------------------------


def test_cursor_of_another_gateway_is_refused(client: RawRedisClient) -> None:
    with InProcessGateway() as second, RawRedisClient(second.address) as other:
        cursors = []
        for wire in (client, other):
            assert wire.call("mset", *pairs(5)) == OK
            cursors.append(wire.call("scan", "0", "count", "2").split(b"\r\n")[2])
        assert all(0 < int(cursor) == float(cursor) < 1 << 53 for cursor in cursors)
        assert other.call("scan", cursors[0]).startswith(b"-ERR invalid cursor")
        assert other.call("scan", cursors[1]).startswith(b"*2\r\n$1\r\n0\r\n*3\r\n")


# --- unexpected exceptions ------------------------------------------------------------------------

SCRIPT = ("eval", "return redis.call('get', KEYS[1])", "1", "n")


@pytest.mark.parametrize(
    ("owner", "name", "command"),
    [
        (ScanCommands, "_parse_options", ("scan", "0")),
        (scan, "matching_keys", ("keys", "*")),
        (Keyspace, "end_command", ("incr", "n")),
        (TaskRunner, "_serve_script", SCRIPT),
        (lua_process, "_Child", SCRIPT),
        (lua_process, "_Child", ("script", "load", "return 1")),
    ],
    ids=["command", "response", "task", "script", "lua-start", "load"],
)
def test_exception_fails_only_its_command(
    capfd: pytest.CaptureFixture[str], owner: Any, name: str, command: tuple[str, ...]
) -> None:
    """If it is raised at the gateway, the state of the connection cannot be trusted."""

    def fail(*_: Any) -> None:
        raise KeyError("secret key")

    if command[0] in ("eval", "script"):
        import_or_skip("lupa", "test")
    with InProcessGateway() as gateway:
        with RawRedisClient(gateway.address) as client, pytest.MonkeyPatch.context() as patch:
            patch.setattr(stderr_log, "REPEAT_SECONDS", 0)
            patch.setattr(owner, name, fail)
            client.send(encode_command(*command) + encode_command("ping"))
            if owner in (ScanCommands, scan):
                assert client.read_until_closed() == INTERNAL_ERROR
            else:
                assert [client.reply(), client.reply()] == [INTERNAL_ERROR, b"+PONG\r\n"]
        with RawRedisClient(gateway.address) as other:
            assert other.call("incr", "n") == b":1\r\n"
    log = capfd.readouterr().err
    assert f"ERROR Redis command failed: this is a bug: KeyError at {__file__}:" in log
    assert "secret" not in log
