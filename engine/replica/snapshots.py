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
"""Interval at which a snapshot is considered while no entries are applied."""
POSTPONED_SNAPSHOT_INTERVAL: Nanos = 2 * SECOND
"""Interval at which a state that cannot be saved is tried again."""
EARLY_RETRY_FACTOR = 20
"""Pause before an early snapshot after a failed one, relative to the time that it took."""
SMALL_SNAPSHOT_BYTES = 1 << 20
"""Size up to which a snapshot is written without pauses, and an idle replica takes another one."""
JOB_BYTES, JOB_ENCODING_MAX = 2 << 20, SECOND // 500
"""Limits of the chunks that one job of a large snapshot writes: size, and time to encode them."""
JOB_DURATION_MAX: Nanos = SECOND // 10
"""Longest duration of a job that counts for the pause after it. A longer one was stalled."""
COVERED_LOG_SHARE = 4
"""Fraction of the log before a snapshot that counts towards dropping it at once. With all of it,
no early snapshot would keep the previous one."""
SNAPSHOT_PACE = 4
"""Bytes of a snapshot that are written for each byte of new entries while space is short."""
LOG_PER_SNAPSHOT = 1
"""Size of the entries between two large snapshots, relative to the first of them. A snapshot then
adds the same cost to each write in a state of any size. A greater factor makes that cost smaller,
but the log takes more disk, and a start more time."""
MANY_ENTRIES, ENTRY_BYTES_MIN = 1 << 16, 1024
"""Number of entries since the last snapshot from which on each counts with at least this size. Even
an empty entry takes memory in the log's index, space on disk, and time at a start."""

OVERDUE_FACTOR = 2
"""A snapshot is overdue when the entries since the last one have this multiple of a limit."""


class WriteChunk(Record):
    """Job: write the next chunks of this member's own snapshot."""

    chunks: list[bytes]


class CloseSnapshot(Record):
    """Job: verify and sync the complete snapshot, and delete old ones."""

    replaces_all: bool = False
    """True if the previous snapshot is not kept."""


class CheckSnapshot(Record):
    """Job: return whether the snapshot that ends with entry `last` is still intact."""

    last: int


class Release(Record):
    """Job: delete the segments that the log has preallocated."""


def metadata_of(snapshot: Snapshot) -> SnapshotMetadata:
    """Return the description of a snapshot file for the Raft node."""
    return SnapshotMetadata(snapshot.last, snapshot.term, snapshot.config, snapshot.size)


