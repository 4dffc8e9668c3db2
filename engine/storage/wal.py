"""Write-ahead log in segment files, shared by all Raft groups of a process.

`engine.storage.log_format` documents the format, and `engine.storage.recovery` the treatment of
damage. One thread, the event loop, appends, reads and calls `mark_synced`. `sync` and `maintain`
may each run in another thread meanwhile. Nothing counts as durable before `mark_synced`.

Each time the log is opened it starts a new segment, which may replace those of earlier starts: see
`engine.storage.log_opening`. On a full disk it continues the last segment instead, after rewriting
in place the bytes that were not known to be durable.

Invariants, which `check` asserts together with those of each `GroupIndex`:

* No record's watermark is beyond the durable position, and the durable position is not beyond the
  end of the log.
* Every known entry lies in a segment that still exists.
* Only the active segment and those with writes that are not durable yet are open.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any, Self

from engine.kernels.wal_records import RecordBatch, record_size
from engine.storage.entries import (
    COMMAND,
    Append,
    Entry,
    HardState,
    LogEnd,
    LogWrite,
    SnapshotMarker,
)
from engine.storage.files import is_disk_full
from engine.storage.filesystem import Directory, File
from engine.storage.log_format import (
    HEAD_BYTES,
    HEADER_BYTES,
    OFFSET_MAX,
    STATE_BYTES,
    SegmentHeader,
    offset_of,
    pack_header,
    record_bytes,
    segment_of,
)
from engine.storage.log_index import EntryCache, GroupIndex, encoded_size
from engine.storage.log_opening import choose_continuation, replaced_segments, write_opening_records
from engine.storage.log_reader import last_within, read_entries
from engine.storage.recovery import Finding, Recovery
from engine.storage.segments import (
    OPENING,
    DiskFull,
    Segment,
    SegmentPool,
    WalConfig,
    create_filled_file,
    find_segments,
    full_disk_error,
    opening_segment_size,
    rewrite,
)

__all__ = ["DiskFull", "WriteAheadLog"]

RESERVE_MAX = 64 << 10  # bytes kept for hard states and bases when appends are refused


def _has_commands(write: LogWrite) -> bool:
    return isinstance(write, Append) and any(e.kind == COMMAND and e.body for e in write.entries)


class WriteAheadLog:
    """Open write-ahead log. After an OSError, except `DiskFull`, the process must end."""

    def __init__(
        self,
        directory: Directory,
        settings: WalConfig,
        salts: Callable[[], int],
        recovery: Recovery,
    ) -> None:
        self._directory, self._settings, self._salts = directory, settings, salts
        self._groups = recovery.groups
        self.findings: list[Finding] = recovery.findings
        """Problems that recovery found, for messages and counters."""
        self._segments = {segment.number: segment for segment in recovery.segments}
        self._open: list[Segment] = []
        """Segments whose file is open, oldest first; the last is the active one."""
        self._pool = SegmentPool(directory, settings)
        end, self._chain = recovery.durable_end()
        self._end = end
        self._durable = end
        self._written_watermark = 0
        """Log position up to which the last record written declares the log durable."""
        self._last_groups: tuple[int, ...] = ()
        """Groups that the last batch wrote to."""
        self._state_groups: tuple[int, ...] = ()
        """Raft groups that the last two batches of records wrote to. The last batch ends with a
        record of each one's term and vote."""
        self._reserve = min(RESERVE_MAX, settings.segment_bytes // 4)
        self._reserved_bytes = 0
        """Size that the last call of `reserve` granted; the next append uses it."""
        self._cache = EntryCache(settings.cache_bytes)
        self._lock = threading.Lock()
        self._dirty: dict[int, File] = {}
        """Files of the segments with writes since the last sync began, by ascending number."""
        self._names_changed = False
        self._failed: OSError | None = None
        self.preallocate = True
        """Whether `maintain` prepares spare segment files. It is turned off while other files, such
        as a snapshot, need the disk space."""
        self._active: Segment
        self._unwritten_head: list[bytes | bytearray | memoryview] = []
        """Header and initial records of a new active segment, which will be written together with
        the next batch."""
        self._deferred_write: tuple[File, int, list[bytes | bytearray | memoryview]] | None = None

    @classmethod
    def open(cls, directory: Directory, settings: WalConfig, salts: Callable[[], int]) -> Self:
        """Recover an existing log, or create one; `salts` returns random 64-bit numbers.

        Raises DamagedData, DiskFull, OSError, RefusedError for a log of another version.
        """
        if OPENING in directory.names():  # left by a process that died while opening
            directory.remove(OPENING)
        recovery = Recovery(find_segments(directory))
        log = cls(directory, settings, salts, recovery)
        try:
            log._begin(recovery)
        except BaseException:
            log.close()
            raise
        return log

    # --- opening ---------------------------------------------------------------------------------

    def _begin(self, recovery: Recovery) -> None:
        """Make the recovered log durable, and prepare a segment for appending: a new one, or on a
        full disk possibly the last one."""
        groups = self._sorted_groups()
        position, chain = choose_continuation(recovery, self._directory.free_bytes())
        number = max([0, segment_of(recovery.end), *self._segments]) + 1
        needed = self._opening_bytes(position)
        more = self._head_bytes() + self._reserve
        total = opening_segment_size(needed, self._settings.segment_bytes, more)
        try:
            file = create_filled_file(self._directory, OPENING, total)
        except OSError as error:
            if not is_disk_full(error):
                raise
            if recovery.can_continue:
                self._continue_last_segment(recovery)
            elif (spare := self._pool.take(needed)) is not None:
                self._directory.rename(spare[0], OPENING)
                self._write_opening_segment(number, *spare[1:], position, chain)
            else:
                raise full_disk_error(error, f"to open the log ({total} bytes)") from None
        else:
            self._write_opening_segment(number, file, total, position, chain)
            for segment in replaced_segments(recovery, position):
                self._directory.remove(self._segments.pop(segment.number).name)
            self._pool.sort_out()
        self.recovered = {group.number: group.to_recovered_log() for group in groups}

    def _opening_bytes(self, position: int) -> int:
        """Return the size of the records with which start-up must fill a new segment file: the
        state of each Raft group, and copies of all entries from the log position `position` on."""
        entries = sum([group.bytes_from(position) for group in self._groups.values()])
        return entries + self._head_bytes() + STATE_BYTES * len(self._groups)

    def _continue_last_segment(self, recovery: Recovery) -> None:
        """Reopen the log by appending to its last segment, which needs no disk space. A torn batch
        after the last valid record is erased first, so that none of its records can ever become
        valid."""
        first, last = segment_of(self._durable), segment_of(recovery.end)
        for number, segment in sorted(self._segments.items()):
            if number > last:  # oldest first: a later one keeps the earlier ones dead
                self._pool.take_back(self._segments.pop(number))  # it may hold the reserve
                self._directory.sync()
            elif number >= first and segment.header is not None:
                end = offset_of(recovery.end if number == last else segment.limit)
                with closing(self._directory.open(segment.name)) as file:
                    rewrite(file, offset_of(self._durable) if number == first else 0, end)
                    file.sync()
        self._directory.sync()
        self._activate(self._segments[last], self._directory.open(self._segments[last].name))
        self._chain = recovery.chain
        self._durable = self._end = recovery.end
        numbers = tuple(sorted(self._groups))
        batch = self._new_batch(self._head_bytes(), plain=False)
        for group in self._sorted_groups():
            group.pin(0)
            group.write_segment_head(batch)  # the segment may have lost its own
        self._add_batch(batch, numbers, numbers)
        self.mark_synced(self.sync())

    def _write_opening_segment(
        self, number: int, file: File, total: int, position: int, chain: int
    ) -> None:
        """Turn the preallocated `file`, of `total` bytes, into segment number `number`, to which
        the log appends after start-up. It gets copies of the entries from the log position
        `position` on; `chain` is the CRC of the record before that position. The segment is durable
        on return."""
        header = SegmentHeader(number, self._salts(), position, chain)
        segment = Segment(self._directory, number, header, total)
        self._activate(segment, file)
        batch = write_opening_records(segment, self._sorted_groups(), self._segments)
        file.sync()
        self._directory.rename(OPENING, segment.name)
        self._directory.sync()
        self._durable = self._written_watermark = batch.watermark
        self._end, self._chain = batch.position, batch.previous
        for group in self._groups.values():
            group.pin(0)

    def _activate(self, segment: Segment, file: File) -> None:
        """Make `segment` the active one, to which new records are appended through the open
        `file`."""
        segment.file = file
        self._segments[segment.number] = self._active = segment
        self._open.append(segment)

    def _sorted_groups(self) -> list[GroupIndex]:
        return [self._groups[number] for number in sorted(self._groups)]

    # --- appending -------------------------------------------------------------------------------

    def append(self, writes: Sequence[LogWrite], deferred: bool = False) -> int:
        """Append one batch of writes, and return its *mark*, the log position of its end.

        The batch counts as durable once `mark_synced` was called with that mark. With `deferred`,
        it is written to the file only by `flush` or by the next operation on the log. Raises
        DiskFull, in which case nothing has changed, and OSError.
        """
        with self._lock:
            if len(writes) != 1 or not self._continue_group(writes[0]):
                self._append_batch(writes)
            if not deferred:
                self.flush()
        return self._end

    def _continue_group(self, write: LogWrite) -> bool:
        """Try to append `write` by a shortcut, and return whether that was possible. The shortcut
        handles the most common write: new entries that fit into the current segment file, for the
        only Raft group that the last two batches wrote to."""
        if type(write) is not Append or self._deferred_write or self._failed:
            return False
        number, first, entries = write
        size = record_size(entries)
        fits = self._end + size + STATE_BYTES + self._reserve <= self._active.limit
        if not (fits and self._last_groups == self._state_groups == (number,)):
            return False
        group, self._reserved_bytes = self._groups[number], 0
        seed = self._active.seed
        batch = RecordBatch(size + STATE_BYTES, seed, self._end, self._chain, self._durable)
        group.write_entries(batch, first, entries)
        self._cache.add(group, batch.position, size, len(entries))
        group.write_state(batch)
        self._add_records(batch)
        group.pin(self._end)
        return True

    def _append_batch(self, writes: Sequence[LogWrite]) -> None:
        groups = tuple(dict.fromkeys([write.group for write in writes]))
        state_groups = self._with_last_groups(groups)
        size = sum(map(encoded_size, writes)) + STATE_BYTES * len(state_groups)
        # No-op entries and configurations may use the reserve, as votes do.
        command_bytes = sum([encoded_size(write) for write in writes if _has_commands(write)])
        plain, self._reserved_bytes = command_bytes > self._reserved_bytes, 0
        batch = self._new_batch(size, plain)
        for write in writes:
            self._add_write(batch, write)
        for number in state_groups:
            self._groups[number].write_state(batch)
        self._add_batch(batch, groups, state_groups)

    def _with_last_groups(self, groups: tuple[int, ...]) -> tuple[int, ...]:
        return tuple(dict.fromkeys(groups + self._last_groups))

    def flush(self) -> None:
        """Write a batch that was appended with `deferred` to its file, without a sync. Raises
        OSError."""
        if self._deferred_write is not None:
            file, offset, buffers = self._deferred_write
            file.write(offset, buffers)
            self._deferred_write = None

    def reset_group(self, number: int, missing_until: LogEnd) -> None:
        """Discard all entries of Raft group `number`, because a snapshot that they depend on is
        lost. `missing_until` is the term and index that the group's log is known to have reached;
        its entries count as missing until it gets there again. The change is durable after the next
        sync. Raises OSError."""
        base = SnapshotMarker(number, 0, 0, b"")
        group = self._groups[number]
        with self._lock:
            batch = self._new_batch(record_bytes(0) + HEAD_BYTES + STATE_BYTES, plain=False)
            group.reset(base, batch.position)
            group.load_lost(missing_until)
            group.write_base(batch, reset=True)
            group.write_lost(batch)
            group.write_state(batch)
            self._add_batch(batch, (number,), self._with_last_groups((number,)))
            self.flush()

    def _add_write(self, batch: RecordBatch, write: LogWrite) -> None:
        group = self._groups.get(write.group)
        if group is None:
            group = self._groups[write.group] = GroupIndex(write.group)
        if isinstance(write, Append):
            begin = batch.position
            group.write_entries(batch, write.first, write.entries)
            self._cache.add(group, batch.position, batch.position - begin, len(write.entries))
        elif isinstance(write, HardState):
            _, group.term, group.vote = write
            group.write_state(batch)
        else:
            batch.put_snapshot_marker(*write)
            group.apply_snapshot(write)

    def _add_batch(
        self, batch: RecordBatch, groups: tuple[int, ...], state_groups: tuple[int, ...]
    ) -> None:
        """Append a filled batch of records to the current segment file. `groups` are the Raft
        groups that it writes to, and `state_groups` those whose term and vote it ends with."""
        self._add_records(batch)
        self._last_groups, self._state_groups = groups, state_groups
        for number in groups:
            self._groups[number].pin(self._end)

    def _add_records(self, batch: RecordBatch) -> None:
        """Add records to the active segment; `flush` writes them."""
        active = self._active
        if self._unwritten_head:
            self._deferred_write = active.file, 0, [*self._unwritten_head, batch.data]
            self._unwritten_head = []
        else:
            self._deferred_write = active.file, self._end & OFFSET_MAX, [batch.data]
        self._dirty[active.number] = active.file
        self._end, self._chain = batch.position, batch.previous
        self._written_watermark = batch.watermark

    # --- segments --------------------------------------------------------------------------------

    def free_bytes(self) -> int:
        """Return the bytes of records that `append` can still take without new disk space."""
        return max(0, self._free_with_reserve() - self._reserve)

    def free_disk_bytes(self) -> int:
        """Return the free space of the disk. Raises OSError."""
        return self._directory.free_bytes()

    @property
    def disk_sharers(self) -> int:
        """Number of logs, including this one, that share the free space of the disk."""
        return self._pool.disk_sharers

    @disk_sharers.setter
    def disk_sharers(self, count: int) -> None:
        self._pool.disk_sharers = count

    def _free_with_reserve(self) -> int:
        return self._active.limit - self._end + self._pool.free_bytes(self._head_bytes())

    def _head_bytes(self) -> int:
        """Return the size of the records that each segment begins with, for all groups."""
        return sum([group.head_bytes() for group in self._groups.values()])

    def _new_batch(self, size: int, plain: bool) -> RecordBatch:
        """Return an empty batch for `size` bytes of records at the end of the log, starting a new
        segment if necessary. Raises DiskFull.

        `plain` marks a batch of ordinary commands, which may not use the space that is reserved for
        votes.
        """
        if self._failed is not None:
            raise self._failed
        self.flush()
        rest = self._active.limit - self._end - size
        if rest < 0 or (plain and rest < self._reserve):
            self._provide_segment(size, plain, rest)
        active = self._active
        return RecordBatch(size, active.seed, self._end, self._chain, self._durable)

    def reserve(self, size: int) -> bool:
        """Reserve `size` bytes for the next append, creating a spare segment if necessary. Return
        False if the disk is too full. Raises OSError."""
        rest = self._active.limit - self._end - size
        with self._lock:
            self._reserved_bytes = 0
            try:
                if rest < self._reserve:
                    self._pool.ensure_space(self._head_bytes(), size, rest, self._reserve)
            except DiskFull:
                return False
            self._reserved_bytes = size
        return True

    def _provide_segment(self, size: int, plain: bool, rest: int) -> None:
        """Make room for `size` bytes of records when the current segment file is nearly full.
        `rest` is the space that would remain after them; if it is negative, switch to a new
        segment. With `plain`, for ordinary commands, also keep the space for Raft votes free.
        Raises DiskFull."""
        self._pool.ensure_space(self._head_bytes(), size, rest, self._reserve if plain else 0)
        if rest < 0:
            spare = self._pool.take(self._head_bytes() + size)
            assert spare is not None, "one of that size was made"
            self._rotate(*spare, self._head_bytes())

    def _rotate(self, name: str, file: File, size: int, head: int) -> None:
        """Make the preallocated file `name` the segment to which the log appends. The `head` bytes
        of records with which every segment begins are written only with the next batch.

        The two copies of its header need no sync of their own, because recovery ignores a segment
        without a valid header.
        """
        number = self._active.number + 1
        header = SegmentHeader(number, self._salts(), self._end, self._chain)
        segment = Segment(self._directory, number, header, size)
        batch = RecordBatch(head, segment.seed, segment.start, self._chain, self._durable)
        for group in self._sorted_groups():
            group.write_segment_head(batch)
        packed = pack_header(header)
        file.write(size - HEADER_BYTES, [packed])
        self._directory.rename(name, segment.name)
        self._names_changed = True
        self._activate(segment, file)
        self._end, self._chain = batch.position, batch.previous
        self._unwritten_head = [packed, batch.data]

    # --- durability ------------------------------------------------------------------------------

    def begin_sync(self) -> tuple[int, list[File], bool]:
        """Return what the next sync must cover: (log position that it makes durable, files to sync,
        whether the directory must be synced too).

        The caller syncs the files, then the directory, and then passes the position to
        `mark_synced`.
        """
        if self._failed is not None:
            raise self._failed
        self.flush()
        with self._lock:
            dirty, self._dirty = self._dirty, {}
            names, self._names_changed = self._names_changed, False
            files = list(dirty.values())
            # Only with new records: then no earlier sync has this mark, which closes the spares.
            if files and self._pool.unsynced:
                return self._end, files + self._pool.open_unsynced(self._end), True
            return self._end, files, names

    def sync(self) -> int:
        """Sync everything appended before the call, and return the log position to pass to
        `mark_synced`. After an OSError the process must end."""
        mark, files, names = self.begin_sync()
        self._sync_files(files, names=names)
        return mark

    def _sync_files(self, files: Sequence[File], *, names: bool) -> None:
        """Sync `files`, and also the log's directory if `names` is true. After an OSError the log
        is unusable."""
        try:
            for file in files:
                file.sync()
            if names:
                self._directory.sync()
        except OSError as error:
            self._failed = error
            raise

    def mark_synced(self, mark: int, write_watermark: bool = True) -> None:
        """Record that a sync has made the log durable up to the position `mark`. Raises OSError.

        By default this also writes a small record with the new durable position, the watermark. A
        caller that is about to append can pass `write_watermark=False`, since its batch will carry
        the watermark.
        """
        if mark > self._durable:
            if len(self._open) > 1:
                self._close_segments_before(segment_of(mark))
            if self._pool.is_syncing:
                with self._lock:
                    self._pool.close_synced(mark)
            self._durable = mark  # other threads only read it
        if write_watermark:
            self.write_watermark()

    def _close_segments_before(self, number: int) -> None:
        """Close the files of the segments with a number below `number`. No thread may still be
        writing or syncing them."""
        while self._open[0].number < number:
            segment = self._open.pop(0)
            with self._lock:
                self._dirty.pop(segment.number, None)
            segment.file.close()

    @property
    def has_unwritten_watermark(self) -> bool:
        """Return whether more of the log is durable than its own records say, so that
        `write_watermark` has something to record."""
        return self._durable > self._written_watermark

    def write_watermark(self) -> None:
        """Write a small record that says how much of the log is durable, unless a record already
        says so. It is not synced.

        Call it before acknowledging a batch. If the process is then killed, recovery can still tell
        damage to that batch from a torn write. Raises OSError.
        """
        if self._durable <= self._written_watermark:
            return
        with self._lock:
            if self._deferred_write is not None:
                self.flush()
            size = STATE_BYTES * len(self._state_groups)
            rest = self._active.limit - self._end - size
            reserve = self._reserve
            if rest < reserve and (rest < 0 or self._free_with_reserve() - size < reserve):
                return
            batch = RecordBatch(size, self._active.seed, self._end, self._chain, self._durable)
            for number in self._state_groups:
                self._groups[number].write_state(batch)
            self._add_records(batch)
            self.flush()

    # --- reading ---------------------------------------------------------------------------------

    def entries(self, group: int, first: int, last: int, limit: int) -> tuple[Entry, ...]:
        """Return a group's entries from `first` to `last`, or fewer if their bodies would exceed
        `limit` bytes. The first entry is returned even if it alone exceeds the limit.

        Raises ValueError for entries that the log does not have, and DamagedData or OSError if
        reading fails.
        """
        if first > last:
            return ()
        index = self._groups[group]
        known_after = index.known_after.last
        start, stop = first - known_after - 1, last - known_after
        if start < 0 or stop > len(index.terms):
            known = f"a log from {index.first} to {index.last}"
            raise ValueError(f"entries {first} to {last} of {known}")
        if first < last and sum(index.sizes[start:stop]) > limit:
            last = last_within(index, first, last, limit)
            stop = start + last + 1 - first
        cached: list[Any] = index.cached[start:stop]
        if all(cached):
            return tuple(cached)
        self.flush()
        return tuple(read_entries(self._segments, index, first, last))

    # --- maintenance -----------------------------------------------------------------------------

    def recycle_up_to(self, size: int) -> None:
        """Keep obsolete segments of up to `size` bytes in total for reuse, as long as the disk has
        enough free space."""
        self._pool.recycled_bytes = size

    def needs_maintenance(self) -> bool:
        """Return whether `maintain` should be called: spare files must be created or removed, or
        the oldest segment is obsolete."""
        with self._lock:
            if self._pool.missing > 0 and self.preallocate:
                return True
            if not self._settings.spare_segments and len(self._pool.ready) > 1:
                return True
        return self.awaits_removal()

    def maintain(self) -> bool:
        """Do one small step of background work: fill a spare file, or remove or recycle an obsolete
        segment. Return whether more work remains.

        On a full disk it does nothing, and the next call tries again. Raises OSError.
        """
        if self._failed is not None:
            raise self._failed
        filling, recycled = None, False
        with self._lock:
            retired = self._retire()
            if retired is not None:
                recycled = self.preallocate and self._pool.recycle(retired)
            elif self._pool.missing > 0 and self.preallocate:
                filling = self._pool.next_fill()
            elif not self._settings.spare_segments and len(self._pool.ready) > 1:
                # Spares that were too small for a batch would stay as long as the log is idle.
                self._pool.shrink(self._head_bytes() + self._reserved_bytes + self._reserve)
        if retired is not None:
            if not recycled:  # slow, so without the lock
                self._directory.remove(retired.name)
            # A power loss must never restore an old segment without its successors. The next
            # append would sync the removal too, but an idle log has none.
            self._sync_files([], names=True)
            return True
        if filling is None:
            return not self._settings.spare_segments and self.awaits_removal()
        if not (filled := self._pool.fill_step(*filling)):
            self.release()  # the last free bytes are for other files
            return False
        with self._lock:
            self._pool.record_step(*filling[:2], filled)
            return self._pool.missing > 0

    def release(self) -> None:
        """Free disk space by removing spare segment files, and create none in advance until
        `preallocate` is set again.

        The space that is reserved for votes and for the next append stays. Raises OSError.
        """
        with self._lock:
            self.preallocate = False
            needed = self._reserved_bytes + self._reserve
            in_active = self._active.limit - self._end >= needed
            self._pool.shrink(0 if in_active else self._head_bytes() + needed)

    def _retire(self) -> Segment | None:
        """If the oldest segment is obsolete, remove it from the log's list and return it; its file
        stays. Otherwise return None."""
        oldest = min(self._segments)
        durable = self._durable
        if oldest >= segment_of(durable):
            return None
        if any(group.needs_segment(oldest, durable) for group in self._groups.values()):
            return None
        return self._segments.pop(oldest)

    def awaits_removal(self) -> bool:
        """Return whether the oldest segment can be removed as soon as all writes are durable."""
        with self._lock:
            oldest = min(self._segments)
            needed = any(group.has_entries_in(oldest) for group in self._groups.values())
            return oldest < segment_of(self._end) and not needed

    def check(self) -> None:
        """Assert that the log's positions are in order and that every entry's segment exists."""
        assert self._written_watermark <= self._durable <= self._end, "a wrong durable mark"
        assert self._open[0].number >= segment_of(self._durable), "a finished segment is open"
        for group in self._groups.values():
            group.check()
            needed = set(map(segment_of, group.positions))
            assert needed <= self._segments.keys(), "the segment of an entry is missing"

    def close(self) -> None:
        """Close the files without syncing; a second call does nothing."""
        self.flush()
        for segment in self._open:
            segment.file.close()
        self._pool.close_synced(self._end)
        self._segments, self._open = {}, []
        self._pool.close()
