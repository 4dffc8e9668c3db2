"""Random requests for the store and its reference implementation, with comparisons after each
entry."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgpack
import pytest
from kv import reference_store as oracle_module
from kv.reference_store import ReferenceStore

from engine.kv import commands as c
from engine.kv.state import event_history, key_table, snapshot_codec, writes
from engine.kv.state import store_state as kv_state
from engine.kv.state.event_history import Compacted
from engine.kv.state.key_table import unpack_head, unpack_value
from engine.kv.state.sessions import ENDED, ROW_HEAD, ROW_HEAD_BYTES
from engine.kv.state.state_machine import KvStateMachine

MS = 1_000_000
KEYS = [b"", b"a", b"a\0", b"ab", b"b", b"c", b"\xff", b"toolongakey"]
ENDS = [*KEYS[1:], b"", None]
VALUES = [b"", b"x", b"yy", b"z" * 20, b"l" * 41]
LIMITS = (10, 40, 190, 4, 4, 2, 12, 600, 420, 4000 * MS)
"""Small limits, so that the requests reach all of them."""


class RequestGenerator:
    """Generates random requests that are often valid."""

    def __init__(self, rng: random.Random, reference: ReferenceStore) -> None:
        self.rng, self.reference = rng, reference
        self.time = 0
        self.sessions: list[bytes] = []
        self.sequences: dict[bytes, int] = {}

    def session(self) -> bytes:
        rng = self.rng
        if rng.random() < 0.2:
            return b""
        if len(self.sessions) < 3 or rng.random() < 0.1:
            offset = rng.choice([0, 0, 0, 0, -3100, -2000, 1000, 59_000, 61_000]) * MS
            self.sessions.append(c.new_session(max(0, self.time + offset), rng.randbytes(8)))
        return rng.choice(self.sessions[-6:])

    def request(self) -> Any:
        rng = self.rng
        session = self.session()
        last = self.sequences.get(session, 0)
        sequence = max(1, last + rng.choice([1, 1, 1, 1, 1, 3, 0, -1]))
        self.sequences[session] = max(last, sequence)
        return session, sequence, *self.write()

    def put(self) -> Any:
        rng = self.rng
        return c.PUT, rng.choice(KEYS), rng.choice(VALUES), rng.choice([0, 0, -1, self.lease()])

    def lease(self) -> int:
        """Return the id of an existing lease in most cases."""
        existing = [*self.reference.leases]
        return self.rng.choice(existing) if existing and self.rng.random() < 0.9 else 7

    def key_range(self) -> Any:
        return self.rng.choice(KEYS), self.rng.choice(ENDS)

    def txn_operation(self) -> Any:
        rng = self.rng
        kind = rng.randrange(6)
        if kind < 2:
            return self.put()
        if kind == 2:
            return c.APPEND, rng.choice(KEYS), rng.choice(VALUES)
        if kind == 3:
            return c.DELETE, rng.choice(KEYS)
        if kind == 4:
            return c.DELETE_RANGE, *self.key_range()
        read = self.read()
        ignores_revision = read[0] == c.RANGE and read[4] % 2  # as older releases do
        return c.at_revision(read, 1) if ignores_revision else read

    def read(self) -> Any:
        if self.rng.random() < 0.5:
            return c.GET, self.rng.choice(KEYS)
        return c.RANGE, *self.key_range(), self.rng.randrange(4), self.rng.randrange(8)

    def compare(self) -> Any:
        rng = self.rng
        target = rng.randrange(5)
        operator = rng.randrange(4)
        if target == c.VALUE:
            operand = rng.choice([*VALUES, None] if operator < 2 else VALUES)
        else:
            operand = rng.randrange(6)
        return rng.choice(KEYS), target, operator, operand

    def several_of(self, draw: Any) -> Any:
        return tuple(draw() for _ in range(self.rng.randrange(4)))

    def write(self) -> Any:
        rng = self.rng
        kind = rng.randrange(24)
        if kind < 7:
            return self.put()
        if kind < 11:
            part = self.txn_operation()
            return part if part[0] < c.GET else self.put()
        key, value, lease = self.put()[1:]
        if kind == 11:
            return c.CAS_VALUE, key, rng.choice([*VALUES, None, None]), value, lease
        if kind == 12:
            return c.CAS_REVISION, key, rng.choice([0, 0, 1, 2, 5]), value, lease
        if kind == 13:
            return c.PUT_VERSION, key, value, rng.choice([0, 0, 1, 2])
        if kind < 17:
            parts = self.compare, self.txn_operation, self.txn_operation
            return c.TXN, *map(self.several_of, parts)
        if kind < 20:
            ttl = rng.choice([0, 100, 500, 500, 2000, 2000])
            return c.LEASE_GRANT, ttl, rng.choice([0, 0, 0, 2, 5, 9])
        if kind == 20:
            return c.LEASE_REVOKE, self.lease()
        if kind == 21:
            return c.LEASE_KEEP_ALIVE, self.lease()
        if kind == 22:
            return rng.choice([(c.COMPACT, rng.randrange(30)), (c.END_SESSION,)])
        return self.configure()

    def configure(self) -> Any:
        rng = self.rng
        values: list[Any] = [None] * len(LIMITS)
        position = rng.randrange(len(LIMITS))
        limit = LIMITS[position]
        values[position] = limit + rng.choice([0, 1, -1, limit // 2, -1 << 20])
        if values[position] < 0:
            values = [None] * (len(LIMITS) - 1)  # an invalid request
        return c.CONFIGURE, tuple(values)

    def entry(self) -> tuple[int, list[tuple[Any, ...]]]:
        rng = self.rng
        self.time += rng.choice([0, 0, 0, 0, 1, 50, 100, 300, 900]) * MS
        time = self.time - rng.choice([0, 0, 0, 5 * MS])
        frames = [
            (rng.randrange(1000), *[self.request() for _ in range(rng.choice([1, 1, 1, 2, 3]))])
            for _ in range(rng.randrange(5))
        ]
        return max(0, time), frames


def to_tuples(value: Any) -> Any:
    """Convert lists to tuples recursively, as msgpack decodes them."""
    return tuple(map(to_tuples, value)) if isinstance(value, list | tuple) else value


def unpacked(frame: bytes) -> Any:
    return msgpack.unpackb(frame, use_list=False)


def configure(machine: KvStateMachine, reference: ReferenceStore) -> None:
    apply_to_both(machine, reference, 0, [(0, (b"", 1, c.CONFIGURE, LIMITS))])


def apply_to_both(
    machine: KvStateMachine, reference: ReferenceStore, time: int, frames: list[Any]
) -> None:
    """Apply an entry to both implementations and compare the answers."""
    packed = [msgpack.packb(frame) for frame in frames]
    body = c.pack_entry(machine.group, time, [(7, frame) for frame in packed])
    expected = reference.apply(time, frames, [len(frame) for frame in packed])
    answers = [unpacked(answer) for answer in machine.apply(body)]
    expected = [(number, *to_tuples(rest)) for number, rest in expected]
    assert answers == expected, (frames, answers, expected)


def state_of(machine: KvStateMachine) -> dict[str, Any]:
    """Return the whole state of a state machine in the format of `reference_state`."""
    table = machine.key_table.records
    rows = {key: (*unpack_head(table[key])[:4], unpack_value(table[key])) for key in table}
    sessions = []
    for name in machine.sessions.sweep_order:
        row = machine.sessions.rows[name]
        last, used = ROW_HEAD.unpack_from(row)
        kept = [last % ENDED, used, unpacked(row[ROW_HEAD_BYTES:]), last >= ENDED]
        sessions.append([name, *kept])
    history = [
        (revision, key, (*unpack_head(row)[:4], unpack_value(row)) if row else None)
        for revision, _, key, row in machine.history.events[machine.history.head :]
    ]
    return {
        "keys": rows,
        "order": table.keys(),
        "sessions": sessions,
        "leases": {one: [lease.ttl, lease.deadline] for one, lease in machine.leases.by_id.items()},
        "history": history,
        "next": machine.next_deadline(),
        "numbers": tuple(machine.info()),
        "horizon": machine.sessions.horizon,
        "greatest": machine.leases.greatest_id,
        "limits": tuple(machine.limits),
        "sizes": (machine.sessions.bytes, machine.history.bytes),
    }


def reference_state(reference: ReferenceStore) -> dict[str, Any]:
    """Return the whole state of the reference implementation."""
    rows = reference.do_info()
    return {
        "keys": reference.keys,
        "order": sorted(reference.keys),
        "sessions": [[*row[:3], to_tuples(row[3]), row[4]] for row in reference.sessions],
        "leases": reference.leases,
        "history": reference.history,
        "next": min((deadline for _, deadline in reference.leases.values()), default=None),
        "numbers": rows[1:],
        "horizon": reference.horizon,
        "greatest": reference.greatest,
        "limits": tuple(reference.limits.values()),
        "sizes": (
            sum(32 + len(msgpack.packb(row[3])) for row in reference.sessions),
            sum(map(reference.event_bytes, reference.history)),
        ),
    }


def assert_same_state(machine: KvStateMachine, reference: ReferenceStore) -> None:
    found, expected = state_of(machine), reference_state(reference)
    for name in expected:
        assert found[name] == expected[name], name
    assert machine.size == reference.size()


def compare_reads(
    generator: RequestGenerator, machine: KvStateMachine, reference: ReferenceStore
) -> None:
    """Compare the answers of both implementations to random reads."""
    more: list[Any] = [(c.LEASE_GET, generator.lease()), (c.LEASES, 2), (c.LIMITS,), (c.INFO,)]
    more.append(c.leases_after(generator.lease()))
    queries = [generator.rng.choice([generator.read(), generator.read(), *more]) for _ in range(3)]
    for batch in (queries, queries[:1]):
        number, rest = reference.read(9, *batch)
        assert unpacked(machine.read(c.pack_frame(9, *batch))) == (number, *to_tuples(rest)), batch


def compare_read_at_revision(
    generator: RequestGenerator, machine: KvStateMachine, reference: ReferenceStore
) -> None:
    """Read a random range at a random revision. The answer is exact, or names the oldest revision
    that can be read."""
    rng = generator.rng
    start, end = generator.key_range()
    query = c.key_range(start, rng.choice([end, None]), rng.randrange(4), rng.randrange(8))

    def read_at(revision: int) -> Any:
        return unpacked(machine.read(c.pack_frame(9, c.at_revision(query, revision))))[1]

    revision = rng.randrange(max(0, reference.compacted - 1), reference.revision + 2)
    answer = read_at(revision)
    if answer[0] == c.COMPACTED:
        assert revision < answer[2] <= reference.oldest_readable
        revision = answer[2]
        assert read_at(revision - 1) == answer
        answer = read_at(revision)
    assert revision >= reference.compacted
    assert answer == to_tuples(reference.read_at(revision, query)), (query, revision)


def compare_watch(
    generator: RequestGenerator, machine: KvStateMachine, reference: ReferenceStore
) -> None:
    """Read the events of a random range step by step, and compare them with the reference."""
    rng = generator.rng
    after = rng.randrange(machine.revision + 2)
    start, end = generator.key_range()
    expected = reference.events(after, start, end)
    compacted_revision = None
    try:
        found: list[Any] = []
        while after < machine.revision:
            limit, size = rng.randrange(1, 4), rng.randrange(1, 100)
            part, next_after = machine.events(after, start, end, limit, size)
            assert after < next_after, "no progress"
            revisions = [event[0] for event in part]
            assert all(after < revision <= next_after for revision in revisions)
            assert len(part) <= limit or len(set(revisions)) == 1
            found += [(row[0], row[2]) for row in part]
            after = next_after
    except Compacted as error:
        compacted_revision = error.revision
    if compacted_revision is not None:
        assert (expected, compacted_revision) == (None, reference.compacted)
    else:
        assert expected is not None or not found
        assert [event[:2] for event in expected or ()] == found


class SnapshotChecker:
    """Takes snapshots while entries are applied, and checks that each one restores the state at its
    start."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.chunks: Iterator[bytes] | None = None

    def step(self, machine: KvStateMachine) -> None:
        if self.chunks is None:
            if self.rng.random() < 0.7:
                return
            self.chunks, self.taken = machine.snapshot_chunks(), []
            self.expected = state_of(machine), machine.digest
            self.hash_steps = machine.state_hash()
            self.expected_hash = list(machine.state_hash())[-1]
        for _ in range(self.rng.randrange(4)):
            next(self.hash_steps, None)
            piece = next(self.chunks, None)
            if piece is None:
                self.chunks = None
                return self.check(machine)
            self.taken.append(piece)
        return None

    def check(self, machine: KvStateMachine) -> None:
        other = restored(machine, self.taken)
        assert (state_of(other), other.digest) == self.expected
        assert list(other.state_hash())[-1] == self.expected_hash
        assert [*self.hash_steps][-1:] in ([], [self.expected_hash])
        assert not any(snapshot.ended for snapshot in machine.key_table.snapshots)


