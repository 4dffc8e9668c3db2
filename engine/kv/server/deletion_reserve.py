"""Deletions on full disks: a store that has filled its disks can be emptied.

A member whose disk is full keeps a reserve in its log for terms and votes. When a deletion is
refused for lack of space, the leader asks all members to open most of that reserve for a few
seconds, and the client repeats its request. Meanwhile only deletions are admitted, and the event
history is dropped. The next snapshot is then small, and replaces the files that filled the disk.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from typing import Protocol

from engine.kv import commands
from engine.kv.server.admission import DISK_QUOTA_MIN, Admission, Frames
from engine.kv.validation import write_requests
from engine.raft.messages import DISKS_FULL
from engine.record import Record
from engine.replica.request_handler import Replica
from engine.sansio import SECOND, Link, Nanos
from engine.wire.codec import register_message

OPENING = "the disks are full, and their reserve is being opened for deletions"
OPENING_TIMEOUT: Nanos = 2 * SECOND
"""Time after which a deletion is refused because too few members have a reserve left."""
OPEN_DURATION: Nanos = 3 * SECOND
CLOSING_DURATION: Nanos = SECOND // 2
"""Further time without other writes, in which all members close their reserve."""


@register_message(219)
class OpenReserve(Record):
    """Request to accept entries into the reserve of the log."""


class ReserveHolder(Protocol):
    """Part of the request handler that `DeletionReserve` uses."""

    replica: Replica
    admission: Admission

    def send(self, link: Link, message: object) -> None: ...
    def reply_rejected(
        self, requests: Frames, reason: str, leader: int, *, unknown: bool
    ) -> None: ...


class DeletionReserve:
    """Reserve of a replica. While it `is_open`, the replica calls `check` from time to time, and
    passes each batch through `admit`."""

    def __init__(self, handler: ReserveHolder) -> None:
        self._handler = handler
        self.is_open = False
        self._opened_at: Nanos = 0

    def on_refused(self, requests: Frames, now: Nanos) -> Frames:
        """Let the clients repeat the deletions among writes that found no space, if the reserve may
        take them. Return the other writes."""
        handler, raft = self._handler, self._handler.replica.raft
        deletions, others = _split(requests)
        if not deletions or not handler.admission.disk.is_active:
            return requests
        # With less data, other files have filled the disk, and no deletion would free it.
        if not self.is_open and handler.admission.budget().usage.size > DISK_QUOTA_MIN:
            self.open(now)
            for member in raft.membership.peers:
                handler.send(raft.membership.links[member], OpenReserve())
        if not self.is_open or now > self._opened_at + OPENING_TIMEOUT:
            return requests
        handler.reply_rejected(deletions, OPENING, raft.leader, unknown=False)
        return others

    def open(self, now: Nanos) -> None:
        self.is_open, self._opened_at = True, now
        self._handler.replica.space.open_reserve()

    def check(self, now: Nanos) -> None:
        """Close the reserve when its time is over."""
        if now >= self._opened_at + OPEN_DURATION:
            self._handler.replica.space.close_reserve()
            self.is_open = now < self._opened_at + OPEN_DURATION + CLOSING_DURATION

    def admit(self, batch: Frames) -> Frames:
        """Return the deletions of a batch, and refuse the other writes."""
        deletions, others = _split(batch)
        if others:
            leader = self._handler.replica.raft.leader
            self._handler.reply_rejected(others, DISKS_FULL, leader, unknown=False)
        return deletions


def _split(frames: Frames) -> tuple[Frames, Frames]:
    """Return the frames that only delete keys, and the others."""
    deletions: Frames = []
    others: Frames = []
    for link, frame in frames:
        requests = write_requests(frame)
        only_deletes = requests and all(_is_deletion(request[2:]) for request in requests)
        (deletions if only_deletes else others).append((link, frame))
    return deletions, others


def _is_deletion(command: commands.Command) -> bool:
    if command[0] == commands.EFFECTS:
        writes = command[3]
        return bool(writes) and all(write[2] is None for write in writes)
    deleting = commands.DELETE, commands.DELETE_RANGE
    return all(operation[0] in deleting for operation in commands.operations_in(command))
