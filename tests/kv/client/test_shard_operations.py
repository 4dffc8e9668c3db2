"""Requests to several shards: where a command is sent, how it is divided, and answers that equal
those of a single store."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kv.machine_requests import apply, read
from support import ci_or_full

from engine.errors import OutcomeUnknown, UsageError
from engine.kv import commands as c
from engine.kv.client import shard_operations
from engine.kv.client.shard_operations import (
    divide,
    find_shard,
    merge,
    pack_revisions,
    unpack_revisions,
)
from engine.kv.sharding import shard_of
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.kv.state.state_machine import KvStateMachine

REVISIONS = st.lists(st.integers(0, (1 << 63) - 1), min_size=1, max_size=70)
SHARDS = 16


# --- revisions ------------------------------------------------------------------------------------


@given(REVISIONS)
def test_revisions_of_all_shards_are_one_integer(revisions: list[int]) -> None:
    packed = pack_revisions(revisions)
    assert unpack_revisions(packed, len(revisions)) == revisions
    assert packed == revisions[0] if len(revisions) == 1 else packed > c.INTEGER_MAX


def test_revision_of_other_shards_is_refused() -> None:
    assert unpack_revisions(0, 3) == [0, 0, 0]
    for revision in (1, c.INTEGER_MAX, pack_revisions([5, 6]), pack_revisions([5, 6, 7, 8])):
        with pytest.raises(UsageError, match="revision of one key says nothing about the other"):
            unpack_revisions(revision, 3)


@pytest.mark.parametrize("shards", [1, 3])
def test_number_that_no_frame_can_carry_is_refused(shards: int) -> None:
    command = c.compact(pack_revisions([1] * (shards - 1) + [1 << 70]))
    assert find_shard(command, shards) is None
    with pytest.raises(UsageError, match="revision"):
        divide(command, shards, random.Random(1))


def test_refusal_of_a_range_by_one_shard_is_its_answer() -> None:
    refusal = c.REFUSED, "reason"
    assert merge(c.key_range(b"", b""), [(c.FUTURE, 1), refusal]) == refusal


# --- routing --------------------------------------------------------------------------------------


def test_commands_for_one_key_go_to_its_shard() -> None:
    key = b"some key"
    shard = shard_of(key, SHARDS)
    for command in (
        c.put(key, b"v"),
        c.append(key, b"v"),
        c.delete(key),
        c.cas_value(key, None, b"v"),
        c.cas_revision(key, 0, b"v"),
        c.put_version(key, b"v", 0),
        c.get(key),
        c.key_range(key, None),
        c.delete_range(key, None),
        c.txn([], [c.get(key)]),
        c.txn([], [], [c.delete_range(key, None)]),
        c.txn([c.compare(key, c.VERSION, c.EQUAL, 0)], []),
    ):
        assert find_shard(command, SHARDS) == shard, command


def test_commands_without_a_key_go_to_all_shards() -> None:
    for command in (
        c.key_range(b"", b""),
        c.delete_range(b"a", b"b"),
        c.lease_grant(5),
        c.lease_revoke(5),
        c.lease_keep_alive(5),
        c.lease_get(5),
        c.leases(5),
        c.configure([None] * 10),
        c.compact(5),
        c.get_info(),
    ):
        assert find_shard(command, SHARDS) is None, command
        assert find_shard(command, 1) == 0
    assert find_shard(c.get_limits(), SHARDS) == 0
    assert find_shard(c.txn([], []), SHARDS) == 0


def test_transaction_needs_keys_of_one_slot() -> None:
    """Sharing a shard is not enough, since a store can have any number of shards."""
    one, other = [b"%d" % n for n in range(99) if shard_of(b"%d" % n, 2) == 0][:2]
    compare = c.compare(one, c.VERSION, c.EQUAL, 0)
    for transaction in (
        c.txn([], [c.put(one, b""), c.put(other, b"")]),
        c.txn([compare], [c.put(other, b"")]),
        c.txn([], [c.get(one)], [c.get(other)]),
    ):
        with pytest.raises(UsageError, match=r"must be in the same slot: give them a common hash"):
            find_shard(transaction, 2)
    tagged = c.txn([], [c.put(b"{user1}.name", b""), c.put(b"{user1}.age", b"")])
    assert find_shard(tagged, SHARDS) == shard_of(b"user1", SHARDS)
    with pytest.raises(UsageError, match="cannot use a range of keys"):
        find_shard(c.txn([], [c.key_range(b"a", b"b")]), SHARDS)


# --- answers --------------------------------------------------------------------------------------


class DividedStore:
    """Shards, and a single store with the same keys."""

    def __init__(self, rng: random.Random, shard_count: int) -> None:
        self.rng = rng
        self.shards = [KvStateMachine() for _ in range(shard_count)]
        self.single = KvStateMachine()

    def write(self, machine: KvStateMachine, command: c.Command) -> Any:
        return apply(machine, command, time=5)[0]

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        shard = shard_of(key, len(self.shards))
        for machine in (self.shards[shard], self.single):
            assert self.write(machine, c.put(key, value, lease))[0] == c.OK

    def write_all(self, command: c.Command) -> tuple[Any, Any]:
        """Return the merged answer of the shards, and that of the single store."""
        parts = divide(command, len(self.shards), self.rng)
        answers = [self.write(*pair) for pair in zip(self.shards, parts, strict=True)]
        return merge(command, answers), self.write(self.single, command)

    def read_all(self, command: c.Command) -> tuple[Any, Any]:
        """Return the merged answer of the shards, and that of the single store."""
        parts = divide(command, len(self.shards), self.rng)
        answers = [read(*pair)[0] for pair in zip(self.shards, parts, strict=True)]
        return merge(command, answers), read(self.single, command)[0]


@pytest.fixture
def few_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit pages to a few rows."""
    monkeypatch.setattr(c, "ROWS_MAX", 8)
    monkeypatch.setattr(shard_operations, "ROWS_MIN", 2)


