"""Negotiation of a group's format level (`engine.kv.format_level`).

1. Every member asks the others for the highest level that they support.
2. When enough have answered, the leader *reserves* the lowest of those levels: it writes the level
   into its data directory, which releases without that level refuse from then on. It asks the
   others to do the same.
3. When enough have done so, it appends the entry that raises the level.

*Enough* normally means all, so that any member can return to the previous release until all are
upgraded. But a group below the level of the previous release has no member that may stay as it is
(`engine.kv.upgrade_rule`). It needs only a majority, and takes no writes before its level has
risen.

A member gets no entry and no snapshot before it has reserved the leader's level. So no release
opens a log with an entry that it does not know, and a member that lacks the entry cannot be elected
once that is committed.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from collections.abc import Collection, Iterable
from typing import Any, Protocol

from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL, check_level, encode_level
from engine.kv.server.replicated_store import ReplicatedStore
from engine.kv.upgrade_rule import PREVIOUS_LEVEL, mixture_error
from engine.raft.messages import Appended, Propose, RequestRefused, WithChunk, WithEntries
from engine.record import Record
from engine.replica.request_handler import Replica
from engine.runtime.stderr_log import log_warning
from engine.sansio import NEVER, SECOND, Link, Nanos, Send
from engine.wire.codec import register_message

PAUSE_MIN: Nanos = SECOND // 20
PAUSE_MAX: Nanos = SECOND
"""Shortest and longest pause between two queries to a member that does not answer."""
UNANSWERED_MAX = 10
"""Number of unanswered queries after which the leader logs a warning about a member that gets no
data, because it has not confirmed the format level."""


@register_message(180)
class ReserveLevel(Record):
    """Request that a member marks its data directory with this format level, which releases
    without that level then refuse to open. It is answered with `LevelSupport`."""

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
    """Raises a group's format level once enough members support it. Every member answers queries in
    `on_message`, and calls `step` in the first iteration after the time `due_at`."""

    def __init__(self, handler: NegotiatingHandler) -> None:
        self._handler = handler
        self._round_at: Nanos = 0
        self._led_term = 0
        """Last term in which this member has made a step as the leader."""
        self._reports: dict[int, LevelSupport] = {}
        self._rounds = 0
        """Number of rounds of queries since a member last sent a new answer or reconnected. The
        pause between rounds grows with it."""
        self._proposed = (0, 0)
        """Term and format level of the last entry that this member has proposed to raise the
        level."""
        self._confirmed: tuple[object, int] = (None, 0)
        """Links of the last membership in which all members had reserved a level, and that
        level."""

    @property
    def _is_leader(self) -> bool:
        raft = self._handler.replica.raft
        return raft.leader == raft.node_id

    @property
    def due_at(self) -> Nanos:
        """Return the time of the next step. A new leader makes one at once."""
        is_new_leader = self._is_leader and self._led_term != self._handler.replica.raft.term
        return 0 if is_new_leader else self._round_at

    @property
    def wake_at(self) -> Nanos:
        """Return the time at which an idle member must wake up for the next step. Only a leader
        with a level to raise does so."""
        is_low = self._handler.store.format_level < CURRENT_LEVEL
        return self.due_at if is_low and self._is_leader else NEVER

    @property
    def holds_writes(self) -> bool:
        """Return whether this member leads a group that must raise its level before it takes
        writes."""
        return self._handler.store.format_level < PREVIOUS_LEVEL and self._is_leader

    def ask_again(self) -> None:
        """Make the next round of queries due at once, because a member may have become
        reachable."""
        self._round_at = self._rounds = 0

    def on_message(self, link: Link, message: ReserveLevel | LevelSupport) -> None:
        """Handle another member's query or answer. Raises RefusedError if the group has a format
        level that this release does not know, or is still that of an unsupported release."""
        replica = self._handler.replica
        if isinstance(message, ReserveLevel):
            check_level(message.level)
            self._reserve(message.level)
            report = LevelSupport(replica.raft.node_id, CURRENT_LEVEL, replica.reserved_level)
            self._handler.send(link, report)
        elif self._reports.get(message.sender) != message:
            is_member = message.sender in replica.raft.membership.peers
            if is_member and max(message.supported, replica.reserved_level) < PREVIOUS_LEVEL:
                raise mixture_error(f"The replica at {link.principal}")
            self._reports[message.sender] = message
            self.ask_again()

    def step(self, now: Nanos) -> list[Propose]:
        """Send `ReserveLevel` to the members that have not confirmed the wanted format level. On
        the leader, once enough have confirmed a higher level than the group's, return the proposal
        that raises it."""
        replica, store = self._handler.replica, self._handler.store
        raft, is_leader = replica.raft, self._is_leader
        if is_leader:
            if self._led_term != raft.term:
                self._led_term, self._rounds = raft.term, 0
            self._reserve(max(self._common_level(), store.format_level))
        level = replica.reserved_level
        # Keep asking members that have reserved a lower level than this release supports, since
        # they may have been upgraded meanwhile.
        for member in self._below(CURRENT_LEVEL):
            self._handler.send(raft.membership.links[member], ReserveLevel(level))
        self._round_at = now + min(PAUSE_MAX, PAUSE_MIN << min(self._rounds, UNANSWERED_MAX))
        self._rounds += 1
        if not is_leader:
            return []
        if self._rounds == UNANSWERED_MAX:
            self._log_held_back()
        is_due = level > store.format_level and self._proposed != (raft.term, level)
        if not is_due or not self._can_do_without(self._below(level)):
            return []
        self._proposed = raft.term, level
        return [self._handler.make_proposal(encode_level(level), self._on_result, None)]

    def _reserve(self, level: int) -> None:
        replica = self._handler.replica
        before = replica.reserved_level
        replica.reserve_level(level)
        if replica.reserved_level > before:
            self.ask_again()

    def _common_level(self) -> int:
        """Return the highest format level that enough members support."""
        peers = self._handler.replica.raft.membership.peers
        supported = {
            member: report.supported
            for member, report in self._reports.items()
            if member in peers and report.supported >= PREVIOUS_LEVEL
        }
        if not self._can_do_without([member for member in peers if member not in supported]):
            return FIRST_LEVEL
        return min([CURRENT_LEVEL, *supported.values()])

    def _can_do_without(self, missing: Collection[int]) -> bool:
        """Return whether the format level may rise without the `missing` members."""
        replica = self._handler.replica
        raft = replica.raft
        # After a restart, the entry that raised the level may still wait to be applied.
        knows_level = raft.log.term(replica.applied_index) == raft.term
        if not knows_level or self._handler.store.format_level >= PREVIOUS_LEVEL:
            return not missing
        return raft.membership.has_quorum(lambda one: one not in missing)

    def _below(self, level: int) -> list[int]:
        """Return the other members that are not known to have reserved `level`."""
        reports = self._reports
        return [
            member
            for member in self._handler.replica.raft.membership.peers
            if (reports[member].reserved if member in reports else FIRST_LEVEL) < level
        ]

    def _on_result(self, answer: Appended | RequestRefused, _: None) -> None:
        if isinstance(answer, RequestRefused):
            self._proposed = (0, 0)

    def hold_back(self, sends: Iterable[Send]) -> Iterable[Send]:
        """Filter Raft's outgoing messages: drop entries and snapshots for members that have not
        reserved this member's format level."""
        replica = self._handler.replica
        links, level = replica.raft.membership.links, replica.reserved_level
        if self._confirmed[0] is links and self._confirmed[1] == level:
            return sends
        held = self._below(level)
        if not held:
            self._confirmed = links, level
        # Compare IDs, since a member that has lost its disk shares its link with its replacement.
        return [
            send
            for send in sends
            if not isinstance(data := send.message, (WithEntries, WithChunk))
            or data.message.to not in held
        ]

    def _log_held_back(self) -> None:
        level = self._handler.replica.reserved_level
        for member in self._below(level):
            log_warning(
                f"member {member} gets no data: it is down, or its release does not know format "
                f"level {level} and must be upgraded"
            )
