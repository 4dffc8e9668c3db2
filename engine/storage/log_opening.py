"""The new segment that is written each time the write-ahead log is opened.

After a crash the log never appends to its old segment. The new segment has another salt, so that no
torn record can verify again. It also repeats the entries that were not known to be durable, because
after a failed fsync, data that was read back may exist only in the page cache. The segment gets its
final name only when it is durable, so a crash while opening changes nothing.

Restarts should not use up disk space. So if the last segments are mostly empty, the new segment
repeats their entries too, and continues the log from where the first of them began. That makes all
their records dead (see `log_format`), and they are removed.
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
"""Mostly empty segments are compacted at start-up only if that frees more than this many unused
bytes for each byte that it copies."""
COPIED_BYTES_MAX = 256 << 20
"""Maximum bytes of records that are copied at start-up to compact mostly empty segments."""


def choose_continuation(recovery: Recovery, free_bytes: int) -> tuple[int, int]:
    """Decide how much of the existing log to keep in place at start-up. The entries after that
    point are copied into the new segment file. Return the point as (log position, CRC of the record
    before it).

    It is normally the end of the records that are known to be durable. It is earlier if the last
    segments are mostly empty, so that copying their entries and removing them saves enough space.
    """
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
    """Return the number of the oldest segment file that start-up may compact, by copying its
    entries into the new segment and removing it."""
    last, groups = segment_of(durable), recovery.groups.values()
    if lost := [group for group in groups if group.missing_until is not None]:
        # Segments with damaged or discarded entries stay, for an operator who wants their content.
        return max(last, *[segment_of(group.reset_at) + 1 for group in lost])
    # Older segments are removed without any copy.
    return min([last, *[segment_of(group.positions[0]) for group in groups if group.positions]])


def replaced_segments(recovery: Recovery, position: int) -> list[Segment]:
    """Return the segment files that can be removed after start-up has written a new, durable
    segment with copies of all entries from the log position `position` on. None is removed if
    recovery has found damage."""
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
    """Fill the new segment file that the log starts with each time it is opened. Write its headers
    and, for each Raft group, its snapshot marker, its term and vote, and copies of its latest
    entries. Those are the entries at or after the log position `segment.header.continues`, where
    the new segment replaces the old ones.

    Return the last batch of records, after which the caller appends. That batch declares all
    earlier records durable, so the caller must sync the file before giving it its final name.
    Raises DamagedData, OSError.
    """
    assert segment.header is not None
    file, continues = segment.file, segment.header.continues
    batch = RecordBatch(0, segment.seed, segment.start, segment.header.chain, continues)

    def next_batch(size: int, watermark: int = continues) -> RecordBatch:
        """Write the current batch of records to the file, and return an empty batch that follows
        it."""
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
