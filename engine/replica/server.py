"""Raft server: attaches payloads, applies entries, and maintains snapshots and the log.

The Raft node only refers to entries and snapshot chunks; their bytes are read from the log and the
snapshot file when a message is sent. Long operations run as a `Job`, in `work`, on a background
thread: never on the event loop, and never on the thread that syncs the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from engine.errors import DamagedData
from engine.kernels.wal_records import record_size
from engine.raft.membership import encode_configuration
from engine.raft.messages import (
    AppendEntries,
    DiskSpace,
    FinishSnapshot,
    Propose,
    SnapshotSaved,
    StoreChunk,
    WithChunk,
    WithEntries,
)
from engine.raft.node import Raft
from engine.raft.snapshots import SnapshotMetadata
from engine.record import Record
from engine.replica.apply_loop import Applier, ReadSnapshot, find_snapshot
from engine.replica.state_machine import SnapshotPostponed, StateMachine
from engine.sansio import (
    SECOND,
    Environment,
    Event,
    Job,
    JobFinished,
    Nanos,
    ReadState,
    Ready,
    Received,
    Send,
    Server,
    earliest,
)
from engine.storage.entries import Entry, LogEnd, RecoveredLog, SnapshotMarker
from engine.storage.files import is_disk_full
from engine.storage.log_format import STATE_BYTES, record_bytes
from engine.storage.snapshots import Snapshot, SnapshotReceiver, SnapshotStore, SnapshotWriter
from engine.storage.wal import WriteAheadLog

SPACE_CHECK_INTERVAL: Nanos = SECOND // 10
"""Interval at which a full disk is checked for free space."""
SNAPSHOT_CHECK_INTERVAL: Nanos = SECOND // 50
"""Interval at which a snapshot is considered while no entries are applied."""
POSTPONED_SNAPSHOT_INTERVAL: Nanos = 2 * SECOND
"""Interval at which a state that cannot be saved is tried again."""
PREALLOCATE_INTERVAL: Nanos = 10 * SECOND
"""Interval after which the log preallocates segments again, once the disk was full."""
MAINTENANCE_STEP_INTERVAL: Nanos = SECOND // 200
"""Interval between two steps of log maintenance, which shares the disk with writes."""
LOW_SPACE_FACTOR = 4
"""Maintenance does not pause while the free space is below this multiple of the reserve."""
WRITES_PER_MAINTENANCE = 16
"""Number of groups of writes between two runs of log maintenance."""


class ServerLimits(Record):
    """Limits for snapshots, disk space and the apply loop."""

    snapshot_every: int = 100_000
    """Number of applied entries after which a snapshot is taken; 0 for never."""
    snapshot_bytes: int = 0
    """Size of applied entries after which a snapshot is taken; 0 for never."""
    snapshot_idle: Nanos = 0
    """Time without new entries after which a small snapshot is taken, so that an idle replica uses
    less of its disk; 0 for never."""
    snapshot_pause: int = 0
    """Pause between the parts of a large snapshot, relative to the time that the last part took. It
    leaves processor and disk to requests."""
    reserve: int = 1 << 20
    """Log space in bytes that is reserved for terms and votes when the disk is full."""
    apply_bytes: int = 1 << 20
    """Size of the entries that are applied in one iteration of the event loop."""


SMALL_SNAPSHOT_BYTES = 1 << 20
"""Size up to which a snapshot is written without pauses, and an idle replica takes another one."""


class WriteChunk(Record):
    """Job: write a chunk of this member's own snapshot."""

    data: bytes


class CloseSnapshot(Record):
    """Job: verify and sync the complete snapshot, and delete old ones."""


class Maintain(Record):
    """Job: run one step of log maintenance."""


class Release(Record):
    """Job: delete the segments that the log has preallocated."""


def _entry_bytes(entries: tuple[Entry, ...]) -> int:
    """Return the log space to reserve for entries; those without data fit even on a full disk."""
    return record_size(entries) if entries[0].body or any(e.body for e in entries) else 0


def _metadata(snapshot: Snapshot) -> SnapshotMetadata:
    return SnapshotMetadata(snapshot.last, snapshot.term, snapshot.config, snapshot.size)


