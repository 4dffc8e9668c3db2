"""Lets clients delete keys even when the disks are full, so that a full store can be emptied.

A member whose disk is full keeps a reserve of log space for terms and votes. When a deletion is
refused for lack of space, the leader asks all members to open most of that reserve for a few
seconds, and the client repeats its request. Meanwhile only deletions are admitted. If necessary,
the leader then drops the event history, so that a small snapshot can replace the large files.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from engine.kv import commands
from engine.kv.server.admission import Admission, Frames, leader_frame
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.usage import saved_history_bytes
from engine.kv.validation import write_requests
from engine.raft.leader import Leader
from engine.raft.messages import DISKS_FULL, Propose
from engine.record import Record
from engine.replica.request_handler import Replica
from engine.sansio import SECOND, Link, Nanos
from engine.wire.codec import register_message

OPENING = "the disks are full, and their reserve is being opened for deletions"
DATA_MIN = 1 << 18
"""On a full disk, deletions may use the log space that is reserved for terms and votes only if the
store has held more than this many bytes of data. Even the smallest quota is above this size."""
OPENING_TIMEOUT: Nanos = 2 * SECOND
"""Time for which clients are told to retry a deletion on full disks, while the members make their
reserved log space available. After it, the deletion is refused, since too few members have such
space left."""
OPEN_DURATION: Nanos = 3 * SECOND
CLOSING_DURATION: Nanos = SECOND // 2
"""Time for which the leader still admits only deletions after it has stopped using the reserved log
space. By then all members have stopped too, so that other writes cannot use up that space."""


@register_message(219)
class OpenReserve(Record):
    """Request from the leader to a member with a full disk: let log entries use the reserved log
    space for a few seconds."""


class ReserveHolder(Protocol):
    """Part of the request handler that `DeletionReserve` uses."""

    replica: Replica
    admission: Admission

    def served_machines(self) -> Mapping[int, KvStateMachine]: ...
    def replicated_time(self, now: Nanos) -> Nanos: ...
    def make_proposal(
        self, body: bytes, callback: Callable[..., None], argument: Any
    ) -> Propose: ...
    def send(self, link: Link, message: object) -> None: ...
    def reply_rejected(
        self, requests: Frames, reason: str, leader: int, *, unknown: bool
    ) -> None: ...


class DeletionReserve:
    """Opens a replica's reserved log space for deletions when the disks are full. The request
    handler calls `step` periodically. While `is_open` is set, the leader filters each batch of
    writes with `admit`."""

    def __init__(self, handler: ReserveHolder) -> None:
        self._handler = handler
        self.is_open = False
        self._opened_at: Nanos = 0
        self._has_had_data = False
        """True once the store has held more than `DATA_MIN` bytes. Before that, only other files
        can have filled the disk, and deleting keys would not help."""

    def on_refused(self, requests: Frames, now: Nanos) -> Frames:
        """Handle writes that were refused because the disks are full. If there are deletions among
        them, let the group use its reserved log space, and for up to `OPENING_TIMEOUT` tell their
        clients to retry. Return the requests that the caller still has to refuse."""
        if not self._has_had_data:
            return requests
        deletions, others = _split(requests)
        if not deletions:
            return requests
        self._open_in_group(now)
        if now > self._opened_at + OPENING_TIMEOUT:
            return requests
        self._handler.reply_rejected(
            deletions, OPENING, self._handler.replica.raft.leader, unknown=False
        )
        return others

    def _open_in_group(self, now: Nanos) -> None:
        if not self.is_open:
            self.open(now)
            membership = self._handler.replica.raft.membership
            for member in membership.peers:
                self._handler.send(membership.links[member], OpenReserve())

    def open(self, now: Nanos) -> None:
        self.is_open, self._opened_at = True, now
        self._handler.replica.space.open_reserve()

    def step(self, now: Nanos) -> list[Propose]:
        """Stop using the reserved log space for deletions once `OPEN_DURATION` has passed. On the
        leader, if a snapshot would fit on the disk only without the event history, return a
        proposal that drops the history."""
        handler, replica = self._handler, self._handler.replica
        if self.is_open and now >= self._opened_at + OPEN_DURATION:
            replica.space.close_reserve()
            self.is_open = now < self._opened_at + OPEN_DURATION + CLOSING_DURATION
        if not handler.admission.disk.is_active:
            return []
        served, size = handler.served_machines(), replica.taker.state_bytes or 0
        data = size - sum(map(saved_history_bytes, served.values()))
        self._has_had_data = self._has_had_data or data > DATA_MIN
        role = replica.raft.role
        if not (self._has_had_data and isinstance(role, Leader)) or replica.has_backlog:
            return []
        is_mostly_history = size > 2 * data and replica.taker.chunks is None
        if not (is_mostly_history and data < replica.log.free_disk_bytes() < size):
            return []
        if role.lacks_disk_space():
            self._open_in_group(now)
            return []
        frames = [
            (0, leader_frame(shard, commands.compact(machine.revision)))
            for shard, machine in sorted(served.items())
            if len(machine.history)
        ]
        body = commands.pack_entry(replica.group, handler.replicated_time(now), frames)
        return [handler.make_proposal(body, lambda *_: None, None)]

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
        if requests and all(_is_deletion(request[2:]) for request in requests):
            deletions.append((link, frame))
        else:
            others.append((link, frame))
    return deletions, others


def _is_deletion(command: commands.Command) -> bool:
    if command[0] == commands.EFFECTS:
        writes = command[3]
        return bool(writes) and all(write[2] is None for write in writes)
    deleting = commands.DELETE, commands.DELETE_RANGE
    return all(operation[0] in deleting for operation in commands.operations_in(command))
