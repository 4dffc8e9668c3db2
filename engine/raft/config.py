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
    """The election timeout is drawn at random between `election_min` and `election_max`."""


LAN_TIMEOUTS = Timeouts(40 * MILLISECOND, 150 * MILLISECOND, 300 * MILLISECOND)
"""Timeouts for computers on a local network, where broken connections are detected at once."""

LAB_TIMEOUTS = Timeouts(100 * MILLISECOND, 500 * MILLISECOND, 1000 * MILLISECOND)
"""Timeouts for the simulated network of MIT's labs, which loses, delays and reorders messages. On
that network two of three elections succeed with these timeouts, but only one of eight with
`LAN_TIMEOUTS`."""

FIXED_TIMEOUTS = Timeouts(LAN_TIMEOUTS.heartbeat, 3600 * SECOND, 3600 * SECOND)
"""Timeouts for tests in which the leader must not change: the election timeout is one hour. See
`engine.replica.fixed_leader`."""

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
    """Maximal number of entries, and of their bytes, in one message. An entry that is larger than
    `bytes_max` is still sent, alone."""
    inflight_max: int = 8
    """Maximal number of messages with entries in flight to one follower; see `progress`."""
    replication_delay: Nanos = 0
    """Delay before the leader sends new entries to the followers that it does not need for a
    quorum. The heartbeats that confirm reads are delayed likewise; see `deferred_replication` and
    `read_index`."""
    uncommitted_max: int = 64 << 20
    """Maximal size of the uncommitted entries of a leader."""
    chunk_bytes: int = 1 << 20
    """Size of a snapshot chunk in one message."""
    learner_max_lag: int = 64
    """Maximal number of entries by which a learner may lag behind the leader when it is promoted to
    a voter."""
    snapshots_kept: int = 2
    """Number of snapshots to keep; the log is compacted up to the oldest of them. With two, a
    member can recover from a damaged snapshot. Keeping only one takes half the disk space."""
    idle_heartbeat: Nanos = 0
    """Interval between heartbeats while the group is idle, which means that it has had no new
    entries for a while (see `follower`). With 0, an idle group keeps the normal interval."""
    backoff_max: int = 5
    """Maximal number of times that failed campaigns double the election timeout."""
