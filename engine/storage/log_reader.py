"""Reads verified entries from the segments of the write-ahead log."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from engine.errors import DamagedData
from engine.kernels.wal_records import decode
from engine.storage.entries import Entry
from engine.storage.log_format import offset_of, record_bytes, segment_of
from engine.storage.log_index import GroupIndex
from engine.storage.segments import Segment

Segments = Mapping[int, Segment]
"""Segments by number."""
READ_BYTES = 1 << 20
"""Maximum bytes read at a time, unless one entry is larger."""


def last_within(group: GroupIndex, first: int, last: int, limit: int) -> int:
    """Return the highest index up to `last` such that the bodies of the entries from `first` on fit
    in `limit` bytes. The result is at least `first`."""
    start = first - group.first
    total = 0
    for count, size in enumerate(group.sizes[start : last + 1 - group.first]):
        total += size
        if total > limit and count:
            return first + count - 1
    return last


def read_entries(segments: Segments, group: GroupIndex, first: int, last: int) -> list[Entry]:
    """Read the entries `first` … `last` from the disk. Raises DamagedData, OSError."""
    entries: list[Entry] = []
    while first <= last:
        batch = _read_some(segments, group, first, last)
        entries += batch
        first += len(batch)
    return entries


def _read_some(segments: Segments, group: GroupIndex, first: int, last: int) -> list[Entry]:
    """Read entries from `first` on, up to `last` at most, with a single read of one segment. That
    covers up to `READ_BYTES`, but always at least one entry."""
    at = stop = first - group.first
    begin = end = group.positions[at]
    while stop <= last - group.first:
        after = group.positions[stop] + record_bytes(group.sizes[stop])
        if segment_of(after) != segment_of(begin) or (after - begin > READ_BYTES and stop > at):
            break
        end = after
        stop += 1
    segment = segments[segment_of(begin)]
    data = segment.read(offset_of(begin), end - begin)
    positions = group.positions[at:stop]
    found = decode(data, begin, group.number, first, stop - at, segment.seed, positions, Entry)
    if found is None:
        why = f"entries {first} to {first + stop - at - 1} of group {group.number}"
        raise DamagedData(segment.name, offset_of(begin), f"{why} are damaged")
    return found


def read_tail(segments: Segments, group: GroupIndex, first: int) -> Iterator[list[Entry]]:
    """Yield the entries of a group from `first` to the end of its log, in lists of about
    `READ_BYTES`. Raises DamagedData, OSError."""
    while first <= group.last:
        part = _read_some(segments, group, first, group.last)
        yield part
        first += len(part)
