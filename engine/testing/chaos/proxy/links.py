"""Rules and counters of each link: which messages are dropped, delayed or duplicated.

A link is a directed pair of names (source, destination); the source connects. It has two
directions, `REQUEST` (from the source) and `REPLY` (from the destination). This module has no
sockets and no clock.

Messages of the endpoints' own handshake (envelopes of kind 1 to 15) are exempt from message faults
and not counted; a cut drops them and a delay applies to them as to any other message.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

from engine.record import Record
from engine.sansio import Nanos
from engine.testing.chaos.proxy.zmtp import Message
from engine.testing.simulator.message_faults import NO_FAULTS, MessageFaults
from engine.wire import envelope

REQUEST, REPLY = 0, 1
DIRECTIONS = {"request": (REQUEST,), "reply": (REPLY,), "both": (REQUEST, REPLY)}
DIRECTION_NAMES = ("request", "reply")

HANDSHAKE_KINDS = range(16)
KEEP_ALIVE_KIND = 7
"""The one kind of handshake message that may be lost without consequences."""
KIND_OFFSET = 5

NATIVE_CLIENTS, REDIS_CLIENTS = CLIENT_SOURCES = "native clients", "Redis clients"
"""Source names of the links that a user's program connects to. Rules such as cuts and delays do not
apply to these links."""

UNCOUNTED = -1
"""Value that replaces the size of a handshake message, to keep the message out of the counters."""


class Counts(Record):
    """Counters of one link, or of several together. For each direction:

    received + duplicated = delivered + lost (+ dropped replies) + messages in transit.
    """

    requests: int = 0
    """Number of requests received from the source, whether or not they were delivered."""
    requests_delivered: int = 0
    requests_lost: int = 0
    """Number of requests lost by message faults, in a cut, or with their connection."""
    requests_duplicated: int = 0
    request_bytes: int = 0
    """Bytes of the received requests, without the envelopes' headers."""
    replies: int = 0
    replies_delivered: int = 0
    replies_lost: int = 0
    replies_duplicated: int = 0
    reply_bytes: int = 0
    """Bytes of the delivered replies, without the envelopes' headers."""
    replies_dropped: int = 0

    @property
    def lost(self) -> int:
        """Return the number of lost requests and replies."""
        return self.requests_lost + self.replies_lost

    @property
    def duplicated(self) -> int:
        """Return the number of duplicated requests and replies."""
        return self.requests_duplicated + self.replies_duplicated


def direction_rng(seed: int, source: str, destination: str, direction: int) -> Random:
    """Return the random generator for one direction of a link. Each direction has its own, so that
    its faults do not depend on other traffic."""
    return Random(f"{seed}/{source}/{destination}/{DIRECTION_NAMES[direction]}")


class Decision(Record):
    """What happens to one message. `delays` has the delay of each copy to deliver, and is empty if
    the message is lost. `size` is the number of bytes to add to the counters."""

    kind: str
    """`request`, `reply`, `handshake`, `probe` or `reply_dropped`."""
    delays: tuple[Nanos, ...]
    size: int


