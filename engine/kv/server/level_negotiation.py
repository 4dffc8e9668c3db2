"""Negotiation of a group's format level (`engine.kv.format_level`).

1. The leader asks every member for the highest level that it supports. Releases before 0.3 do not
   answer. Until all have answered, any member can return to its earlier release.
2. It asks every member to *reserve* the lowest of those levels: to write it into its data
   directory, which earlier releases refuse from then on.
3. When all have done so, it appends the entry that raises the level.

So no release opens a log with an entry that it does not know. A member that is added later gets
no entry and no snapshot, and therefore no vote, before it has reserved the level too.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from collections.abc import Iterable
from typing import Any, Protocol

from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL, check_level, encode_level
from engine.kv.server.replicated_store import ReplicatedStore
from engine.raft.messages import Appended, Propose, RequestRefused
from engine.record import Record
from engine.replica.request_handler import Replica
from engine.runtime.stderr_log import log_warning
from engine.sansio import SECOND, Link, Nanos, Send
from engine.wire.codec import register_message

PAUSE_MIN: Nanos = SECOND // 20
PAUSE_MAX: Nanos = SECOND
"""Shortest and longest pause between two queries to a member that does not answer."""
UNANSWERED_MAX = 10
"""Number of unanswered queries after which the leader logs a warning about a new member that gets
no data, because it has not confirmed the format level."""


@register_message(180)
class ReserveLevel(Record):
    """Request of the leader that a member marks its data directory with this format level, which
    older releases then refuse to open. It is answered with `LevelSupport`."""

    level: int


@register_message(159)
class LevelSupport(Record):
    """Reply to `ReserveLevel`: the highest format level that the release of `sender` supports, and
    the level with which its data directory is marked."""

    sender: int
    supported: int
    reserved: int


class NegotiatingHandler(Protocol):
    """Part of the request handler that `LevelNegotiation` uses."""

    replica: Replica
    store: ReplicatedStore

    def send(self, link: Link, message: object) -> None: ...
    def make_proposal(self, body: bytes, callback: Any, argument: Any) -> Propose: ...


class LevelNegotiation:
    """Raises a group's format level once all members support it. Every member answers queries in
    `on_message`, and the leader also calls `step` once the time `due_at` is reached."""

    def __init__(self, handler: NegotiatingHandler) -> None:
        self._handler = handler
        self.level_max = CURRENT_LEVEL
        """Level to which this leader raises its group."""
        self.due_at: Nanos = 0
        self._reports: dict[int, LevelSupport] = {}
        self._rounds = 0
        """Number of rounds of queries since a member last sent a new answer or reconnected. The
        pause between rounds grows with it."""
        self._proposed = (0, 0)
        """Term and format level of the last entry that this member has proposed to raise the
        level."""

    def ask_again(self) -> None:
        """Make the next round of queries due at once, because a member may have become
        reachable."""
        self.due_at = self._rounds = 0

    def on_message(self, link: Link, message: ReserveLevel | LevelSupport) -> None:
        """Handle the leader's `ReserveLevel` or a member's `LevelSupport`. Raises RefusedError if
        this member is being added to a group whose format level its release does not know."""
        replica = self._handler.replica
        if isinstance(message, ReserveLevel):
            check_level(message.level)
            replica.reserve_level(message.level)
            report = LevelSupport(replica.raft.node_id, CURRENT_LEVEL, replica.reserved_level)
            self._handler.send(link, report)
        elif self._reports.get(message.sender) != message:
            self._reports[message.sender] = message
            self.ask_again()

    def step(self, now: Nanos) -> list[Propose]:
        """Send `ReserveLevel` to the members that have not confirmed the wanted format level. Once
        all have confirmed a higher level than the group's, return the proposal that raises it."""
        replica, raft = self._handler.replica, self._handler.replica.raft
        unknown = LevelSupport(0, FIRST_LEVEL, FIRST_LEVEL)
        reports = {member: self._reports.get(member, unknown) for member in raft.membership.peers}
        common = min([self.level_max, *[report.supported for report in reports.values()]])
        replica.reserve_level(max(common, self._handler.store.format_level))
        level = replica.reserved_level
        # Keep asking members that have reserved a lower level than this release supports, since
        # they may have been upgraded meanwhile.
        wanted = max(level, self.level_max)
        lagging = [member for member, report in reports.items() if report.reserved < wanted]
        for member in lagging:
            self._handler.send(raft.membership.links[member], ReserveLevel(level))
        self.due_at = now + min(PAUSE_MAX, PAUSE_MIN << min(self._rounds, UNANSWERED_MAX))
        self._rounds += 1
        if self._rounds == UNANSWERED_MAX:
            self._log_held_back()
        is_due = level > self._handler.store.format_level and self._proposed != (raft.term, level)
        if not is_due or any(report.reserved < level for report in reports.values()):
            return []
        self._proposed = raft.term, level
        return [self._handler.make_proposal(encode_level(level), self._on_result, None)]

    def _on_result(self, answer: Appended | RequestRefused, _: None) -> None:
        if isinstance(answer, RequestRefused):
            self._proposed = (0, 0)

    def _held_back(self) -> list[int]:
        """Return the non-voting members that must not receive the log yet, because they have not
        marked their data directory with the leader's format level."""
        replica = self._handler.replica
        membership, reports = replica.raft.membership, self._reports
        return [
            member
            for member in membership.peers
            if member not in membership.all_voters
            and (reports[member].reserved if member in reports else FIRST_LEVEL)
            < replica.reserved_level
        ]

    def hold_back(self, sends: Iterable[Send]) -> Iterable[Send]:
        """Filter Raft's outgoing messages: drop those to new members that have not confirmed the
        group's format level yet."""
        links = self._handler.replica.raft.membership.links
        held = [links[member] for member in self._held_back()]
        return [send for send in sends if send.link not in held] if held else sends

    def _log_held_back(self) -> None:
        replica = self._handler.replica
        for member in self._held_back():
            log_warning(
                f"member {member} gets no data: it is down, or its release does not know format "
                f"level {replica.reserved_level} and must be upgraded"
            )
