"""Snapshots that a member writes to its disk: its own, and those that the leader sends."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from engine.errors import DamagedData
from engine.raft.membership import encode_configuration
from engine.raft.messages import SnapshotSaved, StoreChunk
from engine.raft.node import Raft
from engine.raft.snapshots import SnapshotMetadata
from engine.record import Record
from engine.replica.apply_loop import Applier
from engine.replica.config import ServerLimits
from engine.replica.disk_space import SPACE_CHECK_INTERVAL, needs_early_snapshot
from engine.replica.state_machine import SnapshotPostponed
from engine.sansio import SECOND, Environment, JobFinished, Nanos
from engine.storage.files import is_disk_full
from engine.storage.filesystem import UNLIMITED
from engine.storage.snapshot_stream import encode_file
from engine.storage.snapshots import (
    Snapshot,
    SnapshotReceiver,
    SnapshotStore,
    SnapshotWriter,
    pack_header,
)

SNAPSHOT_CHECK_INTERVAL: Nanos = SECOND // 50
"""Interval at which a member checks whether a snapshot is due, while it applies no entries."""
POSTPONED_SNAPSHOT_INTERVAL: Nanos = 2 * SECOND
"""Delay before the next attempt at a snapshot, after the state machine has raised
`SnapshotPostponed`."""
EARLY_RETRY_FACTOR = 20
"""After a snapshot has failed, the member waits this many times as long as that attempt took,
before low disk space may trigger another one."""
SMALL_SNAPSHOT_BYTES = 1 << 20
"""Size up to which a snapshot counts as small. A small snapshot is written without pauses, and an
idle replica takes a snapshot only if its last one was small."""
JOB_BYTES, JOB_ENCODING_MAX = 2 << 20, SECOND // 500
"""Limits on the chunks of a large snapshot that one background job writes: their total size, and
the time that the event loop spends encoding them."""
JOB_DURATION_MAX: Nanos = SECOND // 10
"""Cap on the measured duration of a job that writes snapshot chunks, from which the pause after the
job is computed. A job that took longer was stalled, and should not cause a long pause."""
COVERED_LOG_SHARE = 4
"""Divisor of the log's size in the decision whether a new snapshot replaces all earlier ones. It
does so if disk space is short, and the previous snapshot plus this share of the log since then is
more than twice as large as the new snapshot. If the log counted in full, every snapshot taken
because of low disk space would delete its predecessor."""
SNAPSHOT_PACE = 4
"""While disk space is short, new entries are slowed down so that a snapshot in progress advances by
this many bytes for each byte of entries."""
LOG_PER_SNAPSHOT = 1
"""After a large snapshot, the next one is due when the new entries reach this multiple of its size.
Snapshots then add the same cost to each write, however large the state is. A greater factor lowers
that cost, but the log takes more disk space and a start takes longer."""
MANY_ENTRIES, ENTRY_BYTES_MIN = 1 << 16, 1024
"""Once `MANY_ENTRIES` entries were applied since the last snapshot, each counts as at least
`ENTRY_BYTES_MIN` bytes towards the next one. Even an empty entry costs memory in the log's index,
space on disk, and time at startup."""

OVERDUE_FACTOR = 2
"""A snapshot counts as overdue when the entries since the last one reach this multiple of the count
or size that should trigger a snapshot."""


class WriteChunk(Record):
    """Background job that writes the next chunks of this member's own snapshot."""

    chunks: list[bytes]


class CloseSnapshot(Record):
    """Background job that verifies and syncs a fully written snapshot, and deletes old ones."""

    replaces_all: bool = False
    """True if all earlier snapshots are deleted, including the previous one, which is normally
    kept."""


class CheckSnapshot(Record):
    """Background job that returns whether the snapshot which ends with entry `last` is still
    intact."""

    last: int


class Release(Record):
    """Background job that deletes the segments which the log has preallocated."""


def metadata_of(snapshot: Snapshot) -> SnapshotMetadata:
    """Return the description of a snapshot file for the Raft node."""
    return SnapshotMetadata(snapshot.last, snapshot.term, snapshot.config, snapshot.size)


