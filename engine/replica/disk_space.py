"""Disk space of a member: detects a full disk, and schedules log maintenance."""

from __future__ import annotations

from collections.abc import Callable

from engine.raft.messages import DiskSpace, Propose, RaftEvent
from engine.raft.snapshot_transfer import CHUNK_BACKOFF_MAX
from engine.record import Record
from engine.sansio import SECOND, Environment, Nanos
from engine.storage.log_format import HEAD_BYTES, STATE_BYTES
from engine.storage.wal import WriteAheadLog

SPACE_CHECK_INTERVAL: Nanos = SECOND // 10
"""Interval at which a full disk is checked for free space."""
PREALLOCATE_INTERVAL: Nanos = 10 * SECOND
"""Time for which the log preallocates no segments after the disk was full."""
MAINTENANCE_STEP_INTERVAL: Nanos = SECOND // 200
"""Interval between two steps of log maintenance, which shares the disk with writes."""
LOW_SPACE_FACTOR = 4
"""While the log's free space is below this multiple of the space that it reserves for terms and
votes, the steps of log maintenance follow each other without a pause."""
KEPT_RESERVE_SHARE = 8
"""Divisor for the log space that is reserved for terms and votes: 1/8 of it stays free even when
`SpaceKeeper.open_reserve` lets entries use the rest."""
WRITES_PER_MAINTENANCE = 16
"""Number of write batches between two runs of log maintenance."""
EARLY_SNAPSHOT_SHARE = 8
"""A snapshot is taken ahead of schedule once the space that it would free reaches 1/8 of this
member's free disk space. If several members share a disk, each counts an equal part of the free
space as its own."""
EARLY_SNAPSHOT_BYTES_MIN = 1 << 20
REFUSED_CHUNK_HEARTBEATS = 2 << CHUNK_BACKOFF_MAX
"""Time, in heartbeat intervals, for which the disk counts as full after it had no space for a chunk
of the leader's snapshot. The leader resends the chunk within this time, unless the member no longer
needs that snapshot."""
ENTRY_OVERHEAD = HEAD_BYTES + 2 * STATE_BYTES
"""Bytes that an entry takes in the log in addition to its body, if it is the only entry of its
sync."""


def needs_early_snapshot(log: WriteAheadLog, entries: int, size: int, snapshot_size: int) -> bool:
    """Return whether to take a snapshot ahead of schedule because the disk is filling up.

    The snapshot would free `size` bytes and the overhead of `entries` log entries. It is needed if
    that is a large share of the free space, and if a snapshot of `snapshot_size` bytes may still
    fit.
    """
    size += entries * ENTRY_OVERHEAD
    if size < EARLY_SNAPSHOT_BYTES_MIN:
        return False
    free = log.free_disk_bytes()
    is_short = EARLY_SNAPSHOT_SHARE * log.disk_sharers * size >= free
    return is_short and free + log.free_bytes() > snapshot_size


class Maintain(Record):
    """Background job that runs one step of log maintenance, such as preallocating or removing a
    segment."""


