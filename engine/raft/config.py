"""Raft configuration: timeouts, message sizes and in-flight limits."""

from __future__ import annotations

from engine.record import Record
from engine.sansio import SECOND, Nanos

MILLISECOND: Nanos = SECOND // 1000


class Timeouts(Record):
    """Heartbeat interval and election timeout. An election takes one round trip and two fsyncs."""

    heartbeat: Nanos
    """Interval at which a leader without new entries sends heartbeats."""
    election_min: Nanos
    election_max: Nanos
    """Range of the random election timeout."""


LAN_TIMEOUTS = Timeouts(40 * MILLISECOND, 150 * MILLISECOND, 300 * MILLISECOND)
"""Timeouts for computers on a local network, where broken connections are detected at once."""

LAB_TIMEOUTS = Timeouts(100 * MILLISECOND, 500 * MILLISECOND, 1000 * MILLISECOND)
"""Timeouts for the simulated network of MIT's labs, which loses, delays and reorders messages.
There two elections of three succeed with this range, and one of eight with `LAN_TIMEOUTS`."""

FIXED_TIMEOUTS = Timeouts(LAN_TIMEOUTS.heartbeat, 3600 * SECOND, 3600 * SECOND)
"""Timeouts for tests that need a leader to stay: see `engine.replica.fixed_leader`."""

TIMEOUT_PROFILES = {"lan": LAN_TIMEOUTS, "labs": LAB_TIMEOUTS, "fixed": FIXED_TIMEOUTS}


class RaftConfig(Record):
    """Configuration of one member of one group."""

    node_id: int
    """Permanent ID of this member, never 0. It is a random number stored in the data directory, so
    a member that lost its directory returns under a new ID."""
    group: int = 1
    timeouts: Timeouts = LAN_TIMEOUTS
    entries_max: int = 1024
    bytes_max: int = 1 << 20
    """Maximal number of entries and bytes in one message; a single entry always fits."""
    inflight_max: int = 8
    """Maximal number of messages with entries in flight to one follower; see `progress`."""
    replication_delay: Nanos = 0
    """Delay of entries and of rounds of reads for members that are not needed for a quorum; see
    `deferred_replication` and `read_index`."""
    uncommitted_max: int = 64 << 20
    """Maximal size of the uncommitted entries of a leader."""
    chunk_bytes: int = 1 << 20
    """Size of a snapshot chunk in one message."""
    learner_max_lag: int = 64
    """Maximal number of missing entries with which a learner is promoted to a voter."""
    snapshots_kept: int = 2
    """Number of snapshots to keep. The log is compacted to the oldest of them: with two, a damaged
    one does no harm; one takes half the space."""
    idle_heartbeat: Nanos = 0
    """Interval between heartbeats to a follower that finds its group idle, see `follower`; 0 for
    the same interval as always."""
    backoff_max: int = 5
    """Maximal number of times that failed campaigns double the election timeout."""
