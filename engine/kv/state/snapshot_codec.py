"""Snapshot format of the state machine: chunks that take about a millisecond each to encode.

Grammar: a chunk is one byte for its kind, and one msgpack array::

    head     = 1 [version, group, revision, time, digest, compacted, horizon, greatest lease,
                  [limit, …]]
    leases   = 2 [[id, ttl, deadline], …]             in the order of granting
    released = 10 [[id, ttl, deadline], …]            in the order of release; from version 5 on
    sessions = 3 [[session, …], [row, …]]             in the order of the sweep
    history  = 4 [[revision, kind, key, record], …]
    keys     = 5 [[key, …], [record, …]]              in order
    rows     = 9 [[row, …], [value, …]]               of `row_table`, in order; from version 3 on
    scan     = 11 0 [id, revision, time, start, end, has members, time of use, revision of use]
               (11 table [[key, …], [value, …]])*     with the tables 1 to 5 of `scans.Scan.tables`;
                                                      from version 6 on
    end      = 6 [leases, sessions, events, keys, rows?]     their numbers; rows if there are any

The chunks are in this order. There is one head and one end, and any number of the others. Records
and rows are those of `key_table` and `sessions`; the lease of a key is part of its record.

Worked example: the end of a state with one key is 06 94 00 00 00 01.

Keys, the rows of containers and the tables of scans are each read with a `SnapshotIterator`.
The other tables, whose rows never change, are copied when the snapshot begins.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.errors import DamagedData
from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL, SCANS_LEVEL
from engine.kv.state.expired_keys import ExpiredKeys
from engine.kv.state.key_table import SnapshotIterator
from engine.kv.state.leases import LeaseEntry, unpack_lease
from engine.kv.state.limits import Limits
from engine.kv.state.old_revisions import rebuild_replaced
from engine.kv.state.scans import Scan, Scans
from engine.kv.state.store_state import StoreState

VERSION = FIRST_LEVEL
"""Lowest snapshot version that can be read. The version of a snapshot is the format level of its
state."""
HEAD, LEASES, SESSIONS, HISTORY, KEYS, END = range(1, 7)
ROWS, RELEASED, SCANS = 9, 10, 11  # 7 and 8 are those of `engine.kv.class_data`
_ORDER = (0, HEAD, LEASES, RELEASED, SESSIONS, HISTORY, KEYS, ROWS, SCANS, END)
CHUNK_BYTES = 1 << 17
"""Size at which a snapshot chunk is ended and the next one begins. Only a chunk with a long value
is much larger."""
_ROWS = 1024
"""Maximum number of leases, sessions or events in one chunk of a snapshot."""


def pack_chunk(kind: int, content: Any) -> bytes:
    packed: bytes = msgpack.packb(content)
    return bytes((kind,)) + packed


def unpack_chunk(chunk: bytes) -> Any:
    """Return the content of a chunk, whose first byte is its kind."""
    return msgpack.unpackb(chunk[1:], use_list=False, max_ext_len=0)


def encode_snapshot(
    state: StoreState, key_iterator: SnapshotIterator, row_iterator: SnapshotIterator
) -> Iterator[bytes]:
    """Yield the chunks of a snapshot. The first chunk is b""; once it is yielded, the state has
    been captured and may change.

    `key_iterator` and `row_iterator` read the keys and the members of containers, and must have
    been started just before the call. They are ended after the last chunk, or when the generator is
    closed. Later chunks may be b"" too.
    """
    leases, released = state.leases.rows.copy(), state.leases.released.copy()
    sessions, rows = list(state.sessions.sweep_order), state.sessions.rows.copy()
    events = state.history.events[state.history.head :]
    head = (
        state.format_level,
        state.group,
        state.revision,
        state.time,
        state.digest,
        state.history.compacted,
        state.sessions.horizon,
        state.leases.greatest_id,
        tuple(state.limits),
    )
    scans = [
        ((*scan.head, scan.used_at, scan.used_revision), [t.start_snapshot() for t in scan.tables])
        for scan in state.scans.open
        if state.format_level >= SCANS_LEVEL
    ]
    counts = {KEYS: 0, ROWS: 0}
    try:
        yield b""
        yield pack_chunk(HEAD, head)
        for kind, rest in (LEASES, iter(leases.items())), (RELEASED, iter(released.items())):
            while batch := [unpack_lease(*row) for row in islice(rest, _ROWS)]:
                yield pack_chunk(kind, batch)
        for names in _split(sessions, lambda name: len(rows[name])):
            yield pack_chunk(SESSIONS, (names, [rows[name] for name in names]))
        for batch in _split(events, lambda event: len(event[2]) + len(event[3])):
            yield pack_chunk(HISTORY, batch)
        for kind, iterator in (KEYS, key_iterator), (ROWS, row_iterator):
            while step := _next_keys(bytes((kind,)), iterator):
                chunk, count = step
                counts[kind] += count
                # A step returns no keys if all that it examined were created after the start.
                yield chunk if count else b""
        for scan_head, iterators in scans:
            yield bytes((SCANS, 0)) + msgpack.packb(scan_head)
            for table, iterator in enumerate(iterators, 1):
                while step := _next_keys(bytes((SCANS, table)), iterator):
                    yield step[0] if step[1] else b""
        yield pack_chunk(END, _end(len(leases), len(sessions), len(events), *counts.values()))
    finally:
        key_iterator.end()
        row_iterator.end()
        for _, iterators in scans:
            for iterator in iterators:
                iterator.end()


def _end(*counts: int) -> tuple[int, ...]:
    return counts if counts[-1] else counts[:-1]


def _next_keys(head: bytes, snapshot: SnapshotIterator) -> tuple[bytes, int] | None:
    if snapshot.ended:
        raise RuntimeError("the snapshot was cancelled when the next one started")
    return snapshot.read_packed(head, CHUNK_BYTES)


def _split(items: list[Any], size_of: Callable[[Any], int]) -> Iterator[list[Any]]:
    """Split sessions or events into parts of a limited size."""
    batch: list[Any] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= CHUNK_BYTES or len(batch) == _ROWS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


# --- restoring ------------------------------------------------------------------------------------


CHUNK_ERRORS = (ValueError, TypeError, LookupError, AttributeError, OverflowError, struct.error)
"""Errors that an invalid chunk causes."""


class SnapshotLoader:
    """Replaces a state by that of a snapshot, chunk by chunk. `last_kind` is the kind of the chunk
    that was loaded last, 0 if there was none."""

    def __init__(self, state: StoreState, last_kind: int = 0) -> None:
        self._state, self.last_kind = state, last_kind
        self._offset = 0

    def load(self, chunk: bytes) -> None:
        """Load the next chunk. Raises DamagedData, and then the state is undefined."""
        try:
            kind = chunk[0]
            self._offset += len(chunk)
            may_follow = kind and kind in _ORDER[_ORDER.index(self.last_kind) :]
            is_first = not self.last_kind
            if not may_follow or is_first != (kind == HEAD):  # only the first chunk is the head
                raise self._damage(f"a chunk of kind {kind} follows one of kind {self.last_kind}")
            self.last_kind = kind
            if kind == KEYS:
                self._load_keys(chunk)
            elif kind == ROWS:
                self._state.row_table.load_packed(chunk, 1)
                self._state.row_table.on_loaded()
            elif kind == SCANS:
                self._load_scan(chunk)
            else:
                self._load(kind, unpack_chunk(chunk))
        except CHUNK_ERRORS as error:
            # The checksums are correct, so a faulty program wrote this, or an attacker.
            raise self._damage(f"a chunk is invalid: {error}") from None

    def _damage(self, reason: str) -> DamagedData:
        return DamagedData("snapshot", self._offset, reason)

    @property
    def complete(self) -> bool:
        return self.last_kind == END

    def _load(self, kind: int, content: Any) -> None:
        state = self._state
        if kind == HEAD:
            self._load_head(content)
        elif kind == LEASES:
            state.leases.extend(LeaseEntry(*row) for row in content)
        elif kind == RELEASED:
            state.leases.extend_released(LeaseEntry(*row) for row in content)
        elif kind == SESSIONS:
            state.sessions.extend(zip(*content, strict=True))
        elif kind == HISTORY:
            state.history.extend(content)
        else:
            sessions, keys = len(state.sessions.rows), len(state.key_table.records)
            rows = len(state.row_table.records)
            found = _end(len(state.leases.rows), sessions, len(state.history), keys, rows)
            if content != found:
                raise self._damage(f"it should contain {content} and contains {found}")
            rebuild_replaced(state)

    def _load_head(self, content: Any) -> None:
        state = self._state
        version, group, *rest = content
        if not VERSION <= version <= CURRENT_LEVEL or group != state.group:
            raise self._damage(f"version {version} of group {group} is not supported")
        state.format_level = version
        state.revision, state.time, state.digest, compacted, horizon, greatest_id, limits = rest
        state.limits = Limits(*limits)
        state.leases.restore(())
        state.leases.greatest_id = greatest_id
        state.sessions.restore(())
        state.sessions.horizon = horizon
        state.history.restore(())
        state.history.compacted = compacted
        state.key_table.clear()
        state.row_table.clear()
        state.row_table.on_loaded()
        state.expired_keys, state.row_table.on_change = ExpiredKeys(), None
        state.scans = Scans(state.row_table)

    def _load_scan(self, chunk: bytes) -> None:
        """Add a scan, or a part of a table to the last scan."""
        scans = self._state.scans
        if chunk[1]:
            table = scans.open[-1].tables[chunk[1] - 1]
            scans.size -= table.size
            table.load_packed(chunk, 2)
            scans.size += table.size
            return
        head = unpack_chunk(chunk[1:])
        if tuple(map(type, head)) != (int, int, int, bytes, bytes, bool, int, int):
            raise ValueError("the head of a scan has a wrong field")
        scan = Scan(*head[:6])
        scan.used_at, scan.used_revision = head[6:]
        scans.add(scan)

    def _load_keys(self, chunk: bytes) -> None:
        key_table, leases = self._state.key_table, self._state.leases
        for key in key_table.load_packed(chunk, 1):
            leases.attach(key_table.head(key).lease, key)


def restore_snapshot(state: StoreState, chunks: Iterable[bytes]) -> None:
    """Replace the state by that of a snapshot. Raises DamagedData, and then the state is
    undefined."""
    loader = SnapshotLoader(state)
    for chunk in chunks:
        loader.load(chunk)
        if loader.complete:
            return
    raise DamagedData("snapshot", 0, "its end is missing")
