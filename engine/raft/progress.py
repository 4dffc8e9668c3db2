"""Progress of one follower as tracked by the leader, with flow control.

A follower is in state *probe* while the leader does not know where their logs diverge: the leader
sends one message, then waits for the reply or the next heartbeat. Once the logs agree the state is
*stream*: entries are sent as they arrive, with few messages in flight. A follower whose next entry
is covered by a snapshot receives the snapshot first.

One message in flight is best if the network is about as fast as a disk sync: entries that arrive
meanwhile are sent with the next message. On a long path the limit grows with the round-trip time.
"""

from __future__ import annotations

from collections import deque

from engine.raft.snapshot_transfer import SnapshotTransfer
from engine.sansio import Nanos

PROBE, STREAM, SNAPSHOT = "probe", "stream", "snapshot"


class Progress:
    """Replication state of one follower. All times are by the leader's clock."""

    def __init__(self, last: int, now: Nanos) -> None:
        self.state = PROBE
        self.match = 0
        """Last index up to which the follower has the leader's log on its disk."""
        self.next = last + 1
        """Index of the next entry to send."""
        self.commit_sent = 0
        """Last commit index sent to the follower."""
        self.read_round_acked = 0
        """Number of the last ReadIndex round that the follower has acknowledged. A round is a set
        of heartbeats that confirms reads."""
        self.read_round_sent = 0
        """Number of the last ReadIndex round that was sent to the follower."""
        self.read_round_due = 0
        """Number of the ReadIndex round that the follower must be sent without delay. Later
        heartbeats repeat the round."""
        self.last_response_at = now
        """Time of the last response from the follower."""
        self.quiet_until: Nanos = now
        """Time before which the follower's silence does not count against it. An idle follower gets
        no heartbeats until then. A stall of the leader's own event loop also moves this time
        forward."""
        self.connected_at = now
        """Time when the follower was last connected."""
        self.last_sent_at: Nanos = now - (1 << 40)
        """Time when any message was last sent to the follower."""
        self.deferred_until: Nanos = 0
        """Time at which deferred entries are sent; 0 if none are deferred."""
        self.paused = False
        """True while the follower has not answered a probe of its log."""
        self.control_sent_at: Nanos = 0
        """Time when a heartbeat was last sent over the control connection."""
        self.overtaken_at: Nanos = 0
        """Time since which only the control connection has brought replies; 0 if the latest reply
        came over the main one."""
        self.in_flight: deque[tuple[int, Nanos]] = deque()
        """Messages with entries in flight: (last index, time sent)."""
        self.round_trip: Nanos = 0
        """Smoothed round-trip time, including the follower's disk sync."""
        self.transfer: SnapshotTransfer | None = None
        """Transfer of a snapshot, in the state `SNAPSHOT`."""
        self.disk_full = False
        """True if the follower's last reply has reported a full disk. Its replies to later
        heartbeats show when it has space again."""

    def advance_match(self, index: int, now: Nanos) -> None:
        """Record that the follower has all entries up to this index."""
        while self.in_flight and self.in_flight[0][0] <= index:
            _, sent = self.in_flight.popleft()
            self.round_trip += (now - sent - self.round_trip) // 4
        if index > self.match:
            self.match = index
        if index >= self.next:
            self.next = index + 1

    def silence(self, now: Nanos) -> Nanos:
        """Return for how long the follower has not responded. Time in which no response was
        expected (before `quiet_until`) does not count."""
        return now - max(self.last_response_at, self.quiet_until)

    def awaits_commit(self) -> bool:
        """Return whether the follower has been sent entries, but not yet a commit index that covers
        them. This is False while the leader is still probing the follower's log or sending it a
        snapshot."""
        return self.commit_sent < self.next - 1 and self.state == STREAM

    def probe(self, first: int) -> None:
        """Return to the probe state, in which the leader searches for the point where the logs
        diverge. The next probe starts at index `first`, or after `match` if that is later."""
        self.state, self.transfer = PROBE, None
        self.next = max(self.match + 1, first)
        self.paused = False
        self.deferred_until = 0
        self.in_flight.clear()

    def begin_snapshot(self, last: int, size: int) -> SnapshotTransfer:
        """Start to send the snapshot that ends at index `last`, because the next entry that the
        follower needs has been compacted away."""
        self.state, self.transfer = SNAPSHOT, SnapshotTransfer(last, size)
        self.deferred_until = 0
        self.in_flight.clear()
        return self.transfer

    def inflight_limit(self, sync_time: Nanos, limit: int) -> int:
        """Return how many messages with entries may be in flight to the follower, between 1 and
        `limit`. The number grows with the ratio of the round-trip time to `sync_time`, the duration
        of a disk sync."""
        return max(1, min(limit, self.round_trip // (4 * sync_time + 1_000_000)))
