"""Watches of a client: keeps each on a server, whether or not its events are being read.

A lost request or event is not sent again, and there may be no later event that reveals the gap.
Restarting every watch periodically would cost too much where there are many. So each server is
asked once a second for the number of our watches and for a checksum over their positions. If it
differs from ours, all watches of that server are started again.

Each server also reports how far our watches are complete (`WatchProgress`), so that one without
events does not resume from a revision that was compacted long ago. Neither the check nor a report
costs anything for a watch that has not changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from itertools import islice
from typing import Any

from engine.kv.client.watches.watch import CREDIT, Progress, WatchState
from engine.kv.messages import (
    WANTS_PROGRESS,
    GetWatchStatus,
    Watch,
    WatchEvents,
    WatchProgress,
    WatchStatus,
    watch_checksum,
)
from engine.sansio import NEVER, SECOND, Nanos

CHECK_INTERVAL: Nanos = SECOND
"""Interval of the status checks. A server that has not responded by the next one is considered
failed."""
RETRY_DELAY: Nanos = SECOND // 50
"""Delay of watches that were refused, that find no server, or that exceed `STARTS_MAX`."""
STARTS_MAX = 1024
"""Maximum number of watches that are sent at once: a full queue would drop them."""
WATCH_MESSAGES = WatchEvents, WatchStatus, WatchProgress
"""Classes of the messages for `WatchRegistry.on_message`."""


class ServerWatches:
    """Our watches on one server, as that server should have them."""

    def __init__(self) -> None:
        self.rows: dict[int, tuple[int, int]] = {}
        """Last received revision and remaining credit, by the number of the watch."""
        self.checksum = 0
        self.unanswered: int | None = None
        """Number of the status request without a response."""
        self.has_changed = False
        """Set if watches were sent after the status request; its response cannot be compared."""
        self.progress: Progress | None = None
        """Reports that were requested; None if they have to be requested again."""

    def set_row(self, number: int, row: tuple[int, int] | None) -> None:
        """Add or replace the row of a watch; None removes it."""
        if (old := self.rows.pop(number, None)) is not None:
            self.checksum -= watch_checksum(number, *old)
        if row is not None:
            self.rows[number] = row
            self.checksum += watch_checksum(number, *row)


class WatchRegistry:
    """Watches of a `ClientCore`, which calls `check`, `send_watches` and `take_sends` at
    `due_at`."""

    def __init__(self, new_number: Callable[[], int]) -> None:
        self._new_number = new_number
        self.due_at: Nanos = NEVER
        """Time at which there is something to send."""
        self.is_unserved = False
        """Set while watches wait for a connection to any server."""
        self._watches: dict[int, WatchState] = {}
        self._servers: dict[str, ServerWatches] = {}
        self._unsent: dict[int, WatchState] = {}
        self._paused: dict[int, WatchState] = {}
        """Watches without credit, which is renewed once their events are read."""
        self._sends: list[tuple[str, Any]] = []
        self._send_at: Nanos = 0
        self._check_at: Nanos = NEVER

    @property
    def has_watches(self) -> bool:
        return bool(self._watches)

    def start(
        self,
        start: bytes,
        end: bytes | None,
        after: int,
        on_ready: Callable[[], None] | None = None,
    ) -> WatchState:
        """Start a watch with the next step."""
        number = self._new_number()
        watch = WatchState(Watch(number, start, end, after, CREDIT), on_ready)
        self._watches[number] = watch
        self._restart([number])
        return watch

    def poll(self, watch: WatchState) -> bool:
        """Return whether a watch has an event. Raises Compacted."""
        if watch.has_events:
            return True
        if watch.error is not None:
            raise watch.error
        if self._paused.pop(watch.request.number, None) is not None:
            self._restart([watch.request.number])
        return False

    def cancel(self, watch: WatchState) -> None:
        """End a watch, also on its server."""
        for table in (self._watches, self._unsent, self._paused):
            table.pop(watch.request.number, None)
        self._cancel_on_server(watch)

    def _restart(self, numbers: Iterable[int]) -> None:
        self._unsent.update({number: self._watches[number] for number in numbers})
        self.due_at = min(self.due_at, self._send_at)

    def _cancel_on_server(self, watch: WatchState) -> None:
        if watch.server:
            self._send(watch.server, watch.request._replace(credit=0))
            self._remove_from_server(watch)

    def _remove_from_server(self, watch: WatchState) -> None:
        held = self._servers[watch.server]
        held.set_row(watch.request.number, None)
        held.has_changed = True
        if not held.rows:
            del self._servers[watch.server]
        watch.server = ""
        watch.follow(None)

    def _send(self, server: str, message: Any) -> None:
        self._sends.append((server, message))
        self.due_at = 0

    # --- input ------------------------------------------------------------------------------------

    def on_message(self, server: str, message: Any) -> None:
        """Handle one of `WATCH_MESSAGES`."""
        held = self._servers.get(server)
        if type(message) is WatchEvents:
            self._on_events(held, message)
        elif held is not None and type(message) is WatchStatus:
            self._on_status(held, message)
        elif held is not None:
            self._on_progress(server, held, message)

    def _on_events(self, held: ServerWatches | None, message: WatchEvents) -> None:
        number = message.number
        watch = self._watches.get(number)
        if watch is None:
            return
        if held is not None and (row := held.rows.get(number)) is not None:
            held.set_row(number, (message.after, row[1] - 1))
        if not watch.handle(message):
            self._restart([number])
        elif watch.error is not None:
            self.cancel(watch)
        elif watch.credit <= 0:
            self._paused[number] = watch

    def _on_status(self, held: ServerWatches, status: WatchStatus) -> None:
        """Start the watches of a server again if its status differs from ours."""
        if held.unanswered != status.number:
            return
        held.unanswered = None
        is_equal = (len(held.rows), held.checksum) == (status.watch_count, status.checksum)
        if not is_equal and not held.has_changed:
            held.progress = None
            self._restart(held.rows)

    def _on_progress(self, server: str, held: ServerWatches, report: WatchProgress) -> None:
        progress = held.progress
        if progress is None or report.number != progress.number:
            return
        if report.sequence != progress.sequence:  # the lost report may have excluded a watch
            held.progress, self.due_at = None, 0
            return
        for number, since in report.changed:
            if number in held.rows:
                watch = self._watches[number]
                watch.follow(progress if 0 <= since <= watch.position else None)
            elif since >= 0:  # our cancellation may have been lost
                self._send(server, Watch(number, b"", None, 0, 0))
        progress.sequence, progress.revision = report.sequence + 1, report.revision

    def on_refused(self, server: str, numbers: Iterable[int], now: Nanos) -> bool:
        """Send the watches that a server has refused again, after a delay. Return whether any of
        these numbers was that of a watch."""
        held = self._servers.get(server)
        if held is None or not (refused := [number for number in numbers if number in held.rows]):
            return False
        held.progress, self._send_at = None, now + RETRY_DELAY
        self._on_lost(refused)
        return True

    def on_link_change(self, server: str, connected: bool) -> None:
        """Send the watches of a server that has disconnected to another one."""
        if not connected and server in self._servers:
            self._on_lost([*self._servers[server].rows])
        elif connected and self.is_unserved:
            self._send_at = self.due_at = 0

    def _on_lost(self, numbers: list[int]) -> None:
        for number in numbers:
            self._remove_from_server(self._watches[number])
        self._restart(numbers)

    # --- output -----------------------------------------------------------------------------------

    def check(self, now: Nanos, preferred: str, connected: Set[str]) -> list[str]:
        """Request the status of each server if that is due, and return those that did not respond
        to the last request.

        Their watches are started again, and so are those that are not on the preferred server while
        that one is connected.
        """
        if now < self._check_at:
            return []
        self._check_at = now + CHECK_INTERVAL
        for watch in [*self._paused.values()]:
            self.poll(watch)
        unresponsive = [name for name, held in self._servers.items() if held.unanswered is not None]
        for server, held in self._servers.items():
            if held.progress is not None and not held.progress.sequence:
                held.progress = None
            if server in unresponsive or (server != preferred and preferred in connected):
                held.unanswered = None
                self._restart(held.rows)
            else:
                held.unanswered, held.has_changed = self._new_number(), False
                self._send(server, GetWatchStatus(held.unanswered))
        return unresponsive

    def send_watches(self, now: Nanos, choose_server: Callable[[], str]) -> None:
        """Send the watches that are due to the server that `choose_server` returns, "" if none is
        connected."""
        if not self._unsent or now < self._send_at:
            return
        server = choose_server()
        self.is_unserved = not server
        for number in [*islice(self._unsent, STARTS_MAX if server else 0)]:
            self._send_watch(server, self._unsent.pop(number))
        if self._unsent:
            self._send_at = now + RETRY_DELAY

    def _send_watch(self, server: str, watch: WatchState) -> None:
        number = watch.request.number
        watch.follow(None)
        if not watch.has_events:
            watch.credit = CREDIT
            self._paused.pop(number, None)
        if watch.server != server or watch.credit <= 0:
            self._cancel_on_server(watch)
        if watch.credit <= 0:
            return
        if server not in self._servers:
            self._servers[server] = ServerWatches()
        watch.server, held = server, self._servers[server]
        held.set_row(number, (watch.request.after, watch.credit))
        held.has_changed = True
        self._send(server, watch.request._replace(credit=watch.credit))

    def take_sends(self, now: Nanos) -> list[tuple[str, Any]]:
        """Return the messages to send, each with its server, and set `due_at`."""
        for server, held in self._servers.items():
            if held.progress is None:
                held.progress = Progress(self._new_number() | WANTS_PROGRESS)
                self._send(server, GetWatchStatus(held.progress.number))
        self._check_at = min(self._check_at, now + CHECK_INTERVAL) if self._watches else NEVER
        self.is_unserved = self.is_unserved and bool(self._unsent)
        self.due_at = min(self._check_at, self._send_at if self._unsent else NEVER)
        sends, self._sends = self._sends, []
        return sends
