"""The credit that the watches of a connection share, against the watchers of a real replica."""

from __future__ import annotations

import pytest
from kv.server.test_quiet_watches import CLIENT, Pair
from shards.simulated_store import SimulatedStore, StoreClient

from engine.kv import commands as c
from engine.kv.client import operations
from engine.kv.client.watches import server_watches, watch_registry
from engine.kv.client.watches.watch import CREDIT
from engine.kv.client.watches.watch_registry import CHECK_INTERVAL
from engine.kv.messages import Watch, WatchEvents
from engine.sansio import SECOND

BUDGET = 64


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_watches, "CREDIT_BUDGET", BUDGET)


def write_while_client_is_busy(pair: Pair, count: int) -> int:
    """Return the number of messages that pile up."""
    before = pair.sent[WatchEvents]
    for _ in range(count):
        pair.apply(c.put(b"k", b""))
        while pair.watchers.busy:
            pair.step_server()
    return pair.sent[WatchEvents] - before


@pytest.mark.parametrize("count", [10, BUDGET, 5 * BUDGET])
def test_watches_that_start_one_by_one_come_to_share_the_budget(count: int) -> None:
    pair, watches = Pair(), []
    for _ in range(count):
        watches.append(pair.watch(b"k"))
        pair.step_client(0)
        pair.step_server()
    pair.settle()
    pair.step_client(CHECK_INTERVAL)
    pair.step_server()
    pair.settle()
    assert count <= write_while_client_is_busy(pair, 20) <= max(BUDGET, count)
    pair.settle()
    assert {len(pair.read(watch)) for watch in watches} == {20}
    for watch in watches:
        pair.core.watch_registry.cancel(watch)
    budget = pair.core.watch_registry.budget
    assert (budget.granted, budget.watch_count) == (0, 0)


def test_unread_watches_buffer_their_own_share_and_delay_no_other() -> None:
    pair = Pair()
    *unread, read = [pair.watch(b"k") for _ in range(2 * BUDGET)]
    for _ in range(2 * CREDIT):
        pair.settle()
        pair.apply(c.put(b"k", b""))
        pair.settle()
        assert pair.read(read) == [(pair.machine.revision, b"k")]
    assert {len(pair.read(watch)) for watch in unread} == {CREDIT}
    pair.settle()
    assert {len(pair.read(watch)) for watch in unread} == {CREDIT}


def test_status_check_restarts_nothing_while_a_watch_is_renewed_all_the_time() -> None:
    pair = Pair()
    hot, *_ = [pair.watch(b"k%d" % number) for number in range(2 * BUDGET)]
    pair.settle()
    before = pair.sent[Watch]
    for _ in range(100):
        pair.apply(c.put(b"k0", b""))
        pair.step_client(CHECK_INTERVAL // 10)
        if pair.rng.random() < 0.5:  # otherwise requests and events cross
            pair.step_server()
        pair.read(hot)
    assert pair.sent[Watch] - before <= 100
    assert pair.watchers.get_status(CLIENT, 0)[0] == 2 * BUDGET


@pytest.mark.parametrize("seed", range(5))
def test_no_watch_starves_when_messages_are_lost(seed: int) -> None:
    pair = Pair(seed, loss=0.05)
    watches = [pair.watch(b"k") for _ in range(2 * BUDGET)]
    for _ in range(10):
        pair.apply(c.put(b"k", b""))
        pair.settle()
    pair.loss = 0
    for _ in range(3):
        pair.step_client(CHECK_INTERVAL)
        pair.step_server()
        pair.settle()
    assert {len(pair.read(watch)) for watch in watches} == {10}


def test_lost_messages_start_each_watch_again_once_however_long_that_takes(monkeypatch) -> None:
    pair = Pair()
    watches = [pair.watch(b"k") for _ in range(BUDGET)]
    pair.settle()
    pair.loss = 1
    write_while_client_is_busy(pair, 1)
    pair.loss, before = 0, pair.sent[Watch]
    monkeypatch.setattr(watch_registry, "STARTS_MAX", 4)
    for _ in range(2 * BUDGET):
        pair.step_client(CHECK_INTERVAL // 2)
        pair.step_server()
    assert {len(pair.read(watch)) for watch in watches} == {1}
    assert pair.sent[Watch] - before == 2 * BUDGET, "one start and one renewal"


def test_watches_are_sent_no_faster_than_their_server_takes_them(monkeypatch) -> None:
    monkeypatch.setattr(watch_registry, "STARTS_MAX", 4)
    pair = Pair()
    watches = [pair.watch(b"k") for _ in range(BUDGET)]
    for _ in range(10):
        pair.step_client()
    assert [type(message) for message in pair.outbox].count(Watch) == 8
    del pair.outbox[4:]  # with the request for a confirmation
    pair.apply(c.put(b"k", b""))
    for _ in range(2 * BUDGET):
        pair.step_server()
        pair.step_client(CHECK_INTERVAL // 10)
    assert {len(pair.read(watch)) for watch in watches} == {1}


def test_shards_share_one_budget() -> None:
    store = SimulatedStore(8, groups=1)
    client = StoreClient(store)
    client.run(operations.put(b"k", b""))
    watches = [client.watch(b"", b"", 0) for _ in range(4)]
    client.process.wake()
    began = client.core.now
    store.wait_until(lambda: client.core.now > began + SECOND // 2)
    registries = [client.core.shard_core(shard).watch_registry for shard in range(8)]
    held = [one for registry in registries for one in registry._servers.values()]
    granted = [credit for one in held for _, credit in one.rows.values()]
    assert len(granted) == 8 * len(watches)
    assert sum(granted) <= BUDGET
