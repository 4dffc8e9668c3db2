"""Commands of a gateway whose store is sharded: several keys, transactions, and expiry."""

from __future__ import annotations

from in_process_gateway import InProcessGateway
from raw_redis_client import RawRedisClient, encode_command
from simulated_store import KEYS, SHARDS, SimulatedStore

from engine.sansio import SECOND

ALL_KEYS = " ".join(KEYS)


def test_divided_commands_combine_the_replies_of_all_shards() -> None:
    store = SimulatedStore(sharded=True)
    store.move(2)
    assert store.run(*[f"set {key} {key} nx" for key in KEYS]) == b"+OK\r\n" * SHARDS
    values = "".join([f"$2\r\n{key}\r\n" for key in KEYS]).encode()
    assert store.run(f"mget {ALL_KEYS} missing") == b"*5\r\n%b$-1\r\n" % values
    assert store.run(f"exists {ALL_KEYS} {KEYS[0]} missing") == b":5\r\n"
    assert store.run(f"del {ALL_KEYS} missing") == b":4\r\n"
    assert store.run(f"mget {ALL_KEYS}") == b"*4\r\n" + b"$-1\r\n" * SHARDS


def test_commands_for_several_slots_are_refused() -> None:
    store = SimulatedStore(sharded=True)
    for line in ("mset a 1 b 2", "msetnx a 1 b 2"):
        assert store.run(line).startswith(b"-CROSSSLOT")
    assert store.run("mset {t}a 1 {t}b 2") == b"+OK\r\n"


def test_times_to_live_move_with_their_shard_and_leave_no_leases() -> None:
    store = SimulatedStore(sharded=True)
    store.run(*[f"set {key} 1 ex 1000" for key in KEYS])
    store.move(1)
    store.run(*[f"set {key} 2 ex 100" for key in KEYS])
    store.move(2)
    store.now += 10 * SECOND
    assert store.run(*[f"ttl {key}" for key in KEYS]) == b":90\r\n" * SHARDS
    assert [machine.info().leases for machine in store.machines] == [1] * SHARDS
    assert store.run(*[f"persist {key}" for key in KEYS]) == b":1\r\n" * SHARDS
    assert [machine.info().leases for machine in store.machines] == [0] * SHARDS


def test_clients_wait_until_a_new_group_is_sharded() -> None:
    """Otherwise their keys would prevent the store from becoming a group."""
    with InProcessGateway(awaits_shards=True) as server, RawRedisClient(server.address) as client:
        client.send(encode_command("set", "k", "v"))
        assert client.read_until_closed()[:9] == b"-LOADING "
        assert server.value(b"k") is None