def restored(machine: KvStateMachine, chunks: list[bytes]) -> KvStateMachine:
    """Return a new state machine that was restored from snapshot chunks. Empty chunks are left out,
    since they are never written."""
    other = type(machine)(machine.group)
    other.restore(filter(None, chunks))
    return other


def run_random_requests(
    machine: KvStateMachine, rng: random.Random, entries: int
) -> KvStateMachine:
    """Apply random entries to a state machine and the reference, and compare everything after each
    one. Sometimes the state machine is replaced by one that is restored from its snapshot."""
    reference = ReferenceStore()
    generator, snapshot_checker = RequestGenerator(rng, reference), SnapshotChecker(rng)
    configure(machine, reference)
    for _ in range(entries):
        apply_to_both(machine, reference, *generator.entry())
        assert_same_state(machine, reference)
        compare_reads(generator, machine, reference)
        compare_read_at_revision(generator, machine, reference)
        compare_watch(generator, machine, reference)
        snapshot_checker.step(machine)
        if rng.random() < 0.05:
            machine = restored(machine, list(machine.snapshot_chunks()))
            snapshot_checker.chunks = None
            reference.oldest_readable = reference.revision  # snapshots have no replaced records
    return machine


@contextmanager
def small_limits() -> Iterator[None]:
    """Lower the internal limits, so that few keys are enough to reach them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_table, "STEP_KEYS", 2)
        patch.setattr(snapshot_codec, "CHUNK_BYTES", 100)
        patch.setattr(snapshot_codec, "_ROWS", 2)
        patch.setattr(event_history, "SCAN_MAX", 5)
        patch.setattr(event_history, "_SHIFT_MIN", 4)
        for module in (kv_state, writes):
            patch.setattr(module, "EXPIRE_KEYS_MAX", 2)
        patch.setattr(oracle_module, "EXPIRE", 2)
        yield
