"""Leases in simulated stores: their time, their revocation, and the sharding of their store."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from shards.simulated_store import SimulatedStore, StoreClient

from engine.errors import NotFoundError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import EXPIRE_KEYS_MAX
from engine.sansio import SECOND
from engine.shards.configurations import assign_shard
from engine.shards.group.group_state import split_store
from engine.shards.group.log_commands import EnableSharding

both_stores = pytest.mark.parametrize("sharded", [False, True])


def transfer_leadership(store: SimulatedStore) -> None:
    group, old = store.groups[1], store.groups[1].shard_leader()
    while group.shard_leader() in (old, None):
        group.transfer_leadership()
        store.idle(0.02)


def restart_all(store: SimulatedStore) -> None:
    group = store.groups[1]
    for node in group.nodes():
        group.stop_node(node, power=True, downtime=SECOND // 100)
    store.wait_until(group.shard_leader)


def move(store: SimulatedStore) -> None:
    store.change(assign_shard, 0, 3 - store.served_shards()[0])
    store.settle()


@pytest.mark.parametrize(
    ("sharded", "change"),
    [
        (False, transfer_leadership),
        (False, restart_all),
        (True, transfer_leadership),
        (True, restart_all),
        (True, move),
    ],
)
def test_change_gives_a_lease_at_most_a_second(
    sharded: bool, change: Callable[[SimulatedStore], None]
) -> None:
    store = SimulatedStore(1, 2 if change is move else 1, replicas=3, sharded=sharded)
    if change is move:
        store.join(2)
    client = StoreClient(store)
    lease, _ = client.run(operations.lease_grant(100))
    granted_at = store.queue.now
    for changes in range(1, 4):
        store.idle(3)
        change(store)
        store.idle(2)
        _, remaining, _ = client.run(operations.lease_time_to_live(lease))
        passed = (store.queue.now - granted_at) / SECOND
        assert 100 - passed - 0.01 <= remaining <= 100 - passed + changes


@both_stores
def test_idle_store_without_leases_writes_nothing(sharded: bool) -> None:
    store = SimulatedStore(2, sharded=sharded)
    client = StoreClient(store)
    client.run(operations.lease_grant(1))
    store.idle(3)
    leader = store.groups[1].shard_leader()
    assert leader is not None
    last = leader.raft.log.last
    store.idle(5)
    assert leader.raft.log.last == last


@pytest.mark.parametrize("change", [None, transfer_leadership, restart_all])
@both_stores
def test_keys_are_gone_when_revoke_returns(
    sharded: bool, change: Callable[[SimulatedStore], None] | None
) -> None:
    store = SimulatedStore(2, replicas=3, sharded=sharded)
    client = StoreClient(store)
    lease, _ = client.run(operations.lease_grant(100))
    for part in range(20 * EXPIRE_KEYS_MAX // 125):
        puts = [commands.put(b"{a}%d.%d" % (part, n), b"", lease) for n in range(125)]
        client.run(operations.txn([], puts))
    revoke = operations.lease_revoke(lease)
    pending = client.submit(revoke)
    if change is not None:
        leader = store.groups[1].shard_leader()
        assert leader is not None
        store.wait_until(lambda: leader.handler.revocations.held)
        change(store)
    client.result(revoke, pending)
    assert client.run(operations.info()).keys == 0


@pytest.mark.parametrize(("level", "copies"), [(FIRST_LEVEL, 4), (CURRENT_LEVEL, 1)])
def test_sharding_copies_leases_of_single_keys_only_at_first_level(level: int, copies: int) -> None:
    store = KvStateMachine()
    store.format_level = level
    for number in range(1, 101):
        store.leases.grant(number, 1000, 0)
        store.put(number, b"%d" % number, b"", number)
    state = split_store(store, EnableSharding(0, 1, 4, (), True))
    assert state is not None
    assert state.info().leases == 100 * copies
    assert {served.machine.leases.greatest_id for served in state.serving.values()} == {100}


def test_leases_from_before_sharding_keep_working() -> None:
    store = SimulatedStore(4, sharded=False)
    client = StoreClient(store)
    key_counts = {1: 0, 2: 1, 3: 2, ALL_SHARDS_LEASE + 1: 1}
    for lease, count in key_counts.items():
        client.run(operations.lease_grant(100, lease))
        for n in range(count):
            client.run(operations.put(f"{{{lease}}}{n}", "", lease))
    store.grow()
    store.settle()
    for lease in key_counts:
        assert client.run(operations.lease_keep_alive(lease)) == 100
        for n in range(8):
            key = f"{{2}}new {n}" if lease == 2 else f"new {lease} {n}"
            client.run(operations.put(key, "", lease))
        client.run(operations.lease_revoke(lease))
        with pytest.raises(NotFoundError):
            client.run(operations.lease_keep_alive(lease))
    assert client.run(operations.info()).keys == 0
