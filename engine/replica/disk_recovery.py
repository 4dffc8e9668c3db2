"""Recovery from lost disks: a member that lost its data is replaced by a new one at its address.

A member without its disk does not know how it has voted, so it must not vote again. It starts with
a new ID and announces it to the other replicas. The leader then replaces the old member by the new
one, which gets all data from the others before it votes. If a majority has lost its disks, no
leader can do that, and the group stays unavailable, since committed entries may be lost.

A lost disk may turn up again after its member was replaced. A member that starts from that disk
does not know of the replacement. So every member without a leader announces itself, and the leader
gives it its address back in the same way.
"""

# No `annotations` import: the codec reads the annotations as types.
from collections.abc import Sequence
from typing import TYPE_CHECKING

from engine.raft.leader import Leader
from engine.raft.membership import JOINING, VOTER
from engine.record import Record
from engine.sansio import SECOND, Link, Nanos, peer
from engine.wire.codec import register_message

if TYPE_CHECKING:
    from engine.raft.node import Raft

ANNOUNCE_INTERVAL: Nanos = SECOND // 5
FORGET_AFTER: Nanos = 5 * SECOND
"""Time after which a member's announcement is ignored, unless the member repeats it."""
MAJORITY_LOST = (
    "a majority of the replicas has lost its disks, so the store cannot continue: restore a backup"
)


@register_message(158)
class AnnounceMember(Record):
    """Announcement that `member` runs at `address`. `is_new` is set if the member is missing from
    the configuration in its own log, which means that it has lost its disk."""

    member: int
    address: str
    is_new: bool = True


class DiskRecovery:
    """Replaces members that have lost their disks. A member that may not belong to the group
    announces itself, and the leader puts it in the place of the old member at the same address.

    `address` is this replica's peer address; if it is "", the replica never announces itself.
    `others` are the peer addresses of the other replicas.
    """

    def __init__(self, address: str = "", others: Sequence[str] = ()) -> None:
        self._address, self._others = address, tuple(others)
        self._announced: dict[str, tuple[AnnounceMember, Nanos]] = {}
        """Last announcement by address, and when it arrived."""
        self._announce_at: Nanos = 0
        self._change_at: Nanos = 0
        self.is_needed = bool(address)
        """False if this replica has no peer address to announce, and no other member has announced
        itself yet. The caller can then skip the recovery."""

    def on_announced(self, message: AnnounceMember, now: Nanos) -> None:
        self._announced[message.address] = message, now
        self.is_needed = True

    def announcements(self, raft: Raft, now: Nanos) -> list[tuple[Link, AnnounceMember]]:
        """Return the `AnnounceMember` messages that this member must send to the others now, each
        with its connection."""
        if not self._must_announce(raft) or now < self._announce_at:
            return []
        self._announce_at = now + ANNOUNCE_INTERVAL
        message = AnnounceMember(raft.node_id, self._address, self._is_new(raft))
        return [(peer(address), message) for address in self._others]

    def next_wakeup(self, raft: Raft) -> Nanos | None:
        """Return when this member next has to announce its ID and address to the others; None if it
        need not."""
        return self._announce_at if self._must_announce(raft) else None

    def _must_announce(self, raft: Raft) -> bool:
        return bool(self._address) and (not raft.leader or self._is_new(raft))

    def _is_new(self, raft: Raft) -> bool:
        """Return whether this member has lost its disk and is not part of the group yet."""
        return bool(self._address) and raft.membership.current.member(raft.node_id) is None

    def replacement(self, raft: Raft, now: Nanos) -> tuple[tuple[int, str, bool], ...] | None:
        """Return a member list in which a member that lost its disk is replaced by the one
        announced at its address. Return None if no replacement is due, or if this member is not the
        leader."""
        if not self._announced:
            return None
        leader, current = raft.role, raft.membership.current
        if type(leader) is not Leader or now < self._change_at:
            return None
        for address, ((member, _, _), announced_at) in list(self._announced.items()):
            lost = [one for one in current.members if one.address == address and one.id != member]
            if now - announced_at > FORGET_AFTER or current.member(member) is not None:
                del self._announced[address]
            elif lost and not any(leader.is_alive(one.id) for one in lost):
                self._change_at = now + ANNOUNCE_INTERVAL
                kept = [one for one in current.members if one not in lost]
                members = [(one.id, one.address, one.role in (VOTER, JOINING)) for one in kept]
                return (*members, (member, address, True))
        return None

    def majority_is_lost(self, raft: Raft, now: Nanos) -> bool:
        """Return whether so many replicas have lost their disks that no leader can be elected."""
        recent = [message for message, at in self._announced.values() if now - at <= FORGET_AFTER]
        if self._is_new(raft):
            new = {self._address, *[message.address for message in recent if message.is_new]}
            return 2 * len(new) > len(self._others) + 1
        if not recent:
            return False
        running = {message.address: message.member for message in recent}
        voters = [one for one in raft.membership.current.members if one.role == VOTER]
        lost = [one for one in voters if running.get(one.address, one.id) != one.id]
        return 2 * len(lost) >= len(voters) > 1
