"""Check that a replica without data has never run before; logic without I/O.

The folder of a host contains the replica's member ID. If it is copied to the host again after a
disk was lost, the member has forgotten its votes and the entries that it acknowledged, so it must
not take part in the group. Only the other replicas can know that, so a replica without data waits
for their replies.

A founder is NEW until every other founder has replied that it is not RUNNING. Then it is CHECKED,
durably, and runs as soon as every other founder is CHECKED or any is RUNNING. So no founder runs
before all are CHECKED, and a NEW one that finds a running replica has lost its data.

An added replica runs when the leader has replied that it has no entries and no vote yet, and a
majority of the voters has confirmed the leader's term.
"""

# No `annotations` import: the codec reads the annotations as types.
from collections.abc import Collection
from typing import TYPE_CHECKING

from engine.raft.leader import Leader
from engine.raft.membership import JOINING
from engine.record import Record
from engine.wire.codec import register_message

if TYPE_CHECKING:
    from engine.raft.node import Raft

NEW, CHECKED, RUNNING = "new", "checked", "running"


@register_message(216)
class GetStartState(Record):
    """Request from a replica that has not run yet, which asks another replica whether it has
    started. The reply is `StartState`."""

    sender: int


@register_message(217)
class StartState(Record):
    """Reply to `GetStartState`: how far `sender` is in its first start (NEW, CHECKED or RUNNING).

    `origin` is a checksum of the founders and the data with which the sender will start; 0 if it
    runs already. `has_joined` is set if the requesting replica already has a vote or log entries.
    `voters` is empty unless the sender is the leader and is waiting for that replica to join.
    """

    sender: int
    stage: str
    origin: int = 0
    term: int = 0
    has_joined: bool = False
    voters: tuple[int, ...] = ()


def running_state(raft: Raft, request: GetStartState) -> StartState:
    """Return the `StartState` with which a replica that is already running answers `request`."""
    current, role = raft.membership.current, raft.role
    member = current.member(request.sender)
    has_joined = member is not None and member.role != JOINING
    voters: tuple[int, ...] = ()
    if member is not None and type(role) is Leader and not current.joint:
        has_joined, voters = has_joined or role.progress[member.id].match > 0, current.voters
    return StartState(raft.node_id, RUNNING, 0, raft.term, has_joined, voters)


class FirstStart:
    """Decides whether a replica without data may start, or has run before and lost its data. It
    goes by the replies of the other replicas, whose member IDs are `others`."""

    def __init__(self, others: Collection[int], stage: str, *, is_founder: bool) -> None:
        self.stage = stage
        self.has_lost_data = False
        """True if this replica has run before although it has no data, so that it must not
        start."""
        self._others, self._is_founder = others, is_founder
        self._replies: dict[int, StartState] = {}

    def on_reply(self, reply: StartState) -> None:
        if reply.sender not in self._others:
            return
        self._replies[reply.sender] = reply
        if self.stage == NEW and (reply.stage == RUNNING if self._is_founder else reply.has_joined):
            self.has_lost_data = True

    def awaited(self) -> list[int]:
        """Return the members that have not replied yet."""
        return [member for member in self._others if member not in self._replies]

    def next_stage(self) -> str:
        """Return the stage that the other replicas' replies so far allow: NEW (keep waiting),
        CHECKED (no other founder was running, so this one has lost no data) or RUNNING (may start).
        The caller records it on disk, and then sets `stage`."""
        if self.has_lost_data:
            return self.stage
        replies = self._replies.values()
        if not self._is_founder:
            return RUNNING if any(map(self._is_confirmed, replies)) else NEW
        stages = {reply.stage for reply in replies}
        if self.stage == NEW:
            return NEW if self.awaited() else CHECKED
        return RUNNING if RUNNING in stages or not (self.awaited() or NEW in stages) else CHECKED

    def _is_confirmed(self, leader: StartState) -> bool:
        replies = [self._replies.get(voter) for voter in leader.voters]
        terms = [reply.term for reply in replies if reply is not None]
        return 2 * terms.count(leader.term) > len(leader.voters)
