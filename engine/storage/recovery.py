"""Recovery of the write-ahead log: distinguishes valid records, torn batches and damage.

Reading stops at the first position where no valid record continues the chain of CRCs. Each record
has a *watermark*, the position up to which the log was durable when the record was written. If a
valid later record in a live segment has a watermark beyond the stop, durable data is *damaged*.
Then the intact beginning is kept. Each group with records after the damage has *missing* entries,
until its log again reaches the greatest end that any surviving record mentions.

Without such a watermark, the stop is in a batch that was torn or never written, and so never
acknowledged. That batch is dropped. The rule is that of Alagappan et al., "Protocol-Aware Recovery
for Consensus-Based Storage" (FAST 2018), section 3.3, with a watermark instead of its identifiers.

The oldest segments may be missing or unreadable, since they are removed once no group needs them.
If one was still needed, that shows as a gap between a group's snapshot and its first entry.
"""

from __future__ import annotations

from array import array

from engine.errors import DamagedData
from engine.record import Record
from engine.storage.entries import LogEnd, SnapshotMarker
from engine.storage.log_format import (
    BASE,
    ENTRY,
    HEAD_BYTES,
    HEADER_BYTES,
    OFFSET_MAX,
    RESET,
    STATE,
    STATE_BODY,
    RecordColumns,
    SegmentHeader,
    claimed_size,
    offset_of,
    record_bytes,
    scan,
    scan_for_records,
    segment_name,
    segment_of,
)
from engine.storage.log_index import EntryColumns, GroupIndex
from engine.storage.segments import Segment

INDEX_MAX = (1 << 63) - 1
PART_BYTES = 1 << 20
"""Bytes of a segment that are read at once. A larger buffer costs a page fault for each page."""


class Finding(Record):
    """A problem that recovery found at byte `offset` of a segment; `why` describes it. `damage` is
    True if durable data was lost, and False if only an unacknowledged batch was torn."""

    segment: str
    offset: int
    why: str
    damage: bool


class LiveSegment(Record):
    """A segment whose records are still part of the log ("live"). If `limit` is set, a later
    segment has superseded the records from that position on."""

    segment: Segment
    header: SegmentHeader
    limit: int | None

    def read(self, offset: int, size: int) -> bytes:
        """Read bytes of the segment, but none at or beyond `limit`."""
        end = min(offset + size, self.segment.size)
        if self.limit is not None and segment_of(self.limit) == self.segment.number:
            end = min(end, offset_of(self.limit))
        return self.segment.read(offset, max(0, end - offset))

    def read_records(self, offset: int) -> bytes:
        """Read about `PART_BYTES` from `offset`, where a record begins. Read more if needed to
        include all of that record."""
        data = self.read(offset, PART_BYTES)
        size = claimed_size(data)
        return data if size <= PART_BYTES else self.read(offset, size)


