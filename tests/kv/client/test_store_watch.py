"""Watches of a store that may be sharded: every event arrives once while the store grows and shards
move, and a later watch continues where the last one has ended."""

from __future__ import annotations

import pytest
from shards.memory_groups import keys_of
from shards.simulated_store import SimulatedStore, StoreClient

from engine.errors import UsageError
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.shard_operations import pack_revisions
from engine.kv.client.watches import watch_registry
from engine.kv.client.watches.store_watch import StoreWatch
from engine.kv.client.watches.watch import Event
from engine.kv.sharding import shard_of
from engine.kv.state.event_history import Compacted
from engine.sansio import SECOND
from engine.shards.configurations import join_groups, leave_groups

SHARDS = 4
KEYS = [keys_of(shard, SHARDS, 2)[number] for number in range(2) for shard in range(SHARDS)]


def write_all(client: StoreClient, value: bytes) -> list[tuple[bytes, bytes]]:
    """Write all keys at the same time, and return the expected events."""
    plans = [operations.put(key, value) for key in KEYS]
    for plan, pending in [(plan, client.submit(plan)) for plan in plans]:
        client.result(plan, pending)
    return [(key, value) for key in KEYS]


def next_events(client: StoreClient, watch: StoreWatch, count: int) -> list[Event]:
    return [client.next_event(watch) for _ in range(count)]


def has_no_event(client: StoreClient, watch: StoreWatch) -> bool:
    """Return whether no event arrives within two status checks."""
    end = client.store.queue.now + 2 * SECOND
    while client.store.queue.now < end:
        if watch.poll(client.core):
            return False
        client.process.wake()
        client.store.queue.run_until(client.store.queue.now + SECOND // 20)
    return True


def check_events(events: list[Event], expected: list[tuple[bytes, bytes]]) -> None:
    """Check that these are all events, and that those of each shard are in order."""
    found = [(event.key, event.value) for event in events]
    assert sorted(found) == sorted(expected)
    for shard in range(SHARDS):
        own = [pair for pair in found if shard_of(pair[0], SHARDS) == shard]
        assert own == [pair for pair in expected if shard_of(pair[0], SHARDS) == shard]


def test_every_event_arrives_once_while_the_store_grows_and_shards_move() -> None:
    store = SimulatedStore(SHARDS, groups=3, sharded=False)
    client, watcher = StoreClient(store), StoreClient(store)
    expected = write_all(client, b"before")
    watch = watcher.watch(b"", b"", 0)
    events = next_events(watcher, watch, 3)
    store.grow()
    expected += write_all(client, b"grown")
    events += next_events(watcher, watch, len(expected) - len(events))
    for value, change, groups in (
        (b"join 2", join_groups, {2: store.groups[2].endpoints}),
        (b"join 3", join_groups, {3: store.groups[3].endpoints}),
        (b"leave 1", leave_groups, [1]),
    ):
        store.change(change, groups)
        expected += write_all(client, value)
        store.settle()
        expected += write_all(client, value + b" done")
        events += next_events(watcher, watch, 2 * len(KEYS))
    check_events(events, expected)
    assert has_no_event(watcher, watch)


def test_later_watch_continues_after_the_last_event() -> None:
    store = SimulatedStore(SHARDS, groups=2)
    client = StoreClient(store)
    expected = write_all(client, b"1") + write_all(client, b"2")
    watch = client.watch(b"", b"", 0)
    events = next_events(client, watch, 7)
    watch.cancel(client.core)
    store.join(2)
    later = client.watch(b"", b"", watch.delivered_revision)
    events += next_events(client, later, len(expected) - 7)
    check_events(events, expected)
    assert has_no_event(client, later)


@pytest.mark.parametrize("plan", [operations.info(), operations.page(b"", b"")])
def test_watch_starts_at_the_revision_of_the_store(plan: PreparedRequest) -> None:
    client = StoreClient(SimulatedStore(SHARDS))
    write_all(client, b"1")
    revision = client.run(plan).revision
    all_keys, one_key = client.watch(b"", b"", revision), client.watch(KEYS[1], None, revision)
    expected = write_all(client, b"2")
    check_events(next_events(client, all_keys, len(KEYS)), expected)
    assert client.next_event(one_key).value == b"2"
    assert has_no_event(client, one_key)


def test_watch_of_one_key_has_the_revisions_of_its_shard() -> None:
    store = SimulatedStore(SHARDS)
    client, key = StoreClient(store), KEYS[0]
    revisions = [client.run(operations.put(key, value)) for value in (b"1", b"2", b"3")]
    watch = client.watch(key, None, revisions[0])
    assert [event.revision for event in next_events(client, watch, 2)] == revisions[1:]
    assert watch.delivered_revision == revisions[-1]
    with pytest.raises(UsageError, match="revision of one key says nothing about the other"):
        client.watch(b"", b"", revisions[0])


def test_compacted_events_are_reported() -> None:
    store = SimulatedStore(SHARDS)
    client = StoreClient(store)
    write_all(client, b"1")
    revision = client.run(operations.info()).revision
    write_all(client, b"2")
    assert client.run(operations.compact(revision)) == revision
    check_events(
        next_events(client, client.watch(b"", b"", revision), len(KEYS)),
        [(key, b"2") for key in KEYS],
    )
    with pytest.raises(Compacted):
        client.next_event(client.watch(b"", b"", 0))


def test_cancelled_watch_is_removed_from_all_groups() -> None:
    store = SimulatedStore(SHARDS, groups=2)
    store.join(2)
    client = StoreClient(store)
    write_all(client, b"1")
    watch = client.watch(b"", b"", 0)
    next_events(client, watch, len(KEYS))

    def watch_count() -> int:
        leaders = [group.shard_leader() for group in store.groups.values()]
        return sum([leader.handler.watchers.watch_count for leader in leaders if leader])

    assert watch_count() == SHARDS
    watch.cancel(client.core)
    client.process.wake()
    store.wait_until(lambda: watch_count() == 0)


def test_revision_of_a_sharded_store_is_refused_by_others() -> None:
    client = StoreClient(SimulatedStore(SHARDS, sharded=False))
    client.run(operations.put(b"k", b"v"))
    revision = pack_revisions([0] * SHARDS)
    with pytest.raises(UsageError, match="revision is that of a sharded store"):
        client.next_event(client.watch(b"", b"", revision))
    with pytest.raises(UsageError, match="revision is that of a sharded store"):
        client.run(operations.compact(revision))


def test_quiet_watch_leaves_a_group_at_the_revision_of_the_handover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The last report arrives together with the refusal, before any status check."""
    monkeypatch.setattr(watch_registry, "CHECK_INTERVAL", 3600 * SECOND)
    store = SimulatedStore(1, groups=2)
    client = StoreClient(store)
    for _ in range(40):
        client.run(operations.put(b"other", b""))
    watch = client.watch(b"quiet", None, 39)
    client.process.wake()
    store.wait_until(lambda: watch.delivered_revision == 40)
    revision = client.run(operations.put(b"other", b""))
    registry = client.core.shard_core(0).watch_registry
    store.change(join_groups, {2: store.groups[2].endpoints})
    store.change(leave_groups, [1])
    (part,) = registry._watches.values()
    store.wait_until(lambda: part.server != store.leader_address(1))
    assert watch.delivered_revision == revision