def recover(
    group: int, log: WriteAheadLog, snapshots: SnapshotStore
) -> tuple[RecoveredLog, list[SnapshotMetadata]]:
    """Return the recovered log and the verified snapshots, newest first.

    If the snapshot before the log's first entry is missing, the log is unusable. It is discarded,
    but its end is remembered: the member must receive all entries up to there before it votes.
    """
    empty = SnapshotMarker(group, 0, 0, b"")
    recovered = log.recovered.get(group) or RecoveredLog(0, 0, empty, [], [], [], None)
    verified = [_metadata(found) for found in snapshots.find() if snapshots.verify(found)]
    base = recovered.base.last
    if base <= (verified[0].last if verified else 0):
        return recovered, [snapshot for snapshot in verified if snapshot.last >= base]
    last_term = recovered.terms[-1] if recovered.terms else recovered.base.term
    end = LogEnd(last_term, base + len(recovered.terms))
    missing_until = max(end, recovered.missing_until or end)
    log.reset_group(group, missing_until)
    return RecoveredLog(recovered.term, recovered.vote, empty, [], [], [], missing_until), []


class RaftServer(Server):
    """Server of one member of one group."""

    core: Raft

    def __init__(
        self,
        raft: Raft,
        environment: Environment,
        log: WriteAheadLog,
        snapshots: SnapshotStore,
        state: StateMachine,
        limits: ServerLimits,
    ) -> None:
        super().__init__(raft, environment)
        self.group = raft.config.group
        self.log, self.snapshots, self.state, self.limits = log, snapshots, state, limits
        self.applier = Applier(self.group, log, snapshots, state)
        self._pending_reads: tuple[ReadState, ...] = ()
        self._has_space = self._space_check_due = True
        self._space_margin = 0
        """Bytes of entries that can be written before the free space is checked again: half of what
        exceeded the reserve at the last check."""
        self._maintenance_exhausted = False
        self._refused_bytes = 0
        """Size of the writes that were refused for lack of space."""
        self._receiver: SnapshotReceiver | None = None
        self._receiving_key = (0, 0, 0)
        self._writer: SnapshotWriter | None = None
        self._chunks: Iterator[bytes] | None = None
        self._chunk_pause = 0
        """Pause between the parts of the current snapshot: see `ServerLimits.snapshot_pause`."""
        self._snapshot_bytes = 0
        """Size of the parts that were written."""
        self._chunk_started_at: Nanos = 0
        self._chunk_due_at: Nanos | None = None
        """Time of the next part of this member's own snapshot, if there is a pause."""
        self._covered_bytes = 0
        """Size of the applied entries that the current snapshot covers."""
        self._state_replaced = False
        """True if the state was replaced since the current snapshot was started."""
        self._jobs: dict[int, Any] = {}
        self._job = 0
        # Start with maintenance: a process may end before the next regular one.
        self._writes_since_maintenance, self._maintaining = WRITES_PER_MAINTENANCE, False
        self._more_maintenance = False
        self._maintenance_step_at: Nanos = 0
        self._space_check_at: Nanos = 0
        self._preallocate_at: Nanos = 0
        self._snapshot_retry_at: Nanos = 0
        self._idle_since: Nanos = 0
        """Time when an entry was last applied."""
        self._snapshot_check_at: Nanos = 0
        self.failed_snapshots = 0
        """Number of snapshots that failed."""

    @property
    def applied_index(self) -> int:
        """Index of the last entry that the state machine has applied."""
        return self.applier.applied_index

    @property
    def has_backlog(self) -> bool:
        """Return whether committed entries remain to be applied."""
        return self.applier.has_backlog

    def iterate(self, events: list[Event]) -> Nanos | None:
        """Run one iteration; return the current time while there are entries to apply."""
        wake_at = super().iterate(events)
        if self.applier.has_backlog and not self.applier.awaits_snapshot:
            return self.environment.now()
        return wake_at if self._chunk_due_at is None else earliest(wake_at, self._chunk_due_at)

    # --- input -----------------------------------------------------------------------------------

    def filter_events(self, events: list[Event]) -> list[Event]:
        passed: list[Any] = []
        need = 0  # the maximal number of bytes that the events add to the log
        event: Any
        for event in events:
            kind = type(event)
            if kind is Received:
                if type(event.message) is AppendEntries and (entries := event.message.entries):
                    need += _entry_bytes(entries)
            elif kind is Propose:
                for _, body in event.commands:
                    need += record_bytes(len(body))
            elif kind is JobFinished and event.job < 0:
                passed += self._on_job_finished(event)
                continue
            passed.append(event)
        if self._space_check_due:  # a full disk refuses the entries of this batch already
            passed = self._check_disk_space() + passed
        if not need:
            return passed
        self._space_margin -= need
        if self._has_space and not self.log.reserve(need + STATE_BYTES):
            self._has_space, self._refused_bytes = False, need + STATE_BYTES
            # The whole batch is refused; an earlier report of free space was for a smaller size.
            passed = [event for event in passed if type(event) is not DiskSpace]
            passed.insert(0, DiskSpace(False))
        return passed

    def _check_disk_space(self) -> list[Any]:
        """Report a change of disk space. The disk counts as full only if log maintenance could not
        free any."""
        self._space_check_due = False
        exhausted, self._maintenance_exhausted = self._maintenance_exhausted, False
        self._space_margin = (self.log.free_bytes() - self.limits.reserve + 1) // 2
        has_space = self._space_margin > 0
        # After a full disk the log pauses preallocation, so reserve the space here.
        if (has_space and self._refused_bytes) or (not has_space and exhausted):
            has_space = self.log.reserve(self._refused_bytes or self.limits.reserve)
            self._refused_bytes = 0 if has_space else self._refused_bytes
        if not has_space and not exhausted:
            self._writes_since_maintenance = WRITES_PER_MAINTENANCE
        elif has_space != self._has_space:
            self._has_space = has_space
            return [DiskSpace(has_space)]
        return []

    def _on_job_finished(self, event: JobFinished) -> list[Any]:
        """Handle the result of a background job."""
        work, self._snapshot_check_at = self._jobs.pop(event.job), 0
        if type(work) is Maintain:
            self._space_check_due = True
            self._maintaining, self._more_maintenance = False, bool(event.result)
            self._maintenance_exhausted = not event.result
            low_space = self.log.free_bytes() <= LOW_SPACE_FACTOR * self.limits.reserve
            pause = 0 if low_space else MAINTENANCE_STEP_INTERVAL
            self._maintenance_step_at = self.environment.now() + pause
        elif type(work) is ReadSnapshot:
            if event.error:
                raise DamagedData(f"snapshot {work.last}", 0, event.error)
            self._restore(work, event.result)
        elif event.error or (self._state_replaced and type(work) is WriteChunk):
            self._abandon_snapshot()
        elif type(work) is WriteChunk:
            now, is_small = self.environment.now(), self._snapshot_bytes <= SMALL_SNAPSHOT_BYTES
            pause = 0 if is_small else self._chunk_pause * (now - self._chunk_started_at)
            self._chunk_due_at = now + pause
            self._write_chunk_if_due()
        elif type(work) is CloseSnapshot:
            self._writer = self._chunks = None
            self.applier.applied_bytes -= min(self._covered_bytes, self.applier.applied_bytes)
            self.log.preallocate = True
            self._writes_since_maintenance = WRITES_PER_MAINTENANCE  # the log can be shortened
            return [SnapshotSaved(event.result.last, event.result.size)]
        return []

    # --- sending ---------------------------------------------------------------------------------

    def attach_payloads(self, sends: Iterable[Send]) -> Iterable[Send]:
        self.log.write_watermark()  # must precede messages that depend on the last sync
        if self.core.membership.has_learners:
            sends = self.filter_learner_sends(sends)
        attached = []
        for send in sends:
            link, message = send
            if type(message) is WithEntries:
                request, last = message
                entries = self.log_entries(request.previous + 1, last)
                send = Send(link, AppendEntries(*request[:-1], entries))
            elif type(message) is WithChunk:
                chunk, size = message
                data = self.read_snapshot_chunk(chunk.last, chunk.offset, size)
                send = Send(link, chunk._replace(data=data))
            attached.append(send)
        return attached

    def filter_learner_sends(self, sends: Iterable[Send]) -> Iterable[Send]:
        """Return the messages that may be sent while the group has learners."""
        return sends

    def log_entries(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return a range of log entries; empty if `last` is before `first`."""
        return self.log.entries(self.group, first, last, 1 << 62)

    def read_snapshot_chunk(self, last: int, offset: int, size: int) -> bytes:
        """Return bytes of a snapshot; empty if it is missing or damaged, and then its receiver
        tries again."""
        snapshot = find_snapshot(self.snapshots, last)
        return self.snapshots.read(snapshot, offset, size) if snapshot else b""

    # --- committed entries -----------------------------------------------------------------------

    def apply_ready(self, ready: Ready) -> None:
        applier, now = self.applier, self.core.now
        if ready.applies and (work := applier.add(ready.applies)) is not None:
            self._start_job(work)
        if applier.has_backlog and not applier.awaits_snapshot:
            applier.apply(self.limits.apply_bytes)
            self._idle_since = now
            if self._has_applied_enough():
                self._snapshot_check_at = now
        for answer in ready.results:
            self.state.on_proposal_result(answer)
        if ready.reads or self._pending_reads:
            self._serve_reads(ready.reads)
        if ready.writes:
            self._writes_since_maintenance += 1
            if self._space_margin <= 0:
                self._space_check_due = True
        if (
            self._more_maintenance
            or self._writes_since_maintenance >= WRITES_PER_MAINTENANCE
            or not self._has_space
        ):
            self._maintain_if_due()
        if now >= self._snapshot_check_at or self._chunk_due_at is not None:
            self._snapshot_if_due(now)

    def restore_newest_snapshot(self, state: Any = None) -> None:
        """Restore the newest snapshot, if there is one, before this member takes part in anything.

        `state` is the result of the state machine's `read_snapshot`, if it was called before.
        """
        apply_range = self.core.initial_restore()
        if apply_range is not None and (work := self.applier.add((apply_range,))) is not None:
            self._restore(work, self.applier.read_snapshot(work) if state is None else state)

    def _restore(self, work: ReadSnapshot, state: Any) -> None:
        if self.applier.restore(work, state):
            self._state_replaced = self._chunks is not None

    def _serve_reads(self, confirmed: tuple[ReadState, ...]) -> None:
        reads, self._pending_reads = self._pending_reads + confirmed, ()
        for read in reads:
            if read.last <= self.applier.applied_index:
                self.state.on_read_ready(read)
            else:
                self._pending_reads += (read,)

    # --- snapshots -------------------------------------------------------------------------------

    def _snapshot_if_due(self, now: Nanos) -> None:
        self._snapshot_check_at = now + SNAPSHOT_CHECK_INTERVAL
        if self._chunks is not None:
            self._write_chunk_if_due()
        elif not self.applier.awaits_snapshot and (
            self._has_applied_enough() or self._is_idle(now)
        ):
            self._begin_snapshot(self.limits.snapshot_pause)

    def _has_applied_enough(self) -> bool:
        """Return whether the entries since the last snapshot have reached a limit."""
        if every := self.limits.snapshot_every:
            snapshots = self.core.snapshots.retained
            if self.applier.applied_index - (snapshots[0].last if snapshots else 0) >= every:
                return True
        return 0 < self.limits.snapshot_bytes <= self.applier.applied_bytes

    def _is_idle(self, now: Nanos) -> bool:
        """Return whether no entry has come for a while, and a small snapshot would cover more
        entries than the last one."""
        newest = next(iter(self.core.snapshots.retained), None)
        if newest and (newest.last == self.applied_index or newest.size > SMALL_SNAPSHOT_BYTES):
            return False
        return self.applied_index > 0 and 0 < self.limits.snapshot_idle <= now - self._idle_since

    def snapshot_now(self) -> bool:
        """Start a snapshot now; return False if one is in progress, if there is no space, or
        while one from the leader is read: the log no longer has the last applied entry then."""
        if self._chunks is not None or self.applier.awaits_snapshot:
            return False
        self._begin_snapshot(pause=0)
        return self._chunks is not None

    def _begin_snapshot(self, pause: int) -> None:
        """Start a snapshot, unless the disk was full at the last attempt."""
        now = self.environment.now()
        if now < self._snapshot_retry_at:
            return
        try:
            self._writer = self.snapshots.writer(*self._snapshot_position())
        except OSError as error:
            if not is_disk_full(error):
                raise
            self._snapshot_retry_at = now + SPACE_CHECK_INTERVAL
            self._start_job(Release())
            return
        try:
            self._chunks, self._state_replaced = self.state.snapshot_chunks(), False
        except SnapshotPostponed:
            self._writer, self._snapshot_retry_at = None, now + POSTPONED_SNAPSHOT_INTERVAL
            return
        self._covered_bytes, self._chunk_pause = self.applier.applied_bytes, pause
        self._snapshot_bytes = 0
        self._write_next_chunk()

    def _snapshot_position(self) -> tuple[int, int, bytes]:
        """Return the last entry, its term and the members that a snapshot taken now covers."""
        index = self.applied_index
        members = self.core.membership.configuration_at(index)
        return index, self.core.log.term(index), encode_configuration(members)

    def _write_chunk_if_due(self) -> None:
        if self._chunk_due_at is None or self.environment.now() < self._chunk_due_at:
            return
        if self._state_replaced:  # during the pause
            self._abandon_snapshot()
        else:
            self._write_next_chunk()

    def _abandon_snapshot(self) -> None:
        """Take another snapshot later, because there is no space or the state was replaced."""
        self._writer = self._chunks = self._chunk_due_at = None
        self._snapshot_retry_at = self.environment.now() + SPACE_CHECK_INTERVAL
        self.failed_snapshots += 1

    def _write_next_chunk(self) -> None:
        assert self._chunks is not None
        self._chunk_started_at, self._chunk_due_at = self.environment.now(), None
        chunk = next(self._chunks, None)
        self._snapshot_bytes += len(chunk or b"")
        self._start_job(CloseSnapshot() if chunk is None else WriteChunk(chunk))

    def _maintain_if_due(self) -> None:
        """Run log maintenance from time to time, and more often while the disk is full."""
        if self._maintaining:
            return
        now = self.environment.now()
        if self.log.preallocate:
            self._preallocate_at = now + PREALLOCATE_INTERVAL
        elif now >= self._preallocate_at and self._chunks is None:
            self.log.preallocate = True
        due_at = self._space_check_at
        if self._more_maintenance:
            due_at = self._maintenance_step_at
        elif self._writes_since_maintenance >= WRITES_PER_MAINTENANCE:
            due_at = now
        if now < due_at:
            return
        self._writes_since_maintenance, self._space_check_at = 0, now + SPACE_CHECK_INTERVAL
        is_short = not self._has_space or self.log.free_bytes() <= self.limits.reserve
        if is_short or self._more_maintenance or self.log.needs_maintenance():
            self._maintaining = True
            self._start_job(Maintain())
        else:
            self._space_check_due = True

    def _start_job(self, work: Any) -> None:
        self._job -= 1
        self._jobs[self._job] = work
        self.environment.start(Job(self._job, work))

    # --- jobs ------------------------------------------------------------------------------------

    def work(self, work: Any) -> Any:
        """Run a job and return its result. DamagedData and OSError are reported in
        `JobFinished.error`."""
        try:
            return self._work(work)
        except OSError as error:
            if is_disk_full(error):
                self.log.release()  # free space for the next attempt
            raise

    def _work(self, work: Any) -> Any:
        kind = type(work)
        if kind is StoreChunk:
            return self._store_chunk(work)
        if kind is FinishSnapshot:
            return self._finish_receiving()
        if kind is Maintain:
            return self.log.maintain()
        if kind is Release:
            return self.log.release()
        if kind is ReadSnapshot:
            return self.applier.read_snapshot(work)
        assert self._writer is not None
        if kind is WriteChunk:
            self._writer.write(work.data)
            return None
        snapshot = self._writer.finish()
        self.snapshots.keep_newest(self.core.config.snapshots_kept)
        return snapshot

    def _store_chunk(self, work: StoreChunk) -> int:
        key = (work.last, work.term, work.size)
        if self._receiver is None or self._receiving_key != key:
            self._receiver, self._receiving_key = self.snapshots.receiver(*key), key
        if work.offset == self._receiver.next_offset and work.data:
            self._receiver.write(work.data)
        return self._receiver.next_offset

    def _finish_receiving(self) -> SnapshotMetadata:
        receiver, self._receiver = self._receiver, None
        assert receiver is not None
        return _metadata(receiver.finish())
