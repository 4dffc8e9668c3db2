"""The leader's comparison of the replicas' digests, which finds the state that the majority has.

A digest is a running checksum over the commands' outcomes, so replicas that differ after one
command differ after all later ones.

| the digests show | consequence |
|---|---|
| a majority agrees with the leader | the others are repaired (`engine.replicated.repair`) |
| a majority agrees on another state | the leader hands the leadership to one of that majority |
| no majority can agree | the class is not deterministic, and the group halts |
| a difference, but none of the above yet | calls wait, so all replicas reach the same command |

Each round, the leader requests every follower's digest. To a follower that differs it also sends
its own, and gets that follower's *trail*, the checksums of its latest commands.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from engine.kv.messages import StateDigest
from engine.replicated.messages import CommandTrail, GetClassDigest
from engine.replicated.trail import describe_difference, digest_at

if TYPE_CHECKING:
    from engine.raft.membership import Membership
    from engine.replicated.state_machine import ClassStateMachine

TRAIL_REPORTS = 5
"""Number of a follower's digests that arrive without its trail before that is requested again. A
trail can have a megabyte, and the digests wait behind it."""


class FollowerDigests:
    """What the leader knows about one follower's digest, the running checksum of its state, and
    whether it agrees with the leader's."""

    def __init__(self) -> None:
        self.latest = -1, 0
        """The follower's last report: the number of commands that it had run, and its running
        checksum after them."""
        self.agreed_at = -1
        self.awaited_reports = 0
        """Number of digests that must arrive before the trail may be requested again."""
        self.differs_at: int | None = None
        self.difference = ""
        """Description of the first command at which the follower's checksums differ from the
        leader's; "" if none is known."""


class DigestComparison:
    """Comparison of the followers' state checksums (digests) with the leader's own, during one term
    of that leader."""

    def __init__(self, leader: int, membership: Membership) -> None:
        self._leader, self._membership = leader, membership
        self._followers: dict[int, FollowerDigests] = {}
        self.has_difference = False
        """True if some follower has reported a digest that differs from the leader's."""

    def follower(self, member: int) -> FollowerDigests:
        return self._followers.setdefault(member, FollowerDigests())

    def _peers(self) -> dict[int, FollowerDigests]:
        return {member: self.follower(member) for member in self._membership.peers}

    def requests(self, machine: ClassStateMachine) -> Iterator[tuple[int, object]]:
        """Yield (member, message) for each message that the leader sends in one round of comparing
        digests."""
        is_disputed = self.is_disputed
        for member, one in self._peers().items():
            yield member, GetClassDigest(bool(one.difference) and not is_disputed)
            if one.differs_at is not None and not one.difference and not one.awaited_reports:
                one.awaited_reports = TRAIL_REPORTS
                yield member, StateDigest(self._leader, machine.revision, machine.digest)

    def on_digest(
        self, machine: ClassStateMachine, member: int, revision: int, digest: int
    ) -> None:
        """Record a follower's running checksum (`digest`) after command number `revision`, and
        whether it equals the leader's. Ignore it if the leader has no checksum for that command
        among its recent ones."""
        one, own = self.follower(member), digest_at(machine.trail, machine.revision, revision)
        one.awaited_reports = max(0, one.awaited_reports - 1)
        if own is None:
            return
        one.latest = revision, digest
        if own == digest:
            one.agreed_at, one.differs_at, one.difference = revision, None, ""
            one.awaited_reports = 0
        elif one.differs_at is None:
            one.differs_at = revision
        self.has_difference = any(one.differs_at is not None for one in self._peers().values())

    def on_trail(self, machine: ClassStateMachine, member: int, trail: CommandTrail) -> str:
        """Compare a follower's trail, the checksums of its latest commands, with the leader's.
        Return a description of the first difference, or "" if there is none or it was reported
        before."""
        theirs = dict(enumerate(trail.rows, trail.last - len(trail.rows) + 1))
        if (revision := min(trail.last, machine.revision)) in theirs:
            self.on_digest(machine, member, revision, theirs[revision][0])
        one = self.follower(member)
        if one.differs_at is None or one.difference:
            return ""
        ours = enumerate(machine.trail, machine.revision - len(machine.trail) + 1)
        one.difference = describe_difference(ours, theirs)
        return one.difference

    def is_confirmed(self, revision: int) -> bool:
        """Return whether a majority is known to have the same digest as the leader up to command
        number `revision`."""
        return self._membership.has_quorum(
            lambda member: member == self._leader or self.follower(member).agreed_at >= revision
        )

    @property
    def is_disputed(self) -> bool:
        """Return whether the replicas differ and it is not yet known which state is right. That is
        so if a follower's digest differs from the leader's, and no majority has confirmed the
        leader's state since."""
        if not self.has_difference:
            return False
        found = [one.differs_at for one in self._peers().values() if one.differs_at is not None]
        return bool(found) and not self.is_confirmed(max(found))

    def successor(self, revision: int) -> int:
        """Return a voter that should take over as leader, because it belongs to a majority whose
        digest after command number `revision` differs from the leader's. Return 0 if there is none.
        """
        peers = self._peers()
        for member, one in peers.items():
            same = {other for other in peers if peers[other].latest == one.latest}
            is_rival = one.differs_at is not None and one.latest[0] == revision
            is_voter = member in self._membership.all_voters
            if is_rival and is_voter and self._membership.has_quorum(same.__contains__):
                return member
        return 0

    def hopeless_difference(self, machine: ClassStateMachine) -> str:
        """Return a description of how the replicas' states differ, if it is certain that no
        majority of them has the same checksum after the last command, even counting those that have
        not reported it yet. Otherwise return ""."""
        peers = self._peers()
        votes = {member: one.latest for member, one in peers.items()}
        votes[self._leader] = machine.revision, machine.digest
        missing = {member for member, vote in votes.items() if vote[0] != machine.revision}
        for vote in votes.values():
            possible = missing | {member for member in votes if votes[member] == vote}
            if self._membership.has_quorum(possible.__contains__):
                return ""
        return next((one.difference for one in peers.values() if one.difference), "")
