"""The segment that an open of the write-ahead log begins, and the segments that it replaces.

A start never appends behind a crash. Its new segment has another salt, so that no torn record can
verify again, and it repeats the entries that were not known to be durable: after a failed fsync,
data that was read may be only in the page cache. The segment is renamed to its final name when it
is durable, so that a crash while opening changes nothing.

So that starts add no disk space, the new segment also repeats the entries of the last segments if
those are mostly empty. It then continues the log where the first of them did, which makes all their
records dead (see `log_format`), and they are removed.
"""

from __future__ import annotations

from collections.abc import Sequence

from engine.kernels.wal_records import RecordBatch, record_size
from engine.storage.log_format import (
    HEADER_BYTES,
    STATE_BYTES,
    offset_of,
    pack_header,
    segment_of,
)
from engine.storage.log_index import GroupIndex
from engine.storage.log_reader import Segments, read_tail
from engine.storage.recovery import Recovery, live_segments
from engine.storage.segments import Segment

SAVED_PER_COPIED = 2
"""Unused bytes that the replacement of segments must free for each byte that it copies."""
COPIED_BYTES_MAX = 256 << 20
"""Limit of the records that one start copies."""


def choose_continuation(recovery: Recovery, free_bytes: int) -> tuple[int, int]:
    """Return where the new segment continues the log: (position, CRC of the record before). That is
    the durable end, or the beginning of the segments that are worth replacing."""
    best = durable, _ = recovery.durable_end()
    if recovery.is_damaged:
        return best
    oldest, end = _oldest_replaceable(recovery, durable), durable
    copied = gain = best_gain = 0
    for segment, header, _ in reversed(live_segments(recovery.segments)):
        if segment.start > durable:
            continue
        used = offset_of(end)
        copied += used
        if segment.number < oldest or copied > min(COPIED_BYTES_MAX, free_bytes // 2):
            break
        gain += segment.size - used - SAVED_PER_COPIED * used
        end = header.continues
        if gain > best_gain:
            best, best_gain = (end, header.chain), gain
    return best


def _oldest_replaceable(recovery: Recovery, durable: int) -> int:
    """Return the number of the oldest segment that may be replaced."""
    last, groups = segment_of(durable), recovery.groups.values()
    if lost := [group for group in groups if group.missing_until is not None]:
        # Segments with damaged or discarded entries stay, for an operator who wants their content.
        return max(last, *[segment_of(group.reset_at) + 1 for group in lost])
    # Older segments are removed without any copy.
    return min([last, *[segment_of(group.positions[0]) for group in groups if group.positions]])


def replaced_segments(recovery: Recovery, position: int) -> list[Segment]:
    """Return the segments to remove once a durable one continues the log at this position."""
    if recovery.is_damaged:
        return []
    live = live_segments(recovery.segments)
    if any(group.missing_until is not None for group in recovery.groups.values()):
        return [one.segment for one in live if one.header.continues >= position]
    # An interrupted start may have left dead ones too.
    kept = {one.segment for one in live if one.header.continues < position}
    return [one for one in recovery.segments if one.header is not None and one not in kept]


def write_opening_records(
    segment: Segment, groups: Sequence[GroupIndex], segments: Segments
) -> RecordBatch:
    """Write the headers of a new segment, the whole state of each group, and the entries from where
    it continues the log. Return the last batch, whose watermark covers all others. Raises
    DamagedData, OSError."""
    assert segment.header is not None
    file, continues = segment.file, segment.header.continues
    batch = RecordBatch(0, segment.seed, segment.start, segment.header.chain, continues)

    def next_batch(size: int, watermark: int = continues) -> RecordBatch:
        """Write the current batch, and return the one after it."""
        if data := batch.data:
            file.write(offset_of(batch.position) - len(data), [data])
        return RecordBatch(size, segment.seed, batch.position, batch.previous, watermark)

    for offset in (0, segment.size - HEADER_BYTES):
        file.write(offset, [pack_header(segment.header)])
    for group in groups:
        batch = next_batch(group.base_bytes())
        group.write_base(batch, reset=group.reset_at >= continues > 0)
        first = group.first_at(continues)
        for entries in map(tuple, read_tail(segments, group, first)):
            batch = next_batch(record_size(entries))
            group.write_again(batch, first, entries)
            first += len(entries)
        batch = next_batch(group.head_bytes() - group.base_bytes())
        group.write_state(batch)
        group.write_lost(batch)
    # With this watermark, damage to the beginning can be told from a torn batch.
    batch = next_batch(STATE_BYTES * len(groups), watermark=batch.position)
    for group in groups:
        group.write_state(batch)
    file.write(offset_of(batch.watermark), [batch.data])
    return batch
