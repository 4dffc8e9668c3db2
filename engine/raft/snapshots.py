"""Snapshots of one member: log compaction, and receiving a snapshot in chunks.

The log is compacted to the oldest snapshot that is kept, usually the *previous* one: if the newest
is damaged, the previous one and the log lead to the same state. Chunks need no fsync, since a chunk
that was lost in a crash is requested again. The complete file is verified and synced before it is
acknowledged (Raft, 7).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from engine.raft.membership import encode_configuration
from engine.raft.messages import (
    AppendReply,
    FinishSnapshot,
    InstallSnapshot,
    SnapshotReply,
    SnapshotSaved,
    StoreChunk,
)
from engine.raft.snapshot_transfer import CHUNKS_IN_FLIGHT
from engine.record import Record
from engine.sansio import JobFinished, Link

if TYPE_CHECKING:
    from engine.raft.node import Raft


class SnapshotMetadata(Record):
    """Verified snapshot on disk: its last entry, and the size of its file."""

    last: int
    term: int
    config: bytes
    size: int


class SnapshotTracker:
    """Tracks a member's snapshots on disk, newest first in `retained`, and receives those that the
    leader sends (`engine.raft.snapshot_transfer`)."""

    def __init__(self, raft: Raft, retained: Sequence[SnapshotMetadata]) -> None:
        self.raft = raft
        self.retained = list(retained)
        self._job, self._is_finishing = 0, False
        self._received: tuple[Link, InstallSnapshot] | None = None
        """Snapshot chunk that is being stored, with the connection on which it arrived."""
        self._waiting: deque[tuple[Link, InstallSnapshot]] = deque(maxlen=CHUNKS_IN_FLIGHT)
        self._stored = 0
        """Number of bytes that this member has of the snapshot in `_received`."""
        if self.retained:
            if self.retained[0].term > raft.term:
                # The member crashed after it had synced the snapshot, but before it had synced the
                # snapshot's term. It has sent no message in that term, so it has not voted.
                raft.set_state(self.retained[0].term, 0)
            self._restart_after(self.retained[0])

    def find(self, index: int) -> SnapshotMetadata | None:
        """Return the snapshot that ends with this entry, if it is still retained."""
        return next((snapshot for snapshot in self.retained if snapshot.last == index), None)

    # --- local snapshots -------------------------------------------------------------------------

    def on_snapshot_saved(self, event: SnapshotSaved) -> None:
        """Record a new snapshot of the applied state, and compact the log."""
        raft, index = self.raft, event.last
        if index > raft.applied_index or (self.retained and index <= self.retained[0].last):
            return
        config = encode_configuration(raft.membership.configuration_at(index))
        newest = SnapshotMetadata(index, raft.log.term(index), config, event.size)
        kept = 1 if event.replaces_all else raft.config.snapshots_kept
        self.retained = [newest, *self.retained[: kept - 1]]
        if len(self.retained) == kept:
            self._compact(self.retained[-1])
        self.on_disk_space_changed()

    def on_disk_space_changed(self) -> None:
        """If the disk is full, free space by compacting the log up to the newest snapshot and
        dropping the older ones. Should that snapshot turn out to be damaged, other members have its
        content."""
        if self.raft.disk_full and self.retained:
            self._compact(self.retained[0])
            del self.retained[1:]  # the log no longer continues them

    def _compact(self, snapshot: SnapshotMetadata) -> None:
        raft = self.raft
        if snapshot.last > raft.log.base:
            raft.log.compact(snapshot.last)
            raft.membership.compact(snapshot.last)
            raft.write_base(snapshot.last, snapshot.term, snapshot.config)

    def _restart_after(self, snapshot: SnapshotMetadata) -> None:
        """Load the state machine from this snapshot. If the log contains the snapshot's last entry,
        keep the log; otherwise discard it."""
        raft = self.raft
        if raft.log.term(snapshot.last) != snapshot.term:
            raft.reset_log(snapshot.last, snapshot.term, snapshot.config)
        raft.restore_snapshot(snapshot.last)

    # --- snapshots from the leader ---------------------------------------------------------------

    def handle_chunk(self, link: Link, request: InstallSnapshot) -> None:
        """Handle a snapshot chunk from the leader."""
        raft = self.raft
        if self._is_stale(request):
            match = min(raft.commit_index, raft.synced_index)
            reply = self._match_reply(request, match, lost=raft.missing_until is not None)
            raft.send_when_state_is_synced(link, reply)
        elif self._job == 0:
            self._received = link, request
            *_, last, term, size, offset, data = request
            self._job = raft.start_job(StoreChunk(last, term, size, offset, data))
        elif request.data and not self._is_finishing:
            self._waiting.append((link, request))

    def download_progress(self) -> tuple[int, int] | None:
        """Return how many bytes of the leader's snapshot have arrived, and its size; None if this
        member is not receiving one."""
        if self._received is None or self._is_stale(chunk := self._received[1]):
            return None
        return min(self._stored, chunk.size), chunk.size

    def is_storing_chunk(self, job: int) -> bool:
        """Return whether the background job numbered `job` writes a received snapshot chunk to
        disk. Such a job fails only on a full disk."""
        return job == self._job and not self._is_finishing

    def has_written(self, event: JobFinished) -> bool:
        """Return whether a job for which `is_storing_chunk` is true has written any data. It has
        not if its chunk was empty or out of order."""
        assert self._received is not None
        *_, offset, data = self._received[1]
        return bool(data) and event.result == offset + len(data)

    def _is_stale(self, request: InstallSnapshot) -> bool:
        """Return whether this member has already committed all entries that the leader's snapshot
        covers."""
        return request.last <= self.raft.commit_index

    def _match_reply(self, request: InstallSnapshot, match: int, *, lost: bool) -> AppendReply:
        """Return a successful `AppendReply`, which reports to the snapshot's sender that this
        member has all entries up to `match`."""
        raft, to = self.raft, request.sender
        return AppendReply(
            raft.term, raft.node_id, to, match, 0, True, match, 0, 0, lost, raft.disk_full
        )

    def on_job_finished(self, event: JobFinished) -> None:
        """Handle a chunk that was stored, or a snapshot that was verified and synced."""
        if event.job != self._job:
            return
        self._job = 0
        assert self._received is not None
        (link, chunk), raft = self._received, self.raft
        is_finishing, self._is_finishing = self._is_finishing, False
        if event.error:
            if is_finishing:  # else the disk is full, and the leader will notice the loss
                self._request_chunk(link, chunk, 0)  # the file was deleted: start again
        elif isinstance(event.result, SnapshotMetadata):
            if not self._is_stale(chunk):
                self.retained = [event.result]
                self._restart_after(event.result)
                if raft.term == chunk.term:
                    raft.send_after_sync(link, self._match_reply(chunk, chunk.last, lost=False))
        elif event.result == chunk.size:
            self._job = raft.start_job(FinishSnapshot(chunk.last, chunk.last_term, chunk.size))
            self._is_finishing, self._stored = True, chunk.size
            self._waiting.clear()
        else:
            assert isinstance(event.result, int), event
            self._request_chunk(link, chunk, event.result)
        while self._waiting and not self._job:
            link, chunk = self._waiting.popleft()
            if chunk.term == raft.term:
                self.handle_chunk(link, chunk)

    def _request_chunk(self, link: Link, request: InstallSnapshot, offset: int) -> None:
        raft, self._stored = self.raft, offset
        if raft.term == request.term:
            raft.send_when_state_is_synced(
                link, SnapshotReply(raft.term, raft.node_id, request.sender, request.last, offset)
            )
