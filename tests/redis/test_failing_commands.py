"""A command that fails leaves no partial result, and affects neither the replica nor other
clients."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from in_process_gateway import InProcessGateway
from raw_redis_client import RawRedisClient, encode_command
from sharded_gateway import ShardedHarness
from support import import_or_skip

from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.state.state_machine import KvStateMachine
from engine.redis import replies
from engine.redis.commands import simple_commands
from engine.redis.commands.scan import ScanCommands
from engine.redis.commands.simple_commands import write_answers
from engine.redis.internal_errors import INTERNAL_ERROR
from engine.redis.lua import process as lua_process
from engine.redis.replies import PARTLY_WRITTEN, CommandError
from engine.redis.store.optimistic_batches import OptimisticBatch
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


def set_limits(machine: KvStateMachine, **limits: int) -> None:
    machine.limits = machine.limits._replace(**limits)


# --- commands with several keys -------------------------------------------------------------------


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(
    ("command", "count"), [(b"mset", 2), (b"mset", 128), (b"mset", 900), (b"msetnx", 128)]
)
@pytest.mark.parametrize("limit", ["key", "value", "space"])
def test_write_beyond_a_limit_sets_no_key(
    gateway: InProcessGateway,
    client: RawRedisClient,
    sharded: bool,
    command: bytes,
    count: int,
    limit: str,
) -> None:
    harness = ShardedHarness()
    shards = [served.machine for served in harness.groups[1].serving.values()]
    machines = shards if sharded else [gateway.machine]
    words = pairs(count)
    if limit != "space":
        words[-2 if limit == "key" else -1] += b"x" * 5000
    for machine in machines:
        machine.group_level = CURRENT_LEVEL
        space = count * 750 if limit == "space" else 1 << 30
        set_limits(machine, value_bytes=5000, state_bytes=space)
    if sharded:
        reply = str(harness.run_command(command, *words))
    else:
        reply = client.call(command, *words)[1:].decode()
    assert reply.startswith("OOM" if limit == "space" else f"ERR the {limit} is longer")
    assert not any(machine.info().keys for machine in machines)


def test_large_mset_and_del_reach_all_keys() -> None:
    harness = ShardedHarness()
    assert harness.run_command(b"mset", *pairs(900, b"v")) == "OK"
    assert harness.run_command(b"mget", *keys(900)) == [b"v"] * 900
    assert harness.run_command(b"del", *reversed(keys(2000)), *keys(5)) == 900


def test_del_may_be_longer_than_a_frame(client: RawRedisClient) -> None:
    long_keys = [key.ljust(200) for key in keys(10_000)]
    assert client.call("mset", long_keys[0], "v", long_keys[-1], "v") == OK
    assert client.call("del", *long_keys) == b":2\r\n"


@pytest.mark.parametrize("command", ["del", "unlink"])
def test_full_session_table_does_not_divide_a_delete(
    gateway: InProcessGateway, client: RawRedisClient, command: str
) -> None:
    gateway.machine.format_level = CURRENT_LEVEL
    assert client.call("mset", *pairs(900)) == OK
    set_limits(gateway.machine, sessions=1)
    assert client.call(command, *keys(900)) == b":900\r\n"


def test_mset_in_parts_below_format_level_2_reports_a_partial_write(
    gateway: InProcessGateway, client: RawRedisClient
) -> None:
    set_limits(gateway.machine, state_bytes=200_000)
    assert client.call("mset", *pairs(900)) == replies.encode_error(PARTLY_WRITTEN)


def test_error_in_a_later_part_of_del_is_reported_as_partial(
    client: RawRedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_short_frame(responses: list[Any]) -> list[Any]:
        if len(responses) == 1:
            raise CommandError("OOM nothing was executed")
        return write_answers(responses)

    assert client.call("mset", *pairs(900)) == OK
    monkeypatch.setattr(simple_commands, "write_answers", refuse_short_frame)
    assert client.call("del", *keys(901)) == replies.encode_error(PARTLY_WRITTEN)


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
        (simple_commands, "write_answers", ("mset", "n", "0")),
        (OptimisticBatch, "_read", ("incr", "n")),
        (OptimisticBatch, "_execute", ("incr", "n")),
        (OptimisticBatch, "_on_lua_result", SCRIPT),
        (lua_process, "unnamed_file", SCRIPT),
    ],
    ids=["command", "response", "batch-start", "batch", "script-result", "lua-start"],
)
def test_exception_fails_only_its_command(
    gateway: InProcessGateway,
    client: RawRedisClient,
    capfd: pytest.CaptureFixture[str],
    owner: Any,
    name: str,
    command: tuple[str, ...],
) -> None:
    def fail(*_: Any) -> None:
        raise KeyError("secret key")

    if command == SCRIPT:
        import_or_skip("lupa", "test")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stderr_log, "REPEAT_SECONDS", 0)
        patch.setattr(owner, name, fail)
        client.send(encode_command(*command) + encode_command("ping"))
        if owner is lua_process:
            assert client.reply() == replies.encode_error(lua_process.CRASHED)
        else:
            assert client.read_until_closed() == INTERNAL_ERROR
    with RawRedisClient(gateway.address) as other:
        assert other.call("incr", "n") == b":1\r\n"
    log = capfd.readouterr().err
    assert f"ERROR Redis command failed: this is a bug: KeyError at {__file__}:" in log
    assert "secret" not in log