class Recovery:
    """Result of reading the write-ahead log at start-up: the index of each group, the end of the
    log, and how much of it is known to be durable."""

    def __init__(self, segments: list[Segment]) -> None:
        """Read the log from its segments. Raises DamagedData, OSError."""
        self.groups: dict[int, GroupIndex] = {}
        self.findings: list[Finding] = []
        self.end = self.chain = 0
        """Log position at which the valid records end, and the CRC of the last of them."""
        self.durable = 0
        """Log position before which the recovered records are known to be durable."""
        self._recent: list[tuple[int, RecordColumns]] = []
        """The most recently replayed chunks of records, which may not be durable. Each is paired
        with the position at which it begins."""
        self._unconfirmed: set[int] = set()
        """Groups whose log had missing entries until a snapshot marker covered them. Their entries
        after that marker are not trusted until a later record of the group's term and vote confirms
        where its log ends."""
        self._begin = (0, 0)
        self.segments = segments
        live = live_segments(segments)
        self._replay_all(live)
        self._classify_tail(live)
        for group in self.groups.values():
            self._fill_hole(group)
            if group.number in self._unconfirmed:  # the batch with the base is damaged behind it
                end = group.end
                group.drop_entries()
                group.load_lost(end)

    def group(self, number: int) -> GroupIndex:
        if number not in self.groups:
            self.groups[number] = GroupIndex(number)
        return self.groups[number]

    @property
    def is_damaged(self) -> bool:
        """Return whether this recovery has found new damage, which no earlier start has recorded in
        the log."""
        return any(finding.damage for finding in self.findings) or bool(self._unconfirmed)

    @property
    def can_continue(self) -> bool:
        """Return whether new records may be appended in the last segment, at `end`. That is not
        allowed after damage, because they would overwrite the only evidence of it."""
        live = [one.segment.number for one in live_segments(self.segments)]
        return not self.is_damaged and segment_of(self.end) in live

    def durable_end(self) -> tuple[int, int]:
        """Return the last record boundary that is known to be durable: (position, CRC of the record
        before)."""
        if self.durable >= self.end:
            return self.end, self.chain
        best = self._begin
        for origin, columns in self._recent:
            for offset, size, crc in zip(columns.offsets, columns.sizes, columns.sums, strict=True):
                position = origin + offset + record_bytes(size)
                if position > self.durable:
                    return best
                best = position, crc
        return best

    # --- live records ----------------------------------------------------------------------------

    def _replay_all(self, live: list[LiveSegment]) -> None:
        for at, (segment, header, limit) in enumerate(live):
            if at == 0:
                self.end, self.chain = self._begin = header.continues, header.chain
            if (header.continues, header.chain) != (self.end, self.chain):
                return
            self.end = segment.start
            while self._replay_part(live[at]):
                pass
            if limit is not None and segment_of(limit) == segment.number and self.end != limit:
                return

    def _replay_part(self, live: LiveSegment) -> bool:
        """Read the next chunk of valid records from a segment, and apply them to the groups'
        indexes. Return False if no valid record follows."""
        origin, offset = self.end, offset_of(self.end)
        data = live.read_records(offset)
        columns = scan(data, 0, live.header, self.chain, offset)
        if not columns.runs:
            return False
        _check_records(live.segment, columns, offset)
        self._replay(origin, columns, data)
        self.end, self.chain = origin + columns.end, columns.previous
        self._recent.append((origin, columns))
        return True

    def _replay(self, origin: int, columns: RecordColumns, data: bytes) -> None:
        self.durable = max(self.durable, max(columns.watermarks))
        while self._recent and segment_of(self._recent[0][0]) < segment_of(self.durable):
            self._recent.pop(0)
        configs = iter([*columns.configs, -1])
        config = next(configs)
        for begin, end in zip(columns.runs, [*columns.runs[1:], len(columns.sizes)], strict=True):
            group = self.group(columns.groups[begin])
            index, term = columns.indexes[begin], columns.terms[begin]
            kind = columns.kinds[2 * begin]
            if kind == ENTRY:
                begin += max(0, group.base.last + 1 - index)  # the snapshot covers these
                group_configs = []
                while 0 <= config < end:
                    if config >= begin:
                        body = _body(columns, config, data)
                        group_configs.append((columns.indexes[config], body))
                    config = next(configs)
                if begin < end:
                    entries = _entry_columns(origin, columns, begin, end)
                    group.replace(columns.indexes[begin], entries, group_configs)
            elif kind == STATE:
                vote, last_term = STATE_BODY.unpack_from(data, columns.offsets[begin] + HEAD_BYTES)
                group.load_state(term, vote, LogEnd(last_term, index))
                self._unconfirmed.discard(group.number)
            elif kind == BASE:
                base = SnapshotMarker(group.number, index, term, _body(columns, begin, data))
                if columns.kinds[2 * begin + 1] == RESET:
                    group.reset(base, origin + columns.offsets[begin])
                else:
                    if group.has_gap and group.known_after == (0, base.last):
                        self._unconfirmed.add(group.number)
                    group.apply_snapshot(base)
            else:
                group.load_lost(LogEnd(term, index))

    def _fill_hole(self, group: GroupIndex) -> None:
        """If there is a gap between a group's snapshot and its first entry, drop its entries and
        report them as missing."""
        if group.has_gap:
            end, first, last = group.end, group.base.last + 1, group.known_after.last
            why = f"entries {first} to {last} of group {group.number} are missing"
            self.findings.append(Finding(segment_name(segment_of(self.end)), 0, why, True))
            group.load_lost(end)
            group.drop_entries()

    # --- damaged or torn end ---------------------------------------------------------------------

    def _classify_tail(self, live: list[LiveSegment]) -> None:
        """Decide why the log could not be read further, by examining the valid records after that
        point. If one of them says that this point was already durable, report damage. Otherwise
        report an incomplete write that was never acknowledged, if there is one."""
        watermark = 0
        tail: list[tuple[RecordColumns, bytes]] = []
        for live_segment in live:
            if live_segment.segment.number < segment_of(self.end):
                continue
            begin = HEADER_BYTES
            if live_segment.segment.number == segment_of(self.end):
                begin = offset_of(self.end)
            data = live_segment.read(begin, OFFSET_MAX)
            columns = scan_for_records(data, 0, live_segment.header, begin)
            _check_records(live_segment.segment, columns, begin)
            if not columns.sizes:
                data = b""  # spare segments would take their size in memory
            tail.append((columns, data))
            watermark = max([watermark, *columns.watermarks])
        damage = watermark > self.end
        self._report_tail(tail, watermark if damage else 0)
        if damage:
            self.durable = self.end
            for columns, data in tail:
                self._collect_lost_ends(columns, data)

    def _report_tail(self, tail: list[tuple[RecordColumns, bytes]], watermark: int) -> None:
        segment, offset = segment_name(segment_of(self.end)), offset_of(self.end)
        if watermark:
            why = f"no valid record, but {segment_name(segment_of(watermark))} was durable to byte "
            self.findings.append(Finding(segment, offset, f"{why}{offset_of(watermark)}", True))
            return
        # A recycled segment still contains old bytes, so bytes alone are not worth reporting.
        count = sum(len(columns.sizes) for columns, _ in tail)
        if count:
            why = f"{count} valid records follow in a torn batch, which was never durable"
            self.findings.append(Finding(segment, offset, why, False))

    def _collect_lost_ends(self, columns: RecordColumns, data: bytes) -> None:
        """Salvage each group's term, vote and former end of log from the valid records that follow
        the damage."""
        for at, number in enumerate(columns.groups):
            group = self.group(number)
            kind, index, term = columns.kinds[2 * at], columns.indexes[at], columns.terms[at]
            if kind == STATE:
                vote, last_term = STATE_BODY.unpack_from(data, columns.offsets[at] + HEAD_BYTES)
                if term > group.term or (term == group.term and vote):
                    group.term, group.vote = term, vote
                term = last_term
            elif kind == BASE and index == group.base.last:
                group.base = SnapshotMarker(number, index, term, _body(columns, at, data))
            group.load_lost(LogEnd(term, index))