class SnapshotTaker:
    """Decides when to take a snapshot of the state machine, and writes it to disk in background
    jobs."""

    def __init__(
        self,
        raft: Raft,
        environment: Environment,
        applier: Applier,
        limits: ServerLimits,
        start_job: Callable[[WriteChunk | CloseSnapshot | CheckSnapshot | Release], None],
    ) -> None:
        self._raft, self._environment, self._applier = raft, environment, applier
        self._limits, self._start_job = limits, start_job
        self.failures = 0
        """Number of snapshots that failed."""
        self.space_failures = 0
        """Number of snapshots that failed because they could not be written to disk."""
        self.state_bytes: int | None = None
        """Estimated size of a snapshot of the current state, if the state machine provides it."""
        self.consecutive_failures = 0
        """Number of consecutive attempts at the currently due snapshot that could not be written to
        disk."""
        self._progress_at: Nanos = 0
        """Last time at which a part of a snapshot was written, or no snapshot was due.
        `overdue_time` is measured from it."""
        self._began_at: Nanos = 0
        self._early_at: Nanos = 0
        self.check_at: Nanos = 0
        """Time at which the server calls `take_if_due`."""
        self.idle_since: Nanos = 0
        """Time when an entry was last applied."""
        self.chunks: Iterator[bytes] | None = None
        """Chunks of the snapshot in progress that are still to be written; None if no snapshot is
        in progress."""
        self.chunk_due_at: Nanos | None = None
        """Time at which the pause between two chunks of a snapshot ends; None if there is no
        pause."""
        self._writer: SnapshotWriter | None = None
        self._pause = 0
        """Pause between the chunks of the current snapshot: see `ServerLimits.snapshot_pause`."""
        self._written_bytes = 0
        self._covered_bytes = 0
        """Size of the applied entries that the current snapshot covers."""
        self._copied_bytes = 0
        self._log_allowance = UNLIMITED
        """Bytes of new entries that may be written during the snapshot in progress, without using
        up the disk space that the snapshot needs."""
        self._state_replaced = False
        """True if the state machine has loaded another snapshot since the one in progress was
        started."""
        self._chunk_started_at: Nanos = 0
        self._retry_at: Nanos = 0
        self._is_checking = False
        self._damaged_index = 0
        """Index of the last entry covered by the newest snapshot that was found damaged; 0 if none
        was."""

    def take_if_due(self, now: Nanos) -> None:
        """Continue the snapshot in progress, or start one if it is due: enough entries were
        applied, disk space is short, the member is idle, or the newest snapshot is damaged."""
        self.check_at = now + SNAPSHOT_CHECK_INTERVAL
        self._progress_at = self._progress_at or now
        if self.chunks is not None:
            self._write_chunk_if_due()
        elif not self._applier.awaits_snapshot and (
            self.has_applied_enough()
            or self._is_space_short(now)
            or self._is_idle(now)
            or self._is_newest_damaged()
        ):
            self._begin(self._limits.snapshot_pause)
        else:
            self.consecutive_failures, self._progress_at = 0, now

    def overdue_time(self, now: Nanos) -> Nanos:
        """Return for how long the member has made no progress on a snapshot, if one is overdue;
        otherwise 0. A snapshot is overdue once the log has grown to `OVERDUE_FACTOR` times the
        length that triggers one. That alone shows no problem, since fast writes can make the log
        very long while a snapshot is being written."""
        return now - self._progress_at if self.has_applied_enough(OVERDUE_FACTOR) else 0

    @property
    def unfinished_bytes(self) -> int:
        """Return the disk space that the current snapshot has taken so far."""
        return 0 if self._writer is None else self._written_bytes

    @property
    def is_outrun(self) -> bool:
        """Return whether new entries must wait, because they would use up the disk space that the
        snapshot in progress needs. If that snapshot failed, the log could never be shortened."""
        if self._writer is None:
            return False
        paced = SMALL_SNAPSHOT_BYTES + self._written_bytes // SNAPSHOT_PACE
        return self._applier.applied_bytes - self._covered_bytes > max(self._log_allowance, paced)

    def _is_space_short(self, now: Nanos) -> bool:
        """Return whether a snapshot is needed ahead of schedule, because the disk may fill up
        before the next regular one."""
        applier, limits, snapshots = self._applier, self._limits, self._raft.snapshots.retained
        if now < self._early_at or not (limits.snapshot_bytes or limits.snapshot_every):
            return False
        last, size = (snapshots[0].last, snapshots[0].size) if snapshots else (0, 0)
        entries, obsolete = applier.applied_index - last, applier.applied_bytes
        if self.state_bytes is not None and entries:
            size = self.state_bytes
            if snapshots and snapshots[0].size > 2 * size:  # keys were deleted
                obsolete += snapshots[0].size - size
        return needs_early_snapshot(applier.log, entries, obsolete, size)

    def _replaces_all(self) -> bool:
        """Return whether the snapshot just written should replace all earlier ones. That is the
        case if disk space is short, and the new snapshot is much smaller than the previous one plus
        the log between the two."""
        snapshots = self._raft.snapshots.retained
        older = self._covered_bytes // COVERED_LOG_SHARE + (snapshots[0].size if snapshots else 0)
        has_shrunk = self.state_bytes is not None and older > 2 * self._written_bytes
        return has_shrunk and needs_early_snapshot(self._applier.log, 0, older, 0)

    def stream(self) -> tuple[int, int, Iterator[bytes]] | None:
        """Start a snapshot for the caller to read, without writing it to disk.

        Return the index and term of its last entry, and an iterator over the bytes of the snapshot
        file; None if no snapshot can be taken now. The iterator ends early if the state machine
        loads another snapshot. No other snapshot is taken until `end_stream` is called.
        """
        if self.chunks is not None or self._applier.awaits_snapshot:
            return None
        try:
            self.chunks, self._state_replaced = self._applier.state.snapshot_chunks(), False
        except SnapshotPostponed:
            return None
        last, term, config = self._position()
        header = pack_header(self._applier.group, last, term, config)
        parts = encode_file(header, config, self.chunks)
        return last, term, iter(lambda: b"" if self._state_replaced else next(parts, b""), b"")

    def end_stream(self) -> None:
        """End the snapshot that `stream` has started, whether or not it was read completely."""
        self.chunks = None

    def take_now(self) -> bool:
        """Start a snapshot now, and return whether it was started. It is not started if another one
        is in progress, if the disk is full, or while a snapshot from the leader is being loaded
        (the log then lacks the last applied entry)."""
        if self.chunks is not None or self._applier.awaits_snapshot:
            return False
        self._begin(pause=0)
        return self.chunks is not None

    def has_applied_enough(self, factor: int = 1) -> bool:
        """Return whether the entries applied since the last snapshot reach `factor` times the count
        or the size that triggers a snapshot."""
        limits, applier, snapshots = self._limits, self._applier, self._raft.snapshots.retained
        last, size = (snapshots[0].last, snapshots[0].size) if snapshots else (0, 0)
        entries, applied = applier.applied_index - last, applier.applied_bytes
        if 0 < factor * limits.snapshot_every <= entries:
            return True
        if entries >= MANY_ENTRIES:
            applied = max(applied, entries * ENTRY_BYTES_MIN)
        if not 0 < factor * limits.snapshot_bytes <= applied:
            return False
        distance = max(limits.snapshot_bytes, LOG_PER_SNAPSHOT * size) + self._copied_bytes
        return applied >= factor * min(distance, limits.snapshot_bytes_max)

    def add_copied_bytes(self, size: int) -> None:
        """Keep `size` bytes of log entries from counting towards the next snapshot, because they
        are a plain copy of state, such as a shard received from another group. A snapshot of that
        state would be no smaller and no faster to load. Pass a negative `size` when such state is
        dropped."""
        self._copied_bytes = max(0, self._copied_bytes + size)

    def check_sent(self, last: int) -> None:
        """Start a job that verifies the snapshot ending with entry `last`, after its final chunk
        was sent to a follower. If the file is damaged, a new snapshot must replace it, or the
        follower would reject and request it for ever."""
        if not self._is_checking and last != self._damaged_index:
            self._is_checking = True
            self._start_job(CheckSnapshot(last))

    def on_checked(self, work: CheckSnapshot, *, is_intact: bool) -> None:
        """Handle the result of verifying a snapshot file. If it is damaged, remember that, so that
        a new snapshot replaces it."""
        self._is_checking = False
        if not is_intact:
            self._damaged_index = max(self._damaged_index, work.last)

    def _is_newest_damaged(self) -> bool:
        """Return whether the newest snapshot is damaged, and entries were applied after it, so that
        a new snapshot can replace it."""
        snapshots, damaged = self._raft.snapshots.retained, self._damaged_index
        return bool(snapshots) and snapshots[0].last == damaged < self._applier.applied_index

    def _is_idle(self, now: Nanos) -> bool:
        """Return whether an idle snapshot is due: no entry was applied for a while, the last
        snapshot is small, and there are entries that it does not cover."""
        newest, index = next(iter(self._raft.snapshots.retained), None), self._applier.applied_index
        if newest and (newest.last == index or newest.size > SMALL_SNAPSHOT_BYTES):
            return False
        return index > 0 and 0 < self._limits.snapshot_idle <= now - self.idle_since

    def _begin(self, pause: int) -> None:
        """Start a snapshot, unless the last attempt failed only a moment ago. If the disk is full
        or the state machine postpones the snapshot, schedule another attempt instead. `pause` slows
        the writing down, like `ServerLimits.snapshot_pause`."""
        now, applier = self._environment.now(), self._applier
        if now < self._retry_at:
            return
        self._began_at = now
        try:
            self._writer = applier.snapshots.writer(*self._position())
        except OSError as error:
            if not is_disk_full(error):
                raise
            self._retry_at = now + SPACE_CHECK_INTERVAL
            self.space_failures += 1
            self.consecutive_failures += 1
            self._start_job(Release())
            return
        try:
            self.chunks, self._state_replaced = applier.state.snapshot_chunks(), False
        except SnapshotPostponed:
            self._writer.abandon()
            self._writer, self._retry_at = None, now + POSTPONED_SNAPSHOT_INTERVAL
            return
        self._covered_bytes, self._pause, self._written_bytes = applier.applied_bytes, pause, 0
        self._copied_bytes = 0
        if self.state_bytes is not None:
            free = applier.log.free_disk_bytes() // applier.log.disk_sharers
            self._log_allowance = (free - self.state_bytes) // 2
        self._write_next_chunk()

    def _position(self) -> tuple[int, int, bytes]:
        """Return the index and term of the last applied entry, and the encoded membership at that
        entry: the header of a snapshot taken now."""
        index = self._applier.applied_index
        members = self._raft.membership.configuration_at(index)
        return index, self._raft.log.term(index), encode_configuration(members)

    def _write_chunk_if_due(self) -> None:
        if self.chunk_due_at is None or self._environment.now() < self.chunk_due_at:
            return
        if self._state_replaced:  # during the pause
            self._abandon()
        else:
            self._write_next_chunk()

    def _write_next_chunk(self) -> None:
        assert self.chunks is not None
        self._chunk_started_at, self.chunk_due_at = self._environment.now(), None
        # A job waits for the event loop, and the pause grows with that. With a job for each chunk,
        # a large snapshot would last for minutes, in which every write preserves its old record.
        is_large = self._pause and self._written_bytes > SMALL_SNAPSHOT_BYTES
        chunks, enough = [], self._written_bytes + (JOB_BYTES if is_large else 0)
        for chunk in self.chunks:
            chunks.append(chunk)
            self._written_bytes += len(chunk)
            elapsed = self._environment.now() - self._chunk_started_at
            if self._written_bytes >= enough or elapsed >= JOB_ENCODING_MAX:
                break
        self._start_job(WriteChunk(chunks) if chunks else CloseSnapshot(self._replaces_all()))

    def _abandon(self) -> None:
        """Give up the snapshot in progress, and allow another attempt shortly. This happens when
        the disk is full or the state was replaced."""
        if self._writer is not None:
            self._writer.abandon()
        self._writer = self.chunks = self.chunk_due_at = None
        self._retry_at = self._environment.now() + SPACE_CHECK_INTERVAL
        self.failures += 1

    def on_state_replaced(self) -> None:
        """Mark the snapshot in progress as outdated after the state machine has loaded another
        snapshot. Its remaining chunks can no longer be read."""
        self._state_replaced, self._copied_bytes = self.chunks is not None, 0

    def on_job_finished(self, work: object, event: JobFinished) -> SnapshotSaved | None:
        """Continue the snapshot in progress after one of its background jobs has ended, or abandon
        it after an error. Return the event for the Raft node if the snapshot is complete."""
        if event.error:
            now = self._environment.now()
            self._early_at = now + EARLY_RETRY_FACTOR * (now - self._began_at)
            self.space_failures += 1
            self.consecutive_failures += 1
        else:
            self._progress_at = self._environment.now()
        if event.error or (self._state_replaced and type(work) is WriteChunk):
            self._abandon()
        elif type(work) is WriteChunk:
            now, is_small = self._environment.now(), self._written_bytes <= SMALL_SNAPSHOT_BYTES
            duration = min(now - self._chunk_started_at, JOB_DURATION_MAX)
            is_urgent = is_small or self.is_outrun or self._is_space_short(now)
            self.chunk_due_at = now + (0 if is_urgent else self._pause * duration)
            self._write_chunk_if_due()
        elif type(work) is CloseSnapshot:
            self._writer = self.chunks = None
            self.consecutive_failures = 0
            self._applier.applied_bytes -= min(self._covered_bytes, self._applier.applied_bytes)
            assert isinstance(event.result, Snapshot), event
            replaces_all = work.replaces_all or self._is_newest_damaged()
            return SnapshotSaved(event.result.last, event.result.size, replaces_all)
        return None

    def work(self, work: WriteChunk | CloseSnapshot) -> Snapshot | None:
        """Write chunks of the snapshot in progress, or finish the snapshot and return it. This runs
        on the background thread."""
        assert self._writer is not None
        if isinstance(work, WriteChunk):
            for chunk in work.chunks:
                self._writer.write(chunk)
            return None
        snapshot = self._writer.finish()
        kept = 1 if work.replaces_all else self._raft.config.snapshots_kept
        self._applier.snapshots.keep_newest(kept)
        return snapshot


