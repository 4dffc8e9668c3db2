"""Client side of a watch: its position, and the events that were received but not yet read."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from engine.kv.client.kinds import kind_of, with_kind
from engine.kv.containers import VERSION_MASK
from engine.kv.messages import Watch, WatchEvents
from engine.kv.state.event_history import Compacted
from engine.record import Record

CREDIT = 16
"""Number of event messages that a watch buffers. It receives no more until the program has read
their events."""


class Event(Record):
    """Change of a key at a revision: a write, or with `deleted` a deletion."""

    revision: int
    key: bytes
    deleted: bool
    value: bytes
    created: int
    version: int

    @property
    def kind(self) -> str:
        """Return the type of data that the key holds after a write, such as "string" or "hash"; ""
        for a deletion."""
        return "" if self.deleted else kind_of(self.value)


class Progress:
    """Revision up to which one server has reported (`WatchProgress`) that it has sent all events.
    All of the client's watches that are up to date on that server share this object, so one report
    advances them all."""

    __slots__ = ("number", "revision", "sequence")

    def __init__(self, number: int) -> None:
        self.number, self.revision = number, 0
        self.sequence = 0
        """Sequence number of the next report."""


class WatchState:
    """State of one watch, which `WatchRegistry` starts and keeps on a server.

    The watch resumes on another replica after its `position`, so each revision is delivered once.
    `on_ready` is called when it gets events or an error.
    """

    def __init__(self, request: Watch, on_ready: Callable[[], None] | None) -> None:
        self.request, self._on_ready = request, on_ready
        self.server = ""
        """Server that holds the watch, or ""."""
        self.credit = request.credit
        """Number of further event messages that the watch accepts before the program must read its
        events. The server may have been allowed fewer."""
        self.error: Compacted | None = None
        """Error to raise once the program has read the events that were received before it."""
        self.progress: Progress | None = None
        self._events: deque[Event] = deque()
        self._read_revision = request.after

    @property
    def position(self) -> int:
        """Return the revision up to which all events were received."""
        after = self.request.after
        return after if self.progress is None else max(after, self.progress.revision)

    @property
    def delivered_revision(self) -> int:
        """Return the revision up to which `next_event` has returned all events."""
        return self._read_revision if self._events else self.position

    @property
    def has_events(self) -> bool:
        """Return whether `next_event` has an event."""
        return bool(self._events)

    def next_event(self) -> Event:
        """Return the next received event."""
        event = self._events.popleft()
        if not self._events or self._events[0].revision != event.revision:
            self._read_revision = event.revision
        return event

    def follow(self, progress: Progress | None) -> None:
        """Make the watch count the revision in `progress` as reached from now on. The server raises
        it by reporting that there were no further events. With None, stop doing so, but keep the
        revision reached so far."""
        if self.position > self.request.after:
            self.request = self.request._replace(after=self.position)
        self.progress = progress

    def handle(self, message: WatchEvents) -> bool:
        """Buffer the events of a message from the server. Return False if an earlier message was
        lost or this one is outdated, so that the watch has to be restarted."""
        position = self.position
        if message.since > position or 0 < message.compacted <= position:
            return False  # an earlier message was lost, or this one is outdated
        self.credit -= 1
        if message.compacted:
            self.error = Compacted(message.compacted)
        elif message.after > position:
            if not self._events:
                self._read_revision = position
            # A lagging replica may resend events that another replica already sent.
            self._events += [
                Event(*event) if event[5] <= VERSION_MASK else Event(*with_kind(event, 3, 5))
                for event in message.events
                if event[0] > position
            ]
            self.request = self.request._replace(after=message.after)
        if self._on_ready is not None and (self._events or self.error):
            self._on_ready()
        return True