class Direction:
    """State and counters of one direction of a link."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.is_cut = False
        self.delay: Nanos = 0
        self.bandwidth = 0
        """Bytes per second that the connections of the link share, or 0 for no limit."""
        self.paced_at: Nanos | None = None
        """Time up to which the bandwidth is used up, while bytes wait for it."""
        self.received = self.received_bytes = 0
        self.delivered = self.delivered_bytes = 0
        self.lost = self.duplicated = 0

    @property
    def counts(self) -> tuple[int, int, int, int]:
        """Numbers of messages that were received, delivered, lost and duplicated."""
        return self.received, self.delivered, self.lost, self.duplicated

    def record_delivered(self, size: int) -> None:
        """Count a copy that was delivered."""
        if size != UNCOUNTED:
            self.delivered += 1
            self.delivered_bytes += size

    def record_lost(self, size: int) -> None:
        """Count a copy that could not be delivered."""
        if size != UNCOUNTED:
            self.lost += 1


class Link:
    """A directed link between two processes."""

    def __init__(self, seed: int, number: int, source: str, destination: str) -> None:
        self.number, self.source, self.destination = number, source, destination
        self.target = ""
        self.directions = tuple(
            Direction(direction_rng(seed, source, destination, direction))
            for direction in DIRECTIONS["both"]
        )
        self.message_faults = NO_FAULTS
        self.refuses_connections = False
        self.is_silent = False
        """True while the link is blocked because `drop_reply` has dropped a reply.

        Closed connections are hidden from the source meanwhile. The block ends `hide_exit_for`
        after the destination exits.
        """
        self.hide_exit_for: Nanos = 0
        self.replies_dropped = 0
        self._drop_armed = False
        self._awaited_connection: int | None = None

    def is_blocked(self, direction: int) -> bool:
        """Return whether no message passes in this direction."""
        return self.is_silent or self.directions[direction].is_cut

    @property
    def any_direction_blocked(self) -> bool:
        """Return whether one of the directions is blocked, so that no connection can be made."""
        return self.is_blocked(REQUEST) or self.is_blocked(REPLY)

    def decide(
        self, direction: int, message: Message, connection: int, *, was_cut: bool = False
    ) -> Decision:
        """Decide whether a message is lost, delayed or duplicated, and count it. `was_cut` means
        that a part of it arrived during a cut."""
        kind, size = kind_and_size(message)
        state = self.directions[direction]
        lost = was_cut or self.is_blocked(direction)
        delays: tuple[Nanos, ...] = ()
        if kind in HANDSHAKE_KINDS:
            delays = () if lost else (state.delay,)
            return Decision("handshake" if kind != KEEP_ALIVE_KIND else "probe", delays, UNCOUNTED)
        state.received += 1
        state.received_bytes += size
        if lost:
            pass
        elif direction == REQUEST and self._drop_armed:
            self._drop_armed, self._awaited_connection = False, connection
            delays = (0,)
        elif direction == REPLY and self._awaited_connection == connection:
            self._awaited_connection, self.is_silent = None, True
            self.replies_dropped += 1
            return Decision("reply_dropped", (), size)
        elif direction == REQUEST:
            delays = self.message_faults.request_delays(state.rng)
        else:
            delays = self.message_faults.reply_delays(state.rng)
        if not delays:
            state.lost += 1
        state.duplicated += max(0, len(delays) - 1)
        if state.delay:
            delays = tuple([delay + state.delay for delay in delays])
        return Decision(DIRECTION_NAMES[direction], delays, size)

    def drop_next_reply(self, hide_exit_for: Nanos) -> None:
        """Deliver the next request and drop its reply."""
        self._drop_armed, self._awaited_connection, self.hide_exit_for = True, None, hide_exit_for

    def on_connection_closed(self, connection: int) -> None:
        """Handle a closed connection. If the reply that was to be dropped was pending on it, drop
        the reply to the next request instead."""
        if self._awaited_connection == connection:
            self._drop_armed, self._awaited_connection = True, None

    def apply_rule(self, name: str, arguments: tuple[Any, ...]) -> None:
        """Apply a command of the test, such as "cut" or "delay", to this link. A later command
        overrides an earlier one of the same kind, so a new link can catch up by applying all
        earlier commands in order."""
        if name == "message_faults":
            self.message_faults = MessageFaults._make(arguments)
        elif name == "cut":
            for direction in DIRECTIONS[arguments[0]]:
                self.directions[direction].is_cut = True
        elif name == "heal":
            self.is_silent = False
            for state in self.directions:
                state.is_cut = False
        elif name == "delay":
            for direction in DIRECTIONS[arguments[0]]:
                self.directions[direction].delay = arguments[1]
        elif name == "limit":
            for state in self.directions:
                state.bandwidth = arguments[0]
        else:
            self.refuses_connections = name == "refuse"

    def counts(self) -> Counts:
        request, reply = self.directions
        requests = (*request.counts, request.received_bytes)
        replies = (*reply.counts, reply.delivered_bytes)
        return Counts._make((*requests, *replies, self.replies_dropped))


RULES = ("message_faults", "cut", "heal", "delay", "limit", "refuse", "accept")


class Links:
    """The links, and the rules given so far, which also apply to links that are created later."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._links: dict[tuple[str, str], Link] = {}
        self._rules: dict[tuple[str, str, str, str], tuple[Any, ...]] = {}

    def __iter__(self) -> Iterator[Link]:
        return iter(self._links.values())

    def get(self, source: str, destination: str) -> Link | None:
        return self._links.get((source, destination))

    def create(self, source: str, destination: str) -> Link:
        """Create a link, and apply all rules to it."""
        link = Link(self._seed, len(self._links), source, destination)
        self._links[source, destination] = link
        for (name, *pattern, _), arguments in self._rules.items():
            if matches(link, *pattern):
                link.apply_rule(name, arguments)
        return link

    def matching(self, source: str, destination: str) -> list[Link]:
        return [link for link in self if matches(link, source, destination)]

    def add_rule(self, name: str, source: str, destination: str, *arguments: Any) -> None:
        """Store a rule and apply it to all matching links."""
        direction = arguments[0] if name in ("cut", "delay") else ""
        key = name, source, destination, direction
        # A repeated rule replaces the earlier one, so there are few rules; it moves to the
        # end, because the last one wins.
        self._rules.pop(key, None)
        self._rules[key] = arguments
        for link in self.matching(source, destination):
            link.apply_rule(name, arguments)


def matches(link: Link, source: str, destination: str) -> bool:
    """Return whether the names of a rule, where `*` means all, match the link."""
    if link.source in CLIENT_SOURCES:
        return False
    return source in ("*", link.source) and destination in ("*", link.destination)


def kind_and_size(message: Message) -> tuple[int | None, int]:
    """Return a message's kind and the size of its body. For a message that is not in engine's
    envelope format, return None and its whole size."""
    raw, start = message
    size = len(raw) - start
    if size < envelope.HEADER.size or not raw.startswith(envelope.MAGIC, start):
        return None, size
    return raw[start + KIND_OFFSET], size - envelope.HEADER.size
