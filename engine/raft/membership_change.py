"""Membership changes: the leader's side, one step at a time.

A configuration is in force as soon as it is in the log. If a majority of its voters did not
respond, it could neither be committed nor changed again, and the group would be lost. So before
voters are removed, the leader checks the remaining ones: a majority must reply to a message that
was sent after the request. (etcd calls this a strict reconfiguration check.)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft import membership
from engine.raft.membership import Configuration
from engine.raft.messages import NO_QUORUM, Appended, ChangeMembers
from engine.sansio import NEVER, Nanos

if TYPE_CHECKING:
    from engine.raft.leader import Leader

CHANGE_IN_PROGRESS = "another membership change is in progress"


class MembershipChange:
    """Membership change that was requested from the leader."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._context = self._round = 0
        self.requested: Configuration | None = None
        """Requested configuration while the leader waits for enough of its voters to respond;
        otherwise None."""
        self.deadline: Nanos = NEVER
        """Time at which voters without a response count as dead."""

    def start(self, request: ChangeMembers) -> None:
        """Start changing the group's members to those in `request`, or refuse the request with a
        reason."""
        raft = self._leader.raft
        reason = self._refusal_reason()
        current = raft.membership.current
        requested = membership.requested_configuration(current, request.members)
        learners = {m.id for m in current.members if m.role == membership.LEARNER}
        if not reason and self.requested is not None:
            reason = CHANGE_IN_PROGRESS
        if not reason and not requested.voters:
            reason = "a group needs a voter"
        if not reason and not all(map(self._has_caught_up, learners & {*requested.voters})):
            reason = "a learner has not caught up, and cannot become a voter yet"
        if reason:
            raft.refuse(request.context, reason)
            return
        self._context, self.requested, self._round = request.context, requested, 0
        if set(raft.membership.voters) - set(requested.voters):
            self._round = self._leader.reads.force_round()
            self.deadline = raft.now + raft.extended_timeout(raft.config.timeouts.election_max)
        self.advance()

    def _refusal_reason(self) -> str:
        """Return the reason why no configuration can be appended; "" if one can."""
        return self._leader.refusal_reason() or self._pending_change_reason()

    def _pending_change_reason(self) -> str:
        """Return the reason why a membership change cannot start yet; "" if it can.

        Only one change may be in progress at a time. A new leader must also commit an entry of its
        own term first, since until then it does not know which configuration is committed (Ongaro,
        2015).
        """
        raft = self._leader.raft
        if raft.commit_index < self._leader.term_start_index:
            return "the leader has not committed an entry of its term yet"
        if raft.membership.index > raft.commit_index or raft.membership.current.joint:
            return CHANGE_IN_PROGRESS
        return ""

    # --- check of the remaining voters -----------------------------------------------------------

    def advance(self) -> None:
        """Append the requested configuration once enough voters have responded, or refuse it after
        the deadline. Called in every iteration of the event loop until then."""
        requested, leader = self.requested, self._leader
        if requested is None:
            return
        silent = [number for number in requested.voters if not self._has_responded(number)]
        if 2 * len(silent) < len(requested.voters):
            self._finish(self._refusal_reason())
        elif leader.raft.now >= self.deadline:
            responding = len(requested.voters) - len(silent)
            self._finish(
                f"only {responding} of the {len(requested.voters)} remaining voters respond, "
                f"{NO_QUORUM}; first remove member {silent[0]}, which does not respond, or "
                "restart it"
            )

    def _has_responded(self, member: int) -> bool:
        progress = self._leader.progress.get(member)
        return progress is None or progress.read_round_acked >= self._round

    def _finish(self, reason: str) -> None:
        requested, context, raft = self.requested, self._context, self._leader.raft
        self.requested, self.deadline = None, NEVER
        assert requested is not None
        if reason:
            raft.refuse(context, reason)
        else:
            index = self._leader.append_configuration(requested)
            raft.add_result(Appended(context, index, raft.term))

    def cancel(self) -> None:
        """Refuse a pending change, because this member has lost leadership."""
        if self.requested is not None:
            self._finish("this member is no longer the leader")

    # --- automatic steps -------------------------------------------------------------------------

    def continue_transition(self) -> None:
        """Take the next step of a membership change, if the current configuration is committed. The
        leader leaves a joint configuration, steps down if it is no longer a voter, or promotes a
        joining learner that has caught up."""
        leader, raft = self._leader, self._leader.raft
        if raft.membership.index > raft.commit_index or raft.commit_index < leader.term_start_index:
            return
        current = raft.membership.current
        if current.joint:
            leader.append_configuration(membership.leave_joint(current))
        elif not raft.membership.is_voter:
            leader.leave_after_removal()
        elif not leader.refusal_reason():
            for member in current.members:
                if member.role == membership.JOINING and self._has_caught_up(member.id):
                    promoted = membership.with_learner_promoted(current, member.id)
                    leader.append_configuration(promoted)
                    break

    def _has_caught_up(self, member: int) -> bool:
        leader, raft = self._leader, self._leader.raft
        progress = leader.progress.get(member)
        if progress is None or not leader.is_alive(member):
            return False
        # It must have the configuration: without one it does not vote, and its vote may be needed.
        needs = max(leader.term_start_index, raft.membership.index, raft.log.base)
        lag = raft.log.last - progress.match
        return progress.match >= needs and lag <= raft.config.learner_max_lag
