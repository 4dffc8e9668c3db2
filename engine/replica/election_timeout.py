"""Support for an election timeout that the user sets directly, instead of choosing a timeout
profile."""

from __future__ import annotations

from engine.raft.config import LAN_TIMEOUTS, Timeouts
from engine.raft.node import NO_NODE
from engine.raft.validation import ValidatingRaft
from engine.sansio import Nanos, to_nanos

ELECTION_SECONDS = 0.05, 600.0
"""Smallest and largest election timeout that the user may set."""


def with_election_timeout(profile: Timeouts, seconds: float) -> Timeouts:
    """Return timeouts with which a follower waits one to two times `seconds` for its leader."""
    least = to_nanos(seconds)
    return Timeouts(min(profile.heartbeat, least // 3), least, 2 * least)


class PatientRaft(ValidatingRaft):
    """Raft node for a long election timeout, which it uses only while it follows a known leader.
    Without a leader it uses the short default, or a new group would wait the long timeout for its
    first election. This is harmless, since a pre-vote cannot depose a leader that the other members
    still follow."""

    def random_election_timeout(self) -> Nanos:
        timeout = super().random_election_timeout()
        if self.leader != NO_NODE:
            return timeout
        short = self.rng.randint(LAN_TIMEOUTS.election_min, LAN_TIMEOUTS.election_max)
        doublings = min(self.failed_campaigns, self.config.backoff_max)
        if self.disk_full:  # a member with a full disk campaigns last
            doublings += 1
        return min(timeout, short << doublings)
