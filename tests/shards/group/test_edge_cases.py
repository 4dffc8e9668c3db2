"""Edge cases of sharded stores: failed groups, growth, revisions, leases and malformed commands."""

from __future__ import annotations

import json
from typing import Any

import pytest
from kv.client.test_routing_core import RoutingHarness
from kv.machine_requests import apply
from shards.group.test_group_state import Move
from shards.group.test_mover import receiving_mover
from shards.memory_groups import (
    RAFT_GROUP,
    keys_of,
    run_writes,
)
from shards.simulated_store import SimulatedStore, StoreClient

from engine.errors import ConnectionFailed, OutcomeUnknown, UsageError
from engine.kv import commands as c
from engine.kv.client import core as core_module
from engine.kv.client import operations
from engine.kv.client.shard_operations import merge, pack_revisions
from engine.kv.messages import READ
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import peer
from engine.shards.configurations import leave_groups
from engine.shards.group.group_state import split_store
from engine.shards.group.log_commands import (
    AdoptConfiguration,
    EnableSharding,
    LoadShard,
    encode_command,
)
from engine.shards.messages import NOT_LEADER, ShardPart


def test_client_leaves_a_group_that_is_down_for_good() -> None:
    """The client has learned the newest configuration from another shard already."""
    store = SimulatedStore(2, groups=2)
    client, (one,), (other,) = StoreClient(store), keys_of(0, 2, 1), keys_of(1, 2, 1)
    client.run(operations.put(one, b"1"))
    client.run(operations.put(other, b"1"))
    store.join(2)
    store.change(leave_groups, [1])
    store.settle()
    client.run(operations.put(one, b"2"))
    newest = store.controller.known[-1].number
    store.wait_until(lambda: client.core.configuration.number == newest)
    for node in store.groups[1].nodes():
        node.pause(1 << 60)
    client.run(operations.put(other, b"2"))


def test_new_client_continues_a_watch_and_compacts() -> None:
    store = SimulatedStore(2)
    client = StoreClient(store)
    client.run(operations.put(b"k", b"1"))
    revision = client.run(operations.info()).revision
    client.run(operations.put(b"k", b"2"))
    later = StoreClient(store)
    assert later.next_event(later.watch(b"", b"", revision)).value == b"2"
    assert StoreClient(store).run(operations.compact(revision)) == revision


def test_new_client_does_not_watch_a_range_from_the_revision_of_a_key() -> None:
    """It loses the event of the other shard, whose revision is lower."""
    store = SimulatedStore(2)
    client, (one,), (other,) = StoreClient(store), keys_of(0, 2, 1), keys_of(1, 2, 1)
    for _ in range(5):
        revision = client.run(operations.put(one, b"1"))
    client.run(operations.put(other, b"later"))
    watcher = StoreClient(store)
    with pytest.raises(UsageError):
        watcher.next_event(watcher.watch(b"", b"", revision))


def test_revisions_of_a_store_with_one_shard() -> None:
    client = StoreClient(SimulatedStore(1))
    client.run(operations.put(b"k", b"1"))
    revision = client.run(operations.info()).revision
    client.run(operations.put(b"k", b"2"))
    watch = client.watch(b"", b"", revision)
    assert client.next_event(watch).value == b"2"
    client.run(operations.compact(watch.delivered_revision))


def test_transaction_from_before_the_growth_has_an_unknown_outcome() -> None:
    """It was carried out, but the response was lost; then the store is sharded."""
    store = SimulatedStore(2, sharded=False)
    client, (one,), (other,) = StoreClient(store), keys_of(0, 2, 1), keys_of(1, 2, 1)
    client.run(operations.put(b"k", b"1"))
    (node,) = store.groups[1].nodes()
    plan = operations.txn([], [c.put(one, b"x"), c.put(other, b"y")])
    pending = client.submit(plan)
    store.blocked_links.add((node.name, client.process.name))
    store.wait_until(lambda: node.handler.state_machine.revision == 2)
    store.grow()
    store.wait_until(lambda: node.handler.group_state is not None)
    store.blocked_links.clear()
    with pytest.raises(OutcomeUnknown):
        client.result(plan, pending)