def random_store(rng: random.Random) -> DividedStore:
    store = DividedStore(rng, rng.choice((1, 2, 5, 7)))
    for _ in range(rng.choice((0, 5, 60, 60, 60))):
        store.put(b"%d" % rng.randrange(60), rng.randbytes(3))
    return store


@pytest.mark.usefixtures("few_rows")
@pytest.mark.parametrize("seed", range(ci_or_full(200, 20_000)))
def test_pages_of_a_range_equal_those_of_one_store(seed: int) -> None:
    """All pages together have the same rows in the same order; the first one may be shorter."""
    rng = random.Random(seed)
    store = random_store(rng)
    start, end = rng.choice((b"", b"", b"2")), rng.choice((b"", b"", b"5", None))
    limit = rng.choice((0, 0, 0, 3, 8, 20))
    flags = rng.choice((0, c.REVERSE)) | rng.choice((0, 0, c.KEYS_ONLY, c.COUNT_ONLY))
    found: list[bytes] = []
    while True:
        merged, single = store.read_all(c.key_range(start, end, limit, flags))
        code, _, more, total, rows = merged
        assert (code, total) == (c.OK, single[3])
        expected = [(*row[:2], *row[4:]) for row in single[4]]
        assert [(*row[:2], *row[4:]) for row in rows] == expected[: len(rows)]
        assert len(rows) == len(expected) or (not limit and rows), "a page is too short"
        assert more == (not flags & c.COUNT_ONLY and len(rows) < total)
        found += [row[0] for row in rows]
        if not more:
            break
        if flags & c.REVERSE:
            end = rows[-1][0]
        else:
            start = c.next_key(rows[-1][0])
    keys = [key for key in store.single.key_table.records if not flags & c.COUNT_ONLY]
    assert set(found) <= set(keys)
    assert len(found) == len(set(found))


def test_deleted_keys_are_counted_in_all_shards() -> None:
    store = random_store(random.Random(1))
    merged, single = store.write_all(c.delete_range(b"1", b"4"))
    assert merged[2] == single[2] > 0
    merged, single = store.read_all(c.key_range(b"", b""))
    assert [row[:2] for row in merged[4]] == [row[:2] for row in single[4]]


def test_lease_of_all_shards_is_one_lease() -> None:
    store = DividedStore(random.Random(1), 3)
    lease = ALL_SHARDS_LEASE | 5
    merged, single = store.write_all(c.lease_grant(9000, lease))
    assert merged[2:] == single[2:] == (lease, 9000)
    for number in range(20):
        store.put(b"%d" % number, b"v", lease)
    for command in (c.lease_get(lease), c.lease_get(7)):
        merged, single = store.read_all(command)
        assert (merged[0], merged[2:]) == (single[0], single[2:])
    merged, single = store.read_all(c.leases(10))
    assert merged[2:] == (single[2], single[3])
    for command in (c.lease_keep_alive(lease), c.lease_revoke(lease), c.lease_revoke(lease)):
        merged, single = store.write_all(command)
        assert (merged[0], merged[2:]) == (single[0], single[2:])


def test_store_chooses_the_same_lease_id_for_all_shards() -> None:
    parts = divide(c.lease_grant(5000), 3, random.Random(1))
    (lease,) = {part[2] for part in parts}
    assert ALL_SHARDS_LEASE <= lease < 2 * ALL_SHARDS_LEASE


def test_lease_must_exist_in_all_shards_for_which_it_was_granted() -> None:
    """Otherwise its keys in the other shards would be lost while the client relies on it."""
    missing, alive = (c.NOT_FOUND, 3), (c.OK, 4, 9000)
    assert merge(c.lease_keep_alive(ALL_SHARDS_LEASE), [alive, missing])[:2] == missing
    assert merge(c.lease_keep_alive(7), [missing, alive]) == (c.OK, pack_revisions([3, 4]), 9000)
    assert merge(c.lease_keep_alive(7), [missing, missing]) == missing


def test_compaction_ends_at_the_revision_of_each_shard() -> None:
    store = DividedStore(random.Random(1), 2)
    for _ in range(3):
        for key in (b"1", b"2", b"3"):
            store.put(key, b"v")
    revisions = [machine.revision for machine in store.shards]
    assert revisions[0] != revisions[1]
    command = c.compact(pack_revisions([revision - 1 for revision in revisions]))
    parts = divide(command, 2, store.rng)
    answers = [store.write(*pair) for pair in zip(store.shards, parts, strict=True)]
    assert merge(command, answers)[2] == command[1]
    assert [machine.history.compacted + 1 for machine in store.shards] == revisions


def test_partly_deleted_range_is_reported() -> None:
    full, done = (c.TOO_MANY, "range"), (c.OK, 5, 3)
    command = c.delete_all()
    assert merge(command, [full, full]) == full
    with pytest.raises(OutcomeUnknown, match="Only a part of the range was deleted"):
        merge(command, [done, full])
