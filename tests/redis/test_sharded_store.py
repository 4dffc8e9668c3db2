"""Commands of a gateway whose store is sharded: several keys, transactions, and expiry."""

from __future__ import annotations

import pytest
from in_process_gateway import InProcessGateway
from raw_redis_client import RawRedisClient, encode_command
from sharded_gateway import KEYS, SHARDS, ShardedHarness

from engine.redis.replies import CommandError
from engine.redis.store.shard_leases import FIRST_CHECK
from engine.sansio import SECOND

KEY_BYTES = [key.encode() for key in KEYS]


def test_divided_commands_combine_the_replies_of_all_shards() -> None:
    harness = ShardedHarness()
    harness.move(2)
    for key in KEY_BYTES:
        assert harness.run_command(b"set", key, b"value of " + key, b"nx") == "OK"
    expected = [b"value of " + key for key in KEY_BYTES]
    assert harness.run_command(b"mget", *KEY_BYTES, b"missing") == [*expected, None]
    assert harness.run_command(b"exists", *KEY_BYTES, KEY_BYTES[0], b"missing") == SHARDS + 1
    assert harness.run_command(b"del", *KEY_BYTES, b"missing") == SHARDS
    assert harness.run_command(b"mget", *KEY_BYTES) == [None] * SHARDS


def test_commands_for_several_slots_are_refused() -> None:
    harness = ShardedHarness()
    for words in ((b"mset", b"a", b"1", b"b", b"2"), (b"msetnx", b"a", b"1", b"b", b"2")):
        with pytest.raises(CommandError, match="CROSSSLOT"):
            harness.run_command(*words)
    assert harness.run_command(b"mset", b"{t}a", b"1", b"{t}b", b"2") == "OK"


def test_leases_without_a_key_are_revoked() -> None:
    """Leases are checked less and less often, and the shards may move meanwhile."""
    harness = ShardedHarness()
    for key in KEY_BYTES:
        for value in (b"1", b"2"):
            assert harness.run_command(b"set", key, value, b"ex", b"1000") == "OK"

    def lease_counts() -> list[int]:
        machines = {
            shard: served.machine
            for state in harness.groups.values()
            for shard, served in state.serving.items()
        }
        return [len(machines[shard].leases.by_id) for shard in range(SHARDS)]

    assert lease_counts() == [2] * SHARDS
    harness.move(1)
    harness.now += FIRST_CHECK
    harness.run("get missing")
    harness.run_command(b"ttl", KEY_BYTES[0])
    assert lease_counts() == [1] * SHARDS
    assert harness.store.counts["leases"] == SHARDS
    for key in KEY_BYTES:
        assert harness.run_command(b"persist", key) == 1
    harness.now += FIRST_CHECK + SECOND
    harness.run("get missing")
    assert lease_counts() == [1] * SHARDS  # the second interval is longer
    harness.now += FIRST_CHECK
    harness.run("get missing", "set any value")
    assert lease_counts() == [0] * SHARDS
    assert harness.store.counts["leases"] == 0


def test_clients_wait_until_a_new_group_is_sharded() -> None:
    """Otherwise their keys would prevent the store from becoming a group."""
    with InProcessGateway(awaits_shards=True) as server, RawRedisClient(server.address) as client:
        client.send(encode_command("set", "k", "v"))
        assert client.read_until_closed()[:9] == b"-LOADING "
        assert server.value(b"k") is None