def live_segments(segments: list[Segment]) -> list[LiveSegment]:
    """Return the segments that have a valid header and records that no later segment has
    superseded, in order of their numbers."""
    live: list[LiveSegment] = []
    limit: int | None = None
    for segment in reversed(segments):
        header = segment.header
        if header is None or (limit is not None and segment.start >= limit):
            continue
        live.append(LiveSegment(segment, header, limit))
        limit = header.continues if limit is None else min(limit, header.continues)
    return live[::-1]


def _check_records(segment: Segment, columns: RecordColumns, origin: int) -> None:
    """Raise DamagedData for a record whose checksum is right, but whose content this program cannot
    have written."""
    for at in columns.runs:
        is_state = columns.kinds[2 * at] == STATE
        if columns.indexes[at] > INDEX_MAX or (is_state and columns.sizes[at] != STATE_BODY.size):
            why = "a valid record of another program"
            raise DamagedData(segment.name, origin + columns.offsets[at], why)


def _body(columns: RecordColumns, at: int, data: bytes) -> bytes:
    """Return the body of record number `at` among the parsed records `columns`, cut out of `data`,
    the bytes from which they were parsed."""
    begin = columns.offsets[at] + HEAD_BYTES
    return data[begin : begin + columns.sizes[at]]


def _entry_columns(origin: int, columns: RecordColumns, begin: int, end: int) -> EntryColumns:
    positions = array("Q", [origin + offset for offset in columns.offsets[begin:end]])
    return EntryColumns(positions, columns.sizes[begin:end], columns.terms[begin:end])
