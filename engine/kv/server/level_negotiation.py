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
"""Pauses between the queries to a member that does not answer."""
UNANSWERED_MAX = 10
"""Number of queries after which a member that is held back is logged."""


@register_message(180)
class ReserveLevel(Record):
    """Request of a leader to reserve a level, answered with `LevelSupport`."""

    level: int


@register_message(159)
class LevelSupport(Record):
    """Highest level that `sender` knows, and the level that it has reserved."""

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
    """Both sides of the negotiation. A leader calls `step` from `due_at` on."""

    def __init__(self, handler: NegotiatingHandler) -> None:
        self._handler = handler
        self.level_max = CURRENT_LEVEL
        """Level to which this leader raises its group."""
        self.due_at: Nanos = 0
        self._reports: dict[int, LevelSupport] = {}
        self._rounds = 0
        """Number of times that members were asked since the last change."""
        self._proposed = (0, 0)
        """Term and level of the last entry that this member has appended."""

    def ask_again(self) -> None:
        """Ask at once, because a member may have become reachable."""
        self.due_at = self._rounds = 0

    def on_message(self, link: Link, message: ReserveLevel | LevelSupport) -> None:
        """Handle a request or its answer. Raises RefusedError if this member is added to a group of
        a level that it does not know."""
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
        """Ask the members whose answer is missing, and return the entry that raises the level if it
        is due."""
        replica, raft = self._handler.replica, self._handler.replica.raft
        unknown = LevelSupport(0, FIRST_LEVEL, FIRST_LEVEL)
        reports = {member: self._reports.get(member, unknown) for member in raft.membership.peers}
        common = min([self.level_max, *[report.supported for report in reports.values()]])
        replica.reserve_level(max(common, self._handler.store.format_level))
        level = replica.reserved_level
        # A member that has reserved less than this release knows may have been upgraded since.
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
        """Return the members without a vote that have not reserved the level of this one."""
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
        """Return the messages of Raft without those to members that must not get the log yet."""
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