class SnapshotTaker:
    """Decides when to take a snapshot of the applier's state, and writes it in jobs."""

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
        """Number of snapshots that the disk did not take."""
        self.state_bytes: int | None = None
        """Estimated size of a snapshot of the current state, if the state machine provides it."""
        self.consecutive_failures = 0
        """Number of attempts that the disk did not take since a snapshot has been due."""
        self._progress_at: Nanos = 0
        """Last time at which no snapshot was due, or a part of one was written."""
        self._began_at: Nanos = 0
        self._early_at: Nanos = 0
        self.check_at: Nanos = 0
        """Time at which the server calls `take_if_due`."""
        self.idle_since: Nanos = 0
        """Time when an entry was last applied."""
        self.chunks: Iterator[bytes] | None = None
        """Rest of the current snapshot; None between two snapshots."""
        self.chunk_due_at: Nanos | None = None
        """Time of the next chunk, if there is a pause."""
        self._writer: SnapshotWriter | None = None
        self._pause = 0
        """Pause between the chunks of the current snapshot: see `ServerLimits.snapshot_pause`."""
        self._written_bytes = 0
        self._covered_bytes = 0
        """Size of the applied entries that the current snapshot covers."""
        self._copied_bytes = 0
        self._log_allowance = UNLIMITED
        """Size of the entries that the disk has space for beside the current snapshot."""
        self._state_replaced = False
        """True if the state was replaced since the current snapshot was started."""
        self._chunk_started_at: Nanos = 0
        self._retry_at: Nanos = 0
        self._is_checking = False
        self._damaged_index = 0
        """Last entry of a snapshot that was found damaged."""

    def take_if_due(self, now: Nanos) -> None:
        """Continue the current snapshot, or start one if a limit is reached."""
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
        """Return for how long no snapshot has made progress; 0 unless one is overdue. Fast writes
        alone may exceed any multiple of a limit while a snapshot is written."""
        return now - self._progress_at if self.has_applied_enough(OVERDUE_FACTOR) else 0

    @property
    def unfinished_bytes(self) -> int:
        """Return the disk space that the current snapshot has taken so far."""
        return 0 if self._writer is None else self._written_bytes

    @property
    def is_outrun(self) -> bool:
        """Return whether new entries must wait, since they would take the space that the current
        snapshot needs. Without that snapshot, the log could never be shortened."""
        if self._writer is None:
            return False
        paced = SMALL_SNAPSHOT_BYTES + self._written_bytes // SNAPSHOT_PACE
        return self._applier.applied_bytes - self._covered_bytes > max(self._log_allowance, paced)

    def _is_space_short(self, now: Nanos) -> bool:
        """Return whether the disk may be full before a limit is reached."""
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
        """Return whether the snapshot that was written is much smaller than the previous one and
        the log since, and the disk needs their space."""
        snapshots = self._raft.snapshots.retained
        older = self._covered_bytes // COVERED_LOG_SHARE + (snapshots[0].size if snapshots else 0)
        has_shrunk = self.state_bytes is not None and older > 2 * self._written_bytes
        return has_shrunk and needs_early_snapshot(self._applier.log, 0, older, 0)

    def stream(self) -> tuple[int, int, Iterator[bytes]] | None:
        """Start a snapshot that is not written to the disk, and return its last entry, its term and
        the parts of its file; None if none can be taken now. The parts end early if the state is
        replaced. No other snapshot is taken before `end_stream`."""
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
        """End the snapshot of `stream`, complete or not."""
        self.chunks = None

    def take_now(self) -> bool:
        """Start a snapshot now; return False if one is in progress, if there is no space, or
        while one from the leader is read: the log no longer has the last applied entry then."""
        if self.chunks is not None or self._applier.awaits_snapshot:
            return False
        self._begin(pause=0)
        return self.chunks is not None

    def has_applied_enough(self, factor: int = 1) -> bool:
        """Return whether the entries since the last snapshot reach `factor` times a limit."""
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
        """Postpone the next snapshot for entries that hold this much of the state as compactly as a
        snapshot, which would save neither disk nor time at the start. A negative size is that of
        such state that was dropped."""
        self._copied_bytes = max(0, self._copied_bytes + size)

    def check_sent(self, last: int) -> None:
        """Verify a snapshot whose end was sent. Its receiver refuses a damaged one and requests it
        again, for ever unless another one replaces it."""
        if not self._is_checking and last != self._damaged_index:
            self._is_checking = True
            self._start_job(CheckSnapshot(last))

    def on_checked(self, work: CheckSnapshot, *, is_intact: bool) -> None:
        """Handle the end of a `CheckSnapshot` job."""
        self._is_checking = False
        if not is_intact:
            self._damaged_index = max(self._damaged_index, work.last)

    def _is_newest_damaged(self) -> bool:
        """Return whether the newest snapshot is damaged, and a later one can be taken."""
        snapshots, damaged = self._raft.snapshots.retained, self._damaged_index
        return bool(snapshots) and snapshots[0].last == damaged < self._applier.applied_index

    def _is_idle(self, now: Nanos) -> bool:
        """Return whether no entry has come for a while, and a small snapshot would cover more
        entries than the last one."""
        newest, index = next(iter(self._raft.snapshots.retained), None), self._applier.applied_index
        if newest and (newest.last == index or newest.size > SMALL_SNAPSHOT_BYTES):
            return False
        return index > 0 and 0 < self._limits.snapshot_idle <= now - self.idle_since

    def _begin(self, pause: int) -> None:
        """Start a snapshot, unless the disk was full at the last attempt."""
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
        """Return the last entry, its term and the members that a snapshot taken now covers."""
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
        """Take another snapshot later, because there is no space or the state was replaced."""
        if self._writer is not None:
            self._writer.abandon()
        self._writer = self.chunks = self.chunk_due_at = None
        self._retry_at = self._environment.now() + SPACE_CHECK_INTERVAL
        self.failures += 1

    def on_state_replaced(self) -> None:
        """Mark the current snapshot as outdated: the rest of its chunks no longer exists."""
        self._state_replaced, self._copied_bytes = self.chunks is not None, 0

    def on_job_finished(self, work: object, event: JobFinished) -> SnapshotSaved | None:
        """Continue after a job; return the event for the Raft node if the snapshot is complete."""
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
        """Run a job, on the background thread."""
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
        """Write a chunk if it is the next one, and return the offset of the chunk to request."""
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
        """Delete a partly received snapshot if the member's own, up to this entry, covers it."""
        if self._key[0] <= last:
            self._close()
        self._snapshots.remove_received_up_to(last)

    def _close(self) -> None:
        if self._receiver is not None:
            self._receiver.close()
            self._receiver = None
