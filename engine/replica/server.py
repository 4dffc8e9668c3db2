"""Raft server: attaches payloads, applies entries, and runs the background jobs of a member.

The Raft node only refers to entries and snapshot chunks; their bytes are read from the log and the
snapshot file when a message is sent. Long operations run as a `Job`, in `work`, on a background
thread: never on the event loop, and never on the thread that syncs the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from engine.errors import DamagedData
from engine.kernels.wal_records import record_size
from engine.raft.messages import (
    AppendEntries,
    FinishSnapshot,
    Propose,
    RaftEvent,
    SnapshotSaved,
    StoreChunk,
    WithChunk,
    WithEntries,
)
from engine.raft.node import Raft
from engine.raft.snapshots import SnapshotMetadata
from engine.replica.apply_loop import Applier, ReadSnapshot, find_snapshot
from engine.replica.config import ServerLimits
from engine.replica.disk_space import WRITES_PER_MAINTENANCE, Maintain, SpaceKeeper
from engine.replica.snapshots import (
    CheckSnapshot,
    CloseSnapshot,
    Release,
    SnapshotDownload,
    SnapshotTaker,
    WriteChunk,
    metadata_of,
)
from engine.replica.state_machine import StateMachine
from engine.sansio import (
    Environment,
    Job,
    JobFinished,
    Nanos,
    ReadState,
    Ready,
    Received,
    Send,
    earliest,
)
from engine.sansio_server import Server
from engine.storage.entries import Entry, LogEnd, RecoveredLog, SnapshotMarker
from engine.storage.files import is_disk_full
from engine.storage.log_format import record_bytes
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WriteAheadLog

Work = Maintain | ReadSnapshot | Release | WriteChunk | CloseSnapshot | CheckSnapshot
"""Background jobs that `RaftServer` starts itself. Their job numbers are negative, which
distinguishes them from the jobs that the Raft node requests."""


def _entry_bytes(entries: tuple[Entry, ...]) -> int:
    """Return the bytes of log space to reserve for `entries`.

    Returns 0 if none of them has a body, because such entries fit even on a full disk.
    """
    for entry in entries:
        if entry.body:
            return record_size(entries)
    return 0


def recover(
    group: int,
    log: WriteAheadLog,
    snapshots: SnapshotStore,
    decode: Callable[[Iterator[bytes]], object] = lambda chunks: None,
) -> tuple[RecoveredLog, list[SnapshotMetadata], object]:
    """Recover a member's log and its newest intact snapshot at startup.

    Return the log, a list with that snapshot (empty if there is none), and the state that `decode`
    has built from the snapshot's chunks. Older snapshots are not read.

    If no intact snapshot covers the entries before the start of the log, the log is unusable. It is
    discarded, but its end is remembered: the member must receive all entries up to there before it
    votes.
    """
    empty = SnapshotMarker(group, 0, 0, b"")
    recovered = log.recovered.get(group) or RecoveredLog(0, 0, empty, [], [], [], None)
    base = recovered.base.last
    for found in snapshots.find():
        if found.last >= base:
            try:
                return recovered, [metadata_of(found)], snapshots.load(found, decode)
            except DamagedData:
                if snapshots.verify(found):  # the file is intact, and `decode` has refused it
                    raise
    if not base:
        return recovered, [], None
    last_term = recovered.terms[-1] if recovered.terms else recovered.base.term
    end = LogEnd(last_term, base + len(recovered.terms))
    missing_until = max(end, recovered.missing_until or end)
    log.reset_group(group, missing_until)
    return RecoveredLog(recovered.term, recovered.vote, empty, [], [], [], missing_until), [], None


class RaftServer(Server):
    """Runs the Raft node of one group member, and connects it to the write-ahead log, the snapshot
    files and the state machine."""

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
        self.raft = raft
        self.group = raft.config.group
        self.log, self.snapshots, self.state, self.limits = log, snapshots, state, limits
        self.applier = Applier(self.group, log, snapshots, state)
        self.space = SpaceKeeper(environment, log, limits.reserve, self._start_job)
        self.taker = SnapshotTaker(raft, environment, self.applier, limits, self._start_job)
        self._download = SnapshotDownload(snapshots)
        self._pending_reads: tuple[ReadState, ...] = ()
        self._jobs: dict[int, Work] = {}
        self._job = 0

    @property
    def applied_index(self) -> int:
        """Index of the last entry that the state machine has applied."""
        return self.applier.applied_index

    @property
    def has_backlog(self) -> bool:
        """Return whether committed entries remain to be applied."""
        return self.applier.has_backlog

    def iterate(self, events: list[RaftEvent]) -> Nanos | None:  # type: ignore[override]
        """Run one iteration of the event loop, and return the time of the next one. While committed
        entries remain to be applied, that time is now."""
        wake_at = Server.iterate(self, events)  # type: ignore[arg-type]  # `Raft` has more events
        if self.applier.has_backlog and not self.applier.awaits_snapshot:
            return self.environment.now()
        chunk_due_at = self.taker.chunk_due_at
        return wake_at if chunk_due_at is None else earliest(wake_at, chunk_due_at)

    # --- input -----------------------------------------------------------------------------------

    def filter_events(self, events: list[RaftEvent]) -> list[RaftEvent]:  # type: ignore[override]
        passed: list[RaftEvent] = []
        need = 0  # the maximal number of bytes that the events add to the log
        for event in events:
            if type(event) is Received:
                if type(event.message) is AppendEntries and (entries := event.message.entries):
                    size = _entry_bytes(entries)
                    if size and self.taker.is_outrun:
                        passed += self._without_entries(event, event.message)
                        continue
                    need += size
            elif type(event) is Propose:
                for _, body in event.commands:
                    need += record_bytes(len(body))
            elif type(event) is JobFinished and event.job < 0:
                passed += self._on_job_finished(event)
                continue
            elif type(event) is JobFinished and self.raft.snapshots.is_storing_chunk(event.job):
                if event.error:
                    self.space.on_chunk_refused(self.raft.heartbeat)
                elif self.raft.snapshots.has_written(event):
                    self.space.on_chunk_stored()
            passed.append(event)
        space = self.space
        if space.check_due:  # check first, so that a full disk already refuses these entries
            passed = [*space.check(), *passed]
        return space.admit(passed, need) if need else passed

    def _without_entries(self, event: Received, request: AppendEntries) -> list[Received]:
        """Handle an `AppendEntries` whose entries cannot be stored yet, and return the events to
        pass to the Raft node in its place. The leader will resend the entries.

        Normally the result is the same request without entries, which acts as a heartbeat. It is []
        if the request starts beyond the end of the log: the node would reject it, and the leader
        would then resend the entries at once.
        """
        if request.previous > self.raft.log.last:
            return []
        return [event._replace(message=request._replace(entries=()))]

    def _on_job_finished(self, event: JobFinished) -> list[SnapshotSaved]:
        """Handle the result of a background job. If the job has completed one of this member's own
        snapshots, return the event that reports it to the Raft node; otherwise []."""
        work, self.taker.check_at = self._jobs.pop(event.job), 0
        if type(work) is Maintain:
            self.space.on_maintained(bool(event.result))
        elif type(work) is ReadSnapshot:
            if event.error:
                raise DamagedData(f"snapshot {work.last}", 0, event.error)
            self._restore(work, event.result)
        elif type(work) is CheckSnapshot:
            self.taker.on_checked(work, is_intact=bool(event.result))
        elif (saved := self.taker.on_job_finished(work, event)) is not None:
            self.space.on_snapshot_saved()
            # About as much of the log is obsolete now as will be written until the next snapshot.
            self.log.recycle_up_to(min(saved.size, self.limits.snapshot_bytes_max))
            return [saved]
        return []

    # --- sending ---------------------------------------------------------------------------------

    def attach_payloads(self, sends: Iterable[Send]) -> Iterable[Send]:
        self.log.write_watermark()  # must precede messages that depend on the last sync
        if not sends:
            return sends
        attached = []
        for send in self.filter_sends(sends):
            link, message = send.link, send.message
            if type(message) is WithEntries:
                request, last = message
                entries = self.log_entries(request.previous + 1, last)
                send = Send(link, AppendEntries(*request[:-1], entries))
            elif type(message) is WithChunk:
                chunk, size = message
                data = self.read_snapshot_chunk(chunk.last, chunk.offset, size) if size else b""
                send = Send(link, chunk._replace(data=data))
            attached.append(send)
        return attached

    def filter_sends(self, sends: Iterable[Send]) -> Iterable[Send]:
        """Return those of the outgoing messages that may be sent. A subclass can withhold some."""
        return sends

    def log_entries(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return a range of log entries; empty if `last` is before `first`."""
        return self.log.entries(self.group, first, last, 1 << 62)

    def read_snapshot_chunk(self, last: int, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset` from the snapshot that ends with entry `last`. Return b""
        if the snapshot is missing or damaged; the receiving member then tries again."""
        snapshot = find_snapshot(self.snapshots, last)
        data = self.snapshots.read(snapshot, offset, size) if snapshot else b""
        if snapshot is None or offset + size >= snapshot.size or not data:
            self.taker.check_sent(last)
        return data

    # --- committed entries -----------------------------------------------------------------------

    def apply_ready(self, ready: Ready) -> None:
        applier, space, taker, now = self.applier, self.space, self.taker, self.raft.now
        if ready.applies and (work := applier.add(ready.applies)) is not None:
            self._start_job(work)
        if applier.has_backlog and not applier.awaits_snapshot:
            applier.apply(self.limits.apply_bytes)
            taker.idle_since = now
            if taker.has_applied_enough():
                taker.check_at = now
        for answer in ready.results:
            self.state.on_proposal_result(answer)  # type: ignore[arg-type]
        if ready.reads or self._pending_reads:
            self._serve_reads(ready.reads)
        if ready.writes:
            space.writes_since_maintenance += 1
            if space.margin <= 0:
                space.check_due = True
        if (
            space.more_maintenance
            or space.writes_since_maintenance >= WRITES_PER_MAINTENANCE
            or not space.has_space
        ):
            space.maintain_if_due(is_taking_snapshot=taker.chunks is not None)
        if now >= taker.check_at or taker.chunk_due_at is not None:
            taker.take_if_due(now)

    def restore_newest_snapshot(self, state: object = None) -> None:
        """Load the newest snapshot, if there is one, into the state machine. Call this at startup,
        before the first iteration of the event loop.

        If the caller has already read that snapshot with the state machine's `read_snapshot`, it
        passes the result as `state`.
        """
        apply_range = self.raft.initial_restore()
        if apply_range is not None and (work := self.applier.add((apply_range,))) is not None:
            self._restore(work, self.applier.read_snapshot(work) if state is None else state)

    def _restore(self, work: ReadSnapshot, state: object) -> None:
        if self.applier.restore(work, state):
            self.taker.on_state_replaced()

    def _serve_reads(self, confirmed: tuple[ReadState, ...]) -> None:
        reads, self._pending_reads = self._pending_reads + confirmed, ()
        for read in reads:
            if read.last <= self.applier.applied_index:
                self.state.on_read_ready(read)
            else:
                self._pending_reads += (read,)

    # --- jobs ------------------------------------------------------------------------------------

    def _start_job(self, work: Work) -> None:
        self._job -= 1
        self._jobs[self._job] = work
        self.environment.start(Job(self._job, work))

    def work(self, work: Work | StoreChunk | FinishSnapshot) -> object:
        """Run a background job, such as writing a snapshot chunk, and return its result. If it
        raises DamagedData or OSError, the event loop gets that error in `JobFinished.error`."""
        try:
            return self._work(work)
        except OSError as error:
            if is_disk_full(error):
                self._release()  # for the next attempt
            raise

    def _release(self) -> None:
        """Free disk space: delete the log's spare segments, and older snapshots that are useless
        because the entries after them are gone."""
        self.log.release()
        self._remove_unusable_snapshots()

    def _remove_unusable_snapshots(self) -> None:
        retained = self.raft.snapshots.retained
        if retained and retained[0].last == self.raft.log.base:
            self.snapshots.keep_newest(1)

    def _work(self, work: Work | StoreChunk | FinishSnapshot) -> object:
        match work:
            case StoreChunk():
                return self._download.store(work)
            case FinishSnapshot():
                return self._download.finish()
            case Maintain():
                if self.raft.disk_full:
                    self._remove_unusable_snapshots()
                return self.log.maintain()
            case Release():
                self._release()
                return None
            case ReadSnapshot():
                return self.applier.read_snapshot(work)
            case CheckSnapshot():
                snapshot = find_snapshot(self.snapshots, work.last)
                return snapshot is not None and self.snapshots.verify(snapshot)
        snapshot = self.taker.work(work)
        if snapshot is not None:
            self._download.drop_up_to(snapshot.last)
        return snapshot
