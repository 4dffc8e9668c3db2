"""Log lines of a replica for its operator; docs/store/monitoring.md explains them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.raft.config import MILLISECOND
from engine.raft.leader import Leader
from engine.raft.node import NO_NODE, Raft
from engine.runtime.stderr_log import ThrottledLog, log_error, log_info, log_warning
from engine.sansio import SECOND, Nanos
from engine.storage.recovery import Finding

LONG_DELAY: Nanos = 100 * MILLISECOND
"""An fsync or an iteration of the event loop that takes longer than this is logged as a warning,
since it comes close to the election timeout."""
HUNG_FSYNC: Nanos = 5 * SECOND
"""Time after which an fsync is logged although it has not finished."""
SETTLE_TIME: Nanos = SECOND
"""Time for which a change must last before it is logged: that a peer is unreachable, or that a full
disk has space again."""


def log_findings(findings: Iterable[Finding]) -> None:
    """Log what the recovery of the write-ahead log has found."""
    for finding in findings:
        if finding.damage:
            log_error(f"log damaged: no vote until the leader has sent what is missing: {finding}")
        else:
            log_info(f"torn write dropped: it was never acknowledged: {finding}")


class EventLog:
    """Writes log lines for the operator when the state of a Raft node changes: its leader, members,
    peers, snapshots and disk. `is_connected` returns whether there is a connection to a peer's
    address."""

    def __init__(self, raft: Raft, is_connected: Callable[[str], bool]) -> None:
        self._raft, self._is_connected = raft, is_connected
        self._leader = self._last_leader = (NO_NODE, 0)
        """Two pairs of (leader, term): `_leader` is the current one, which may have no leader, and
        `_last_leader` the last one that had a leader."""
        self._members = raft.membership.current
        self._full_at: Nanos | None = None
        """Time when the disk was last seen full; None if it never was, or once "disk space
        available again" has been logged."""
        self._silent_since: dict[int, Nanos] = {}
        self._unreachable: dict[int, bool] = {}
        """Peers that were logged as unreachable. The value is True if the connection to the peer
        has closed, and False if the peer has only stopped replying."""
        self._errors: frozenset[str] = frozenset()
        self._fsync_hangs = False
        self._short_stalls, self._long_stalls = ThrottledLog(log_info), ThrottledLog()
        self._taken, self._slow_fsyncs = ThrottledLog(log_info), ThrottledLog()

    # --- events ----------------------------------------------------------------------------------

    def on_leader_change(self) -> None:
        """Log the loss or the election of a leader, if there was one."""
        raft = self._raft
        (leader, term), self._leader = self._leader, (raft.leader, raft.term)
        if (leader, term) == self._leader:
            return
        if leader == raft.node_id:
            log_warning(f"leader lost: member {leader} stepped down in term {raft.term}")
        elif leader and not raft.leader:
            log_warning(f"leader lost: member {leader} was the leader in term {term}")
        if not raft.leader:
            return
        event = "leader reachable again" if self._leader == self._last_leader else "leader elected"
        verb = "became leader" if raft.leader == raft.node_id else "is the leader"
        log_info(f"{event}: member {raft.leader} {verb} in term {raft.term}")
        self._last_leader = self._leader

    def on_disk_full(self, now: Nanos) -> None:
        if self._full_at is None:
            log_error("disk full: new entries are refused")
        self._full_at = now

    def on_snapshot(self, *, from_leader: bool) -> None:
        """Log that this member has taken a snapshot, or with `from_leader` that it has installed
        one from the leader."""
        snapshot = self._raft.snapshots.retained[0]
        details = f"up to entry {snapshot.last}, {snapshot.size} bytes"
        if from_leader:
            log_info(f"snapshot installed: {details}")
        else:
            self._taken.log(f"snapshot taken: {details}")

    def on_slow_iteration(self, duration: Nanos) -> None:
        stalls = self._long_stalls if duration > LONG_DELAY else self._short_stalls
        stalls.log(f"event loop blocked for {duration / MILLISECOND:.0f} ms", duration)

    def on_fsyncs(self, longest: Nanos, unfinished: Nanos) -> None:
        """Log slow fsyncs. `longest` is the duration of the slowest fsync since the last call, and
        `unfinished` is how long the current one has been running."""
        if longest > LONG_DELAY:
            self._slow_fsyncs.log(f"slow fsync: took {longest / MILLISECOND:.0f} ms", longest)
        if unfinished > HUNG_FSYNC and not self._fsync_hangs:
            log_error(f"slow fsync: not finished after {unfinished / MILLISECOND:.0f} ms")
        self._fsync_hangs = unfinished > HUNG_FSYNC

    def on_connection_errors(self, errors: Iterable[str]) -> None:
        """Log each of the current connection or authentication errors once."""
        before, self._errors = self._errors, frozenset(filter(None, errors))
        for text in sorted(self._errors - before):
            log_warning(text)

    # --- regular checks --------------------------------------------------------------------------

    def check(self, now: Nanos) -> None:
        """Log changes of the disk, the members and the peers. Also write the lines that rate
        limiting has held back, if they are due."""
        raft = self._raft
        if raft.disk_full:
            self.on_disk_full(now)
        elif self._full_at is not None and now - self._full_at > SETTLE_TIME:
            self._full_at = None
            log_info("disk space available again")
        self._check_members()
        for peer in raft.membership.peers:
            self._check_peer(peer, raft.membership.links[peer].principal, now)
        for throttled in self._throttled_logs():
            throttled.flush()

    def close(self) -> None:
        """Before the replica stops, log a membership change that is committed but not logged yet,
        and write all lines that rate limiting has held back."""
        self._check_members()
        for throttled in self._throttled_logs():
            throttled.flush(force=True)

    def _throttled_logs(self) -> tuple[ThrottledLog, ...]:
        return self._short_stalls, self._long_stalls, self._taken, self._slow_fsyncs

    def _check_members(self) -> None:
        """Log a membership change once it is committed."""
        membership = self._raft.membership
        if membership.current is self._members or membership.index > self._raft.commit_index:
            return
        before, self._members = self._members, membership.current
        for member in self._members.members:
            if (old := before.member(member.id)) != member:
                event = "member added" if old is None else "member changed"
                log_info(f"{event}: member {member.id} at {member.address}, {member.role}")
        for member in before.members:
            if self._members.member(member.id) is None:
                log_info(f"member removed: member {member.id} at {member.address}")

    def _check_peer(self, peer: int, address: str, now: Nanos) -> None:
        """Log that a peer is unreachable, or reachable again. A leader checks both the connection
        and the peer's replies. Other members expect no replies, so they check only the connection.
        """
        raft, role, name = self._raft, self._raft.role, f"member {peer} at {address}"
        is_closed = not self._is_connected(address)
        if is_closed or (isinstance(role, Leader) and not role.is_alive(peer)):
            if peer in self._unreachable:
                self._unreachable[peer] |= is_closed
            elif now - self._silent_since.setdefault(peer, now) > SETTLE_TIME:
                self._unreachable[peer] = is_closed
                log_warning(
                    f"peer unreachable: {name}: no {'connection' if is_closed else 'reply'}"
                )
            return
        self._silent_since.pop(peer, None)
        # A connection stays open for a while after the network has failed, which proves nothing.
        has_replied = role.match_index(peer) if isinstance(role, Leader) else 0
        if peer in self._unreachable and (
            self._unreachable[peer] or has_replied or raft.leader == peer
        ):
            del self._unreachable[peer]
            log_info(f"peer reachable again: {name}")
