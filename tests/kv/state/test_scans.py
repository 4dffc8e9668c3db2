"""Scans on state machines whose event history is too short to help them."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

import pytest
from kv.effects import effects, numbered_rows, write_rows, write_string
from kv.machine_requests import apply, read
from support import ci_or_full

from engine.errors import NoSpaceError
from engine.kv import commands as c
from engine.kv.client import Compacted, Store
from engine.kv.client.key_export import KeyExport
from engine.kv.client.key_records import KeyRecord
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.reads import OpenScans
from engine.kv.client.shard_operations import divide, find_shard, merge
from engine.kv.containers import HASH, LIST
from engine.kv.format_level import CURRENT_LEVEL, EXPIRY_LEVEL, encode_level
from engine.kv.messages import WRITE
from engine.kv.sharding import shard_of
from engine.kv.state import scans, snapshot_codec
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND
from engine.shards.group.group_state import split_store
from engine.shards.group.log_commands import EnableSharding

KEYS = [b"", *[b"%02d" % number for number in range(40)]]


class Machine(Store):
    """Client that calls a state machine directly."""

    def __init__(self, level: int = CURRENT_LEVEL) -> None:
        self._engine_timeout_ns, self._engine_scans = None, OpenScans()
        self.state, self.time, self.sequence = KvStateMachine(), 0, 0
        self.state.apply(encode_level(level))
        self.state.limits = self.state.limits._replace(history_events=2)
        self.takes_scans, self.requests = level == CURRENT_LEVEL, 0
        self.after_read = lambda: None

    def write(self, command: c.Command) -> Any:
        """Apply a write in a session, so that the compiled path takes the puts."""
        self.sequence += 1
        session = c.new_session(0, bytes(8))
        return apply(self.state, command, time=self.time, session=session, sequence=self.sequence)[
            0
        ]

    def run(self, plan: PreparedRequest, timeout: float | None = None) -> Any:
        self.requests += 1
        if plan.command[0] == c.SCAN and not self.takes_scans:
            raise NoSpaceError
        if plan.mode == WRITE:
            return plan.decode(self.write(plan.command), 1)
        (answer,) = read(self.state, plan.command)
        self.after_read()
        return plan.decode(answer, 1)

    def run_all(self, plans: Sequence[PreparedRequest]) -> list[Any]:
        return [self.run(plan) for plan in plans]

    def change(self, rng: random.Random) -> None:
        """Apply a random write of any kind."""
        key, value = rng.choice(KEYS), b"%d" % rng.randrange(1000)
        self.time += rng.randrange(SECOND // 10)
        table = self.state.key_table
        known = table.container_id(key)
        number = int.from_bytes(known) - int.from_bytes(write_rows(key, 0, {})[2]) if known else 0
        rows = {b"%d" % rng.randrange(60): rng.choice([value, None]) for _ in range(40)}
        container = write_rows(key, number or self.sequence + 1, rows | {b"": value})
        choices = [
            c.put(key, value),
            c.put(key, value, c.KEEP_LEASE),
            (c.PUT_TTL, key, value, rng.randrange(1, 9000)),
            c.delete(key),
            (c.DELETE_RANGE, key, key + b"9"),
            c.lease_revoke(table.head(key).lease),
            effects(write_string(key, value, 5000, 1 << 50)),
            effects(container),
            effects((*container, ((b"2", b"4", None),))),
        ]
        self.write(rng.choice(choices))

    def restart(self, rng: random.Random) -> None:
        """Replace the state by a snapshot that was taken during writes, and replay those."""
        chunks, copy, log = [], KvStateMachine(), []
        original = self.state.apply
        self.state.apply = lambda body: (log.append(body), original(body))[1]  # type: ignore[method-assign]
        for chunk in self.state.snapshot_chunks():
            chunks.append(chunk)
            if rng.random() < 0.2:
                self.change(rng)
        copy.restore(filter(None, chunks))
        self.state = KvStateMachine()
        self.state.replace_state(copy)
        for body in log:
            self.state.apply(body)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(c, "ROWS_MAX", 5)
    monkeypatch.setattr(snapshot_codec, "CHUNK_BYTES", 200)


def filled(level: int = CURRENT_LEVEL) -> Machine:
    store = Machine(level)
    for key in KEYS:
        store.put(key, "old")
    return store


def records(store: Machine) -> Iterator[KeyRecord]:
    for batch in KeyExport(store, b"").chunks(lambda batch: batch):  # type: ignore[arg-type,return-value]
        yield from batch  # type: ignore[misc]


@pytest.mark.parametrize("seed", range(ci_or_full(20, 400)))
def test_scans_see_their_first_state_despite_writes_and_snapshots(seed: int) -> None:
    rng, store = random.Random(seed), filled()
    running: list[tuple[Iterator[Any], list[Any]]] = []
    for _ in range(300):
        store.change(rng)
        if rng.random() < 0.03:
            store.restart(rng)
        if len(running) < 3:
            options = {"reverse": rng.random() < 0.5, "limit": rng.choice([0, 0, 12])}
            bounds = rng.choice(KEYS[:9]), rng.choice([b"", b"33"])
            pair = [store.range(*bounds, **options) for _ in range(2)]
            if rng.random() < 0.4:
                pair = [records(store), records(store)]
            expected = list(pair[0])
            assert next(pair[1], None) == (expected.pop(0) if expected else None)
            running.append((pair[1], expected))
        scan, expected = chosen = rng.choice(running)
        found = next(scan, None)
        if found is None:
            assert not expected
            running.remove(chosen)
        elif isinstance(found, KeyRecord):  # an expiry is read later, if its lease still exists
            wanted = expected.pop(0)
            assert found._replace(ttl=bool(found.ttl)) == wanted._replace(ttl=bool(wanted.ttl))
        else:
            assert found == expected.pop(0)
        store.state.check()
    del scan, chosen, pair
    running.clear()
    assert (store.state.scans.open, store.state.scans.size) == ([], 0)


@pytest.mark.parametrize("seed", range(ci_or_full(20, 400)))
def test_pages_of_large_values_are_fetched_together(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(c, "ROWS_MAX", 1000)
    monkeypatch.setattr(c, "READ_BYTES_MAX", 300)
    monkeypatch.setattr("engine.kv.client.scans.FETCH_SECONDS", 1e6)
    rng, store, together = random.Random(seed), Machine(), []
    values = {key: bytes(rng.choice([0, 100, 100, 400])) for key in KEYS}
    for key, value in values.items():
        store.put(key, value)
    run_all, reverse, limit = store.run_all, seed % 2 == 1, rng.choice([0, 0, 35])
    store.run_all = lambda plans: (together.append(len(plans)), run_all(plans))[1]  # type: ignore[method-assign]
    found = []
    for row in store.range(reverse=reverse, limit=limit):
        found.append((row.key, row.value))
        store.change(rng)
    assert found == sorted(values.items(), reverse=reverse)[: limit or None]
    assert max(together) > 2


def test_one_page_takes_one_read_and_a_quiet_store_repeats_no_page() -> None:
    store = filled()
    store.requests = 0
    assert (len(list(store.range(limit=5))), store.requests) == (5, 1)
    assert (len(list(store.range())), store.requests) == (41, 1 + 9 + 2)


def test_write_after_the_first_read_is_in_all_pages_or_none() -> None:
    store = filled()
    writes = [c.txn([], [c.put(KEYS[0], "new"), c.put(KEYS[-1], "new")])]
    store.after_read = lambda: writes and store.write(writes.pop())
    found = list(store.range())
    assert found[0].value == found[-1].value


@pytest.mark.parametrize("reverse", [False, True])
def test_own_writes_and_repeated_writes_keep_little(reverse: bool) -> None:
    store, sizes = filled(), []
    for row in store.range(reverse=reverse):
        assert row.value == b"old"
        for key in row.key, b"20":
            store.put(key, "new")
        store.put(b"21+", "")
        store.delete(b"21+")
        sizes.append(store.state.scans.size)
    assert max(sizes) < 7 * 150


def test_old_records_are_discarded_once_they_are_read() -> None:
    store = filled()
    pages = store.pages()
    next(pages)
    for key in KEYS:
        store.put(key, "new")
    sizes = [store.state.scans.size for _ in pages if store.put("other", "")]
    assert sizes[-1] < sizes[0] / 5


def test_put_during_a_snapshot_reaches_the_scan() -> None:
    store = filled()
    rows = store.range()
    next(rows)
    with closing(store.state.snapshot_chunks()):
        for key in KEYS:
            store.put(key, "new")
    assert {row.value for row in rows} == {b"old"}


@pytest.mark.parametrize("level", [EXPIRY_LEVEL, CURRENT_LEVEL])
def test_replica_keeps_the_scan_by_itself_if_the_log_refuses_it(level: int) -> None:
    store = filled(level)
    store.takes_scans, rows = False, store.range()
    next(rows)
    for key in KEYS:
        store.delete(key)
    kinds = {chunk[:1] for chunk in store.state.snapshot_chunks()}
    assert (bytes((snapshot_codec.SCANS,)) in kinds) == (level == CURRENT_LEVEL)
    assert [row.key for row in rows] == KEYS[1:]
    assert not store.state.scans.open


def test_scan_at_an_earlier_revision_outlives_the_history() -> None:
    store = filled()
    rows = store.range(revision=store.put(KEYS[-1], "new") - 1)
    next(rows)
    for key in KEYS:
        store.delete(key)
    assert [row.value for row in rows] == [b"old"] * 40


def test_expired_keys_stay_hidden_or_the_scan_fails() -> None:
    store = filled()
    store.state.limits = store.state.limits._replace(history_events=9999)
    store.write(c.lease_grant(1000, 7))
    for number in range(2000):
        store.put(b"x%d" % number, "", lease=7)
    store.write(c.lease_revoke(7))
    assert [row.key for row in store.range()] == KEYS
    rows = store.range()
    next(rows)
    store.state.scans.drop(*store.state.scans.open)
    with pytest.raises(Compacted):
        list(rows)


def test_export_has_the_expiry_of_its_revision() -> None:
    store = filled()
    store.put("x", "old", ttl=9)
    store.write(effects(write_string(b"y", b"old", 5000, 1 << 50)))
    store.time = 2 * SECOND
    export = records(store)
    next(export)
    store.put("x", "new")
    store.put("y", "new")
    store.time = 99 * SECOND
    found = [(one.value, one.ttl, one.expires_at) for one in list(export)[-2:]]
    assert found == [(b"old", 7, 0), (b"old", 3, 1 << 50)]


@pytest.mark.parametrize("kind", [HASH, LIST])
def test_members_of_a_container_that_changes_at_each_read(kind: int) -> None:
    store, rows = Machine(), {row: row for row in numbered_rows(25)}
    store.write(effects(write_rows(b"q", 1, rows, kind)))
    numbers = iter(range(1000))

    def pop_and_push() -> None:
        number = next(numbers)
        new = b"%06d" % (25 + number)
        store.write(effects(write_rows(b"q", 1, {b"%06d" % number: None, new: new}, kind)))

    store.after_read = pop_and_push
    found = list(map(int, store.members("q")))
    assert found == list(range(found[0], found[0] + 25))
    assert not store.state.scans.open


# --- shards ---------------------------------------------------------------------------------------


class Shards(Machine):
    """Client of a store that `split` divides into shards. It counts the rows that it receives."""

    def __init__(self) -> None:
        super().__init__()
        self.shards: list[KvStateMachine] = []
        self.rows = 0

    def split(self) -> None:
        group = split_store(self.state, EnableSharding(0, 1, 4, (), True))
        assert group is not None
        self.shards = [served.machine for served in group.serving.values()]

    def run(self, plan: PreparedRequest, timeout: float | None = None) -> Any:
        if not self.shards:
            return super().run(plan)
        command, count = plan.command, len(self.shards)
        shard = find_shard(command, count) if plan.key is None else shard_of(plan.key, count)
        is_range = command[0] in (c.RANGE, c.SCAN)
        parts = divide(command, count, random.Random()) if is_range else [command] * count
        answers = [
            (apply if plan.mode == WRITE else read)(self.shards[one], parts[one])[0]
            for one in (range(count) if shard is None else [shard])
        ]
        self.rows += sum([len(answer[4]) for answer in answers if is_range])
        return plan.decode(merge(command, answers) if shard is None else answers[0], 1)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [0, 17])
@pytest.mark.parametrize("page_bytes", [1, 1 << 20])
@pytest.mark.parametrize("splits_first", [False, True])
def test_sharded_scan_has_each_key_once_and_fetches_it_once(
    monkeypatch: pytest.MonkeyPatch, reverse: bool, limit: int, page_bytes: int, splits_first: bool
) -> None:
    monkeypatch.setattr(c, "READ_BYTES_MAX", page_bytes)
    store = Shards()
    for key in KEYS:
        store.put(key, "old")
    if splits_first:
        store.split()
    found = []
    for page in store.pages(reverse=reverse, limit=limit):
        assert (page.total, 0 < len(page.found) <= 5) == (len(KEYS) - len(found), True)
        found += [(row.key, row.value) for row in page.found]
        for key in KEYS[len(found) :: 3]:
            store.delete(key)
            store.put(key + b"+", "new")
        if not store.shards:
            store.split()
    assert found == [(key, b"old") for key in sorted(KEYS, reverse=reverse)][: limit or None]
    assert store.rows <= len(KEYS) or not splits_first
    assert not any(shard.scans.open for shard in store.shards)


# --- limits ---------------------------------------------------------------------------------------


def test_abandoned_scan_makes_room_and_only_the_limit_ends_a_scan() -> None:
    store = filled()
    abandoned, small, active = store.range(), store.range("34"), store.range()
    for rows in abandoned, small, active:
        store.time += 1
        store.put(b"", "old")
        next(rows)
    store.state.scans.bytes_max = 6000
    for key in KEYS[:34]:
        store.put(key, "new")
        assert store.state.scans.size <= 6000
    with pytest.raises(Compacted, match="dropped the state that this scan was reading"):
        list(abandoned)
    assert {row.value for rows in (small, active) for row in rows} == {b"old"}


def test_shards_share_one_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "BYTES_MIN", 0)
    stores = filled(), filled()
    ranges = [store.range() for store in stores]
    for store, rows in zip(stores, ranges, strict=True):
        next(rows)
        for key in KEYS:
            store.put(key, "new")
    states = [store.state.scans for store in stores]
    size = states[0].size
    scans.share_memory(states, size + 100)
    assert [(one.size, one.bytes_max) for one in states] == [(0, 100), (size, size + 100)]


def test_number_of_scans_is_limited() -> None:
    store = filled()
    for number in range(scans.SCANS_MAX + 9):
        store.write((c.SCAN, b"", b"", number, 0))
    assert [scan.number for scan in store.state.scans.open] == list(range(9, scans.SCANS_MAX + 9))


def test_scan_is_dropped_after_a_day_of_writes_without_a_page() -> None:
    store = filled()
    rows = store.range()
    next(rows)
    for hours, count in (99, 1), (23, 1), (2, 0):
        store.time += hours * 3600 * SECOND
        apply(store.state, c.put("other", ""), time=store.time)
        assert len(store.state.scans.open) == count