class SnapshotDownload:
    """Stores the snapshot that the leader sends, on the background thread."""

    def __init__(self, snapshots: SnapshotStore) -> None:
        self._snapshots, self._key = snapshots, (0, 0, 0)
        self._receiver: SnapshotReceiver | None = None

    def store(self, work: StoreChunk) -> int:
        """Write a chunk of the leader's snapshot, unless it is out of order. Return the offset of
        the chunk that is needed next."""
        key = (work.last, work.term, work.size)
        if self._receiver is None or self._key != key:
            self._close()
            self._receiver, self._key = self._snapshots.receiver(*key), key
        if work.offset == self._receiver.next_offset and work.data:
            self._receiver.write(work.data)
        return self._receiver.next_offset

    def finish(self) -> SnapshotMetadata:
        """Verify and sync the complete snapshot, and delete old ones. Raises DamagedData."""
        receiver, self._receiver = self._receiver, None
        if receiver is None:
            raise DamagedData(f"snapshot {self._key[0]}", 0, "a later one has replaced it")
        snapshot = receiver.finish()
        self._snapshots.keep_newest()
        return metadata_of(snapshot)

    def drop_up_to(self, last: int) -> None:
        """Delete partly received snapshots that end at or before entry `last`. The member's own new
        snapshot, which ends at `last`, makes them useless."""
        if self._key[0] <= last:
            self._close()
        self._snapshots.remove_received_up_to(last)

    def _close(self) -> None:
        if self._receiver is not None:
            self._receiver.close()
            self._receiver = None