@pytest.mark.parametrize("answer", [(c.SESSION_EXPIRED,), (c.TOO_MANY, "sessions")])
@pytest.mark.parametrize("command", [c.lease_revoke(5), c.lease_keep_alive(5)])
def test_lease_answers_with_a_failed_shard_are_merged(command: Any, answer: Any) -> None:
    merge(command, [(c.OK, 7, 1000), answer])


def test_lease_ids_stay_unique_after_large_ids_of_clients() -> None:
    """Before the store was sharded, a client chose an id from `ALL_SHARDS_LEASE` on."""
    store = KvStateMachine(RAFT_GROUP)
    apply(store, c.lease_grant(9000, ALL_SHARDS_LEASE + 5))
    state = split_store(store, EnableSharding(0, 1, 4, (), True))
    assert state is not None
    ids = [run_writes(state, 2, c.lease_grant(9000))[0][2] for _ in range(3)]
    assert len(set(ids)) == 3


def test_range_that_was_only_counted_was_not_deleted() -> None:
    store = SimulatedStore(2)
    client = StoreClient(store)
    client.run(operations.put(b"k", b"1"))
    (node,) = store.groups[1].nodes()
    node.pause(1 << 60)
    with pytest.raises(ConnectionFailed):
        client.run(operations.delete_all(), 1)


def test_timeout_does_not_blame_the_client() -> None:
    """The first request of each client is rejected once, since the store is sharded."""
    store = SimulatedStore(2, groups=2)
    store.join(2)
    (moved,) = [shard for shard, group in store.served_shards().items() if group == 2]
    for node in store.groups[2].nodes():
        node.pause(1 << 60)
    with pytest.raises(ConnectionFailed) as caught:
        StoreClient(store).run(operations.get(keys_of(moved, 2, 1)[0]), 1)
    assert "use a newer client" not in str(caught.value)


def test_figures_count_a_lease_once() -> None:
    client = StoreClient(SimulatedStore(4))
    client.run(operations.lease_grant(100))
    assert client.run(operations.info()).leases == 1


def test_revision_of_many_shards_can_be_printed() -> None:
    json.dumps(pack_revisions([1] * 256))


def test_oversized_request_to_all_shards_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core_module, "REQUEST_BYTES_MAX", 1000)
    client = RoutingHarness()
    client.learn()
    request = client.core.submit(
        READ, c.key_range(bytes(2000), b""), None, client.now, deduplicate=False
    )
    client.step()
    assert request.done or client.wake_at is not None or client.core.pending, "it waits forever"


def test_leases_of_a_store_without_keys_are_kept() -> None:
    store = KvStateMachine(RAFT_GROUP)
    apply(store, c.lease_grant(9000, 5))
    assert split_store(store, EnableSharding(0, 2, 4, (), False)) is None


@pytest.mark.parametrize("kind", ["short configuration", "negative time"])
def test_any_entry_can_be_applied(kind: str) -> None:
    """An exception would stop all replicas of the group, each time they start."""
    move = Move()
    configuration = move.configurations[-1]
    if kind == "short configuration":
        move.target.apply(encode_command(AdoptConfiguration(0, configuration._replace(since=()))))
    else:
        items = move.start()
        command = LoadShard(0, 0, move.since, 5, 0, (*items, (-2, ())), None)
        move.target.apply(encode_command(command))


def test_replica_that_names_itself_as_leader_is_not_asked_at_once() -> None:
    """A new leader answers like this until it has applied its log, which can take seconds."""
    network, mover, request = receiving_mover()
    network.messages.clear()
    for _ in range(100):
        redirect = ShardPart(request.number, 0, NOT_LEADER, leader="1.0")
        mover.on_message(network.now, peer("1.0"), redirect)
        mover.step(network.now)
        if not network.messages:
            return
        request = network.messages.popleft().content
    raise AssertionError("100 requests without any delay")
