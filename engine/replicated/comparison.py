"""The leader's comparison of the replicas' digests, which finds the state of the majority.

| the digests show | consequence |
|---|---|
| a majority agrees with the leader | the others are repaired (`engine.replicated.repair`) |
| a majority agrees against it | it hands the leadership to one of them |
| no majority can agree | the class is not deterministic, and the group halts |
| a difference, but none of the above yet | calls wait, so all replicas reach the same command |

A digest is a running checksum, so replicas that differ after one command differ after all later
ones. A follower of release 0.3 answers only a digest that differs from its own, with its trail.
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

ROUNDS_PER_PROBE = 64
"""Longest interval at which a follower that has not answered gets a message of this release."""


class FollowerDigests:
    """The leader's record of one follower's state."""

    def __init__(self) -> None:
        self.is_upgraded = False
        """Set if its release is later than 0.3."""
        self.rounds = 0
        self.latest = -1, 0
        """Revision and digest of its last report."""
        self.agreed_at = -1
        self.differs_at: int | None = None
        self.difference = ""
        """First difference between the trails of follower and leader."""


class DigestComparison:
    """Comparison of one leader in one term."""

    def __init__(self, leader: int, membership: Membership) -> None:
        self._leader, self._membership = leader, membership
        self._followers: dict[int, FollowerDigests] = {}
        self.has_difference = False
        """False if no follower is known to differ."""

    def follower(self, member: int) -> FollowerDigests:
        return self._followers.setdefault(member, FollowerDigests())

    def _peers(self) -> dict[int, FollowerDigests]:
        return {member: self.follower(member) for member in self._membership.peers}

    def on_connect(self, member: int) -> None:
        """Ask for the release of a follower again: it may have been restarted."""
        self.follower(member).is_upgraded, self.follower(member).rounds = False, 0

    @property
    def are_all_upgraded(self) -> bool:
        return all(one.is_upgraded for one in self._peers().values())

    def requests(self, machine: ClassStateMachine) -> Iterator[tuple[int, object]]:
        """Yield the messages of one round, with their receivers."""
        is_disputed = self.is_disputed
        for member, one in self._peers().items():
            rounds = one.rounds = one.rounds + 1
            if one.is_upgraded or not rounds & (rounds - 1) or not rounds % ROUNDS_PER_PROBE:
                yield member, GetClassDigest(bool(one.difference) and not is_disputed)
            digest = StateDigest(self._leader, machine.revision, machine.digest)
            if is_disputed and not one.is_upgraded and one.latest[0] != machine.revision:
                yield member, digest._replace(digest=1 << 32)  # differs from any
            elif not one.difference and (one.differs_at is not None or not one.is_upgraded):
                yield member, digest

    def on_digest(
        self, machine: ClassStateMachine, member: int, revision: int, digest: int
    ) -> None:
        """Record the digest of a follower after a command."""
        one, own = self.follower(member), digest_at(machine.trail, machine.revision, revision)
        if own is None:
            return
        one.latest = revision, digest
        if own == digest:
            one.agreed_at, one.differs_at, one.difference = revision, None, ""
        elif one.differs_at is None:
            one.differs_at = revision
        self.has_difference = any(one.differs_at is not None for one in self._peers().values())

    def on_trail(self, machine: ClassStateMachine, member: int, trail: CommandTrail) -> str:
        """Record the trail of a follower. Return where it differs, if that is new."""
        theirs = dict(enumerate(trail.rows, trail.last - len(trail.rows) + 1))
        if (revision := min(trail.last, machine.revision)) in theirs:
            self.on_digest(machine, member, revision, theirs[revision][0])
        one = self.follower(member)
        if one.differs_at is None or one.difference:
            return ""
        ours = enumerate(machine.trail, machine.revision - len(machine.trail) + 1)
        one.difference = describe_difference(ours, theirs)
        return one.difference

    def _is_confirmed(self, revision: int) -> bool:
        """Return whether a majority agrees with the leader up to a command."""
        return self._membership.has_quorum(
            lambda member: member == self._leader or self.follower(member).agreed_at >= revision
        )

    @property
    def is_disputed(self) -> bool:
        """Return whether a follower differs, and no majority has confirmed the leader since."""
        if not self.has_difference:
            return False
        found = [one.differs_at for one in self._peers().values() if one.differs_at is not None]
        return bool(found) and not self._is_confirmed(max(found))

    def may_resume(self, revision: int) -> bool:
        """Return whether a halt after a command can end; a replica of 0.3 would stay halted."""
        return self.are_all_upgraded and self._is_confirmed(revision)

    def successor(self, revision: int) -> int:
        """Return a voter of a majority that agrees against the leader after a command, or 0."""
        peers = self._peers()
        for member, one in sorted(peers.items(), key=lambda item: not item[1].is_upgraded):
            same = {other for other in peers if peers[other].latest == one.latest}
            is_rival = one.differs_at is not None and one.latest[0] == revision
            is_voter = member in self._membership.all_voters
            if is_rival and is_voter and self._membership.has_quorum(same.__contains__):
                return member
        return 0

    def hopeless_difference(self, machine: ClassStateMachine) -> str:
        """Return where replicas differ, if no majority can agree on the last command."""
        peers = self._peers()
        votes = {member: one.latest for member, one in peers.items()}
        votes[self._leader] = machine.revision, machine.digest
        missing = {member for member, vote in votes.items() if vote[0] != machine.revision}
        for vote in votes.values():
            possible = missing | {member for member in votes if votes[member] == vote}
            if self._membership.has_quorum(possible.__contains__):
                return ""
        return next((one.difference for one in peers.values() if one.difference), "")