class SpaceKeeper:
    """Keeps `reserve` bytes of the write-ahead log free, detects a full disk, and schedules log
    maintenance. To save method calls, `RaftServer` reads and updates the public fields directly in
    every iteration."""

    def __init__(
        self,
        environment: Environment,
        log: WriteAheadLog,
        reserve: int,
        start_job: Callable[[Maintain], None],
    ) -> None:
        self._environment, self._log = environment, log
        self._reserve = self._whole_reserve = reserve
        self._start_job = start_job
        self.has_space = self.check_due = True
        self.margin = 0
        """Bytes of entries that may be written before the free space is checked again. Each check
        sets it to half of the free space above the reserve."""
        # Start with maintenance: a process may end before the next regular one.
        self.writes_since_maintenance = WRITES_PER_MAINTENANCE
        self.more_maintenance = self._maintaining = self._maintenance_exhausted = False
        self._refused_bytes = 0
        """Size of the writes that were refused for lack of space."""
        self._refused_chunks = 0
        """Number of consecutive chunks of the leader's snapshot for which the disk had no space."""
        self._full_until: Nanos = 0
        """Time until which the disk counts as full because it had no space for chunks of the
        leader's snapshot, even if the log itself has free space."""
        self._step_at: Nanos = 0
        self._check_at: Nanos = 0
        self._preallocate_at: Nanos = 0

    def check(self) -> list[DiskSpace]:
        """Check the free space, and return a `DiskSpace` event if the disk has become full or has
        space again. The disk counts as full only after log maintenance has failed to free space."""
        self.check_due = False
        if self._full_until and self._environment.now() < self._full_until:
            had_space, self.has_space = self.has_space, False
            return [DiskSpace(False)] if had_space else []
        exhausted, self._maintenance_exhausted = self._maintenance_exhausted, False
        self.margin = (self._log.free_bytes() - self._reserve + 1) // 2
        has_space = self.margin > 0
        # After a full disk the log pauses preallocation, so reserve the space here.
        if (has_space and self._refused_bytes) or (not has_space and exhausted):
            has_space = self._log.reserve(self._refused_bytes or self._reserve)
            self._refused_bytes = 0 if has_space else self._refused_bytes
        if not has_space and not exhausted:
            self.writes_since_maintenance = WRITES_PER_MAINTENANCE
        elif has_space != self.has_space:
            self.has_space = has_space
            return [DiskSpace(has_space)]
        return []

    def admit(self, events: list[RaftEvent], size: int) -> list[RaftEvent]:
        """Reserve `size` bytes of log space for the entries in `events`, and return the events. If
        the disk is full, put a `DiskSpace` event before them, which informs the Raft node.

        Even if the disk counts as full, that event lets a follower accept entries for which the
        space could still be reserved. The leader sent them before it knew of the full disk, and
        their clients would otherwise not learn the outcome.
        """
        self.margin -= size
        size += STATE_BYTES
        if self.has_space:
            if self._log.reserve(size):
                return events
            self.on_writes_refused(size)
            fits = False
        elif any(type(event) is Propose for event in events):
            fits = False
        else:
            fits = self._log.reserve(size)
        # An earlier report of free space was for a smaller size.
        return [DiskSpace(False, fits), *[one for one in events if type(one) is not DiskSpace]]

    def on_writes_refused(self, size: int) -> None:
        """Count the disk as full until the log has space for writes of this size."""
        self.has_space, self._refused_bytes = False, size

    def on_chunk_stored(self) -> None:
        """Record that a chunk of the leader's snapshot was written, so that earlier refused chunks
        no longer make the disk count as full."""
        if self._refused_chunks:
            self._refused_chunks, self._full_until, self.check_due = 0, 0, True

    def on_chunk_refused(self, heartbeat: Nanos) -> None:
        """Record that the disk had no space for a chunk of the leader's snapshot. The disk counts
        as full only from the second refusal in a row, because the first one frees the log's spare
        segments, which may be enough."""
        self._refused_chunks += 1
        if self._refused_chunks > 1:
            self._full_until = self._environment.now() + REFUSED_CHUNK_HEARTBEATS * heartbeat
            self.check_due = True

    def open_reserve(self) -> None:
        """Let entries use most of the log space that is normally reserved for terms and votes,
        until `close_reserve` is called."""
        self._reserve = self._whole_reserve // KEPT_RESERVE_SHARE
        self._refused_bytes, self.check_due = 0, True

    def close_reserve(self) -> None:
        self._reserve, self.check_due = self._whole_reserve, True

    def on_snapshot_saved(self) -> None:
        """Schedule log maintenance after a snapshot was saved, since the entries that it covers can
        now be removed."""
        self._log.preallocate, self.writes_since_maintenance = True, WRITES_PER_MAINTENANCE

    def maintain_if_due(self, is_taking_snapshot: bool) -> None:
        """Start a background job for log maintenance, such as preallocating or removing a segment,
        if one is due and needed. If it is due but not needed, request a check of the free space
        instead."""
        if self._maintaining:
            return
        now, log = self._environment.now(), self._log
        if log.preallocate:
            self._preallocate_at = now + PREALLOCATE_INTERVAL
        elif now >= self._preallocate_at and not is_taking_snapshot:
            log.preallocate = True
        due_at = self._check_at
        if self.more_maintenance:
            due_at = self._step_at
        elif self.writes_since_maintenance >= WRITES_PER_MAINTENANCE:
            due_at = now
        if now < due_at:
            return
        self.writes_since_maintenance, self._check_at = 0, now + SPACE_CHECK_INTERVAL
        is_short = not self.has_space or log.free_bytes() <= self._reserve
        if is_short or self.more_maintenance or log.needs_maintenance():
            self._maintaining = True
            self._start_job(Maintain())
        else:
            self.check_due = True

    def on_maintained(self, has_more: bool) -> None:
        """Handle the end of a background step of log maintenance, and schedule the next step.
        `has_more` says whether the log has more of that work to do."""
        self.check_due, self._maintaining = True, False
        self._maintenance_exhausted = not has_more
        # Old segments stay until the marker of a snapshot is synced, which may be after the job.
        self.more_maintenance = has_more or self._log.awaits_removal()
        is_urgent = has_more and self._log.free_bytes() <= LOW_SPACE_FACTOR * self._reserve
        self._step_at = self._environment.now() + (0 if is_urgent else MAINTENANCE_STEP_INTERVAL)
