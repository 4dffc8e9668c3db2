"""Groups learn the keys of locks from before the store was sharded, and keep the list."""

from __future__ import annotations

import pytest
from shards.simulated_store import SimulatedStore, StoreClient

from engine.kv.client import operations
from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL
from engine.sansio import SECOND, Link
from engine.shards.group import old_locks
from engine.shards.group.group_snapshot import encode_group, read_snapshot
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import RecordOldLocks
from engine.shards.group.old_locks import OldLockSearch
from engine.shards.messages import OldLocks

SHARDS = 4


def take_lock(client: StoreClient, name: bytes) -> bytes:
    lease, _ = client.run(operations.lease_grant(3600))
    client.run(operations.put(key := b"%b/%016x" % (name, lease), b"", lease))
    return key


def wait_for_lists(store: SimulatedStore, keys: list[bytes] | None) -> None:
    expected = None if keys is None else tuple(sorted(keys))
    store.wait_until(
        lambda: all(store.group_state(group).old_lock_keys == expected for group in store.groups)
    )


def test_groups_list_the_old_keys_until_they_are_deleted() -> None:
    store = SimulatedStore(SHARDS, groups=2, sharded=False)
    client = StoreClient(store)
    keys = [take_lock(client, name) for name in (b"a", b"b", b"c", b"d", b"{}", b"}")]
    take_lock(client, b"{tagged}")
    client.run(operations.put(b"data/%016x" % 1, b""))
    store.grow()
    store.join(2)
    wait_for_lists(store, keys)
    for key in keys:
        listed = client.run(operations.in_shard_of(key, operations.old_lock_keys()))
        assert listed == tuple(sorted(keys))
    limits = client.submit(operations.limits())
    store.wait_until(lambda: limits.done)
    assert len(limits.answer) == 3, "the Redis port of 0.2 accepts no further field"
    state = store.group_state(2)
    restored = read_snapshot(state.raft_group, encode_group(state))
    assert {served.machine.old_lock_keys for served in restored.serving.values()} == {listed}
    for key in keys:
        client.run(operations.delete(key))
    wait_for_lists(store, [])


def test_list_that_is_too_long_is_not_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_locks, "KEYS_MAX", 2)
    store = SimulatedStore(SHARDS, sharded=False)
    client = StoreClient(store)
    keys = [take_lock(client, name) for name in (b"a", b"b", b"c")]
    store.grow()
    store.queue.run_until(store.queue.now + SECOND)
    assert client.run(operations.in_shard_of("a", operations.old_lock_keys())) is None
    client.run(operations.delete(keys.pop()))
    wait_for_lists(store, keys)


def test_list_needs_all_shards_of_the_same_store_and_the_format_level() -> None:
    state, link = GroupState(1, 1, 2), Link("replica")
    search = OldLockSearch(state, lambda *_: None)
    state.format_level = CURRENT_LEVEL
    search.on_message(link, OldLocks("", {0: (b"k",), 7: ()}, False))
    search.on_message(link, OldLocks("another store", {1: ()}, False))
    assert search.step(0) == []
    search.on_message(link, OldLocks("", {1: ()}, False))
    assert search.step(0) == [RecordOldLocks(0, (b"k",))]
    state.format_level = FIRST_LEVEL
    state.apply_command(RecordOldLocks(0, ()))
    assert (search.step(0), state.old_lock_keys) == ([], None)
