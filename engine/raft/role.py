"""Base class of the roles, with the default reaction to each event."""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft.messages import NOT_LEADER, Message, Request, VoteRequest
from engine.sansio import Link, Nanos, Send

if TYPE_CHECKING:
    from engine.raft.node import Raft


class Role:
    """Role of a member during one term: follower, candidate or leader."""

    is_blocked = False
    """True for a leader that cannot commit its last entry, because too few members have disk space
    for it."""
    leader_busy_at: Nanos = 0
    """Time at which this follower last received a heartbeat showing that the leader is alive but
    busy (see `busy_heartbeats`)."""

    def __init__(self, raft: Raft) -> None:
        self.raft = raft

    def receive(self, link: Link, message: Message) -> None:
        """Handle a message of the current term."""

    def handle_request(self, request: Request) -> None:
        """Refuse a request that only a leader can handle."""
        self.raft.refuse(request.context, NOT_LEADER)

    def lacks_disk_space(self) -> bool:
        """Return whether this member leads, and full disks keep it from appending entries."""
        return False

    def is_behind(self) -> bool:
        """Return whether this member is a follower whose commit index is lower than the one that
        the leader has reported."""
        return False

    def has_live_leader(self) -> bool:
        """Return whether this member has recently been in contact with a leader."""
        raft = self.raft
        timeout = raft.extended_timeout(raft.config.timeouts.election_min)
        return raft.leader != 0 and raft.leader_silence() < timeout

    def on_leader_missed(self) -> None:
        """Handle a sign that the leader may be down, such as another member's vote request, or a
        request that was forwarded to the leader and got no response."""

    def on_link_change(self, link: Link, up: bool) -> None:
        """Handle a connection that was opened or closed. The event is only a hint as to whether the
        other member is alive."""

    def on_vote_granted(self) -> None:
        """Handle a vote that this member granted to another candidate."""

    def on_pre_vote_granted(self, request: VoteRequest) -> None:
        """Handle a pre-vote that this member granted."""

    def on_synced(self) -> None:
        """Handle writes that were synced to disk."""

    def on_disk_space_changed(self) -> None:
        """Handle a disk that became full, or has space again."""

    def on_loop_stalled(self, delay: Nanos) -> None:
        """Handle an iteration of the event loop that started late."""

    def busy_heartbeats(self) -> list[Send]:
        """Return heartbeats, or replies to heartbeats, that show other members that this one is
        alive while it is too busy to run its Raft node.

        They refer to no entry and no read, so they may be sent at any later time, and repeatedly.
        They change only with the role, the leader, the members and `Raft.disk_full`.
        """
        return []

    def on_exit(self) -> None:
        """Release resources when the role ends."""

    def on_timer(self) -> None:
        """Handle timers that have expired."""

    def send_pending(self) -> None:
        """Send all pending messages at the end of an iteration."""

    def wake_at(self) -> Nanos | None:
        return None

    def check(self) -> None:
        """Assert the invariants of the role."""
