"""An election timeout that the user sets, in place of that of a profile."""

from __future__ import annotations

from engine.raft.config import LAN_TIMEOUTS, Timeouts
from engine.raft.node import NO_NODE
from engine.raft.validation import ValidatingRaft
from engine.sansio import Nanos, to_nanos

ELECTION_SECONDS = 0.05, 600.0
"""Range of the setting."""


def with_election_timeout(profile: Timeouts, seconds: float) -> Timeouts:
    """Return timeouts with which a follower waits one to two times `seconds` for its leader."""
    least = to_nanos(seconds)
    return Timeouts(min(profile.heartbeat, least // 3), least, 2 * least)


class PatientRaft(ValidatingRaft):
    """Node that waits a long election timeout only for a leader that it has. Otherwise a group
    would take as long to start. A pre-vote disturbs no leader that the others still follow."""

    def random_election_timeout(self) -> Nanos:
        timeout = super().random_election_timeout()
        if self.leader != NO_NODE:
            return timeout
        short = self.rng.randint(LAN_TIMEOUTS.election_min, LAN_TIMEOUTS.election_max)
        doublings = min(self.failed_campaigns, self.config.backoff_max) + self.disk_full
        return min(timeout, short << doublings)
