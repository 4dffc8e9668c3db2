"""Watches of a client: keeps each on a server, whether or not its events are being read.

A lost request or event is not sent again, and there may be no later event that reveals the gap.
Restarting every watch periodically would cost too much where there are many. So each server is
asked once a second for the number of our watches and for a checksum over their positions. If it
differs from ours, all watches of that server are started again.

Each server also reports up to which revision our watches have all events (`WatchProgress`), so that
a watch without events does not resume from a revision that was compacted long ago. Neither the
check nor a report costs anything for a watch that has not changed.

Two limits keep unread events from piling up. A watch accepts `CREDIT` messages until the program
reads them. Its server is allowed only a share of these messages at a time, from the `CreditBudget`
of the connection, and the next share once the client has received them. So an unread watch holds no
credit that others need.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from itertools import islice
from typing import Any

from engine.errors import RefusedError
from engine.kv.client.watches.server_watches import CreditBudget, ServerWatches
from engine.kv.client.watches.watch import CREDIT, Progress, WatchState
from engine.kv.messages import (
    WANTS_PROGRESS,
    WATCHES_MAX,
    GetWatchStatus,
    Watch,
    WatchEvents,
    WatchProgress,
    WatchStatus,
)
from engine.sansio import NEVER, SECOND, Nanos

CHECK_INTERVAL: Nanos = SECOND
"""Interval at which each server is asked for the status of the client's watches. A server that has
sent nothing by the next check, not even over the control connection, is considered failed."""
CONTROL_AFTER: Nanos = SECOND // 10
"""Time after a check at which a silent server is asked over the control connection, since its
answer may be waiting behind large events."""
RETRY_DELAY: Nanos = SECOND // 50
"""Delay before watches are sent again after a server has refused them, no server was connected, or
more than `STARTS_MAX` were waiting."""
STARTS_MAX = 1024
"""Maximum number of watch requests that are sent at once. At most twice as many may be unconfirmed
at one server, since a full queue would drop further ones."""
WATCH_MESSAGES = WatchEvents, WatchStatus, WatchProgress
"""Classes of the messages for `WatchRegistry.on_message`."""


class WatchRegistry:
    """Keeps the watches of a `ClientCore` running on the servers. The core calls `check`,
    `send_watches` and `take_sends` once the time `due_at` is reached."""

    def __init__(self, new_number: Callable[[], int]) -> None:
        self._new_number = new_number
        self.due_at: Nanos = NEVER
        """Time at which the registry next has messages to send."""
        self._control_at: Nanos = NEVER
        self.is_unserved = False
        """Set while watches wait for a connection to any server."""
        self.outage_since: Nanos | None = None
        """Time since which no server serves the watches, as far as is known."""
        self.budget = CreditBudget()
        """Limit on the event messages in flight for the whole connection. In a sharded store,
        `StoreWatch` gives the registries of all shards the same object."""
        self._watches: dict[int, WatchState] = {}
        self._servers: dict[str, ServerWatches] = {}
        self._unsent: dict[int, WatchState] = {}
        self._paused: dict[int, WatchState] = {}
        """Watches that accept no more messages until the program has read their buffered events."""
        self._sends: list[tuple[str, Any]] = []
        self._send_at: Nanos = 0
        self._check_at: Nanos = NEVER

    @property
    def has_watches(self) -> bool:
        return bool(self._watches)

    def check_room(self) -> None:
        """Raise RefusedError if this client already has `WATCHES_MAX` watches, so that a server
        would ignore another one."""
        if len(self._watches) >= WATCHES_MAX:
            raise RefusedError(
                f"This client has {WATCHES_MAX:,} watches, which is the limit: close some, or "
                "watch a prefix instead of single keys."
            )

    def start(
        self,
        start: bytes,
        end: bytes | None,
        after: int,
        on_ready: Callable[[], None] | None = None,
    ) -> WatchState:
        """Create a watch of the keys from `start` to before `end`, for events after the revision
        `after`, and queue its request for sending. Raises RefusedError if the client has too many
        watches."""
        self.check_room()
        number = self._new_number()
        watch = WatchState(Watch(number, start, end, after, CREDIT), on_ready)
        self._watches[number] = watch
        self.budget.watch_count += 1
        self._restart([number])
        return watch

    def poll(self, watch: WatchState) -> bool:
        """Return whether `watch` has an unread event. If it has none, and was paused because its
        buffer was full, ask the server to continue. Raises Compacted if the server no longer has
        the events that the watch needs."""
        if watch.has_events:
            return True
        if watch.error is not None:
            raise watch.error
        if self._paused.pop(watch.request.number, None) is not None:
            self._restart([watch.request.number])
        return False

    def cancel(self, watch: WatchState) -> None:
        """End a watch, also on its server."""
        if watch.request.number in self._watches:
            self.budget.watch_count -= 1
        for table in (self._watches, self._unsent, self._paused):
            table.pop(watch.request.number, None)
        self._cancel_on_server(watch)

    def _restart(self, numbers: Iterable[int]) -> None:
        self._unsent.update({number: self._watches[number] for number in numbers})
        self.due_at = min(self.due_at, self._send_at)

    def _restart_all(self, held: ServerWatches) -> None:
        held.await_status(None)
        held.stale, held.is_silent = set(held.rows), False
        self._restart(held.rows)

    def _cancel_on_server(self, watch: WatchState) -> None:
        if watch.server:
            self._send(watch.server, watch.request._replace(credit=0))
            self._remove_from_server(watch)

    def _remove_from_server(self, watch: WatchState) -> None:
        held = self._servers[watch.server]
        held.set_row(watch.request.number, None)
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
        if held is not None:
            held.is_silent = False
        if type(message) is WatchEvents:
            self._on_events(held, message)
        elif held is not None and type(message) is WatchStatus:
            self._on_status(held, message)
        elif held is not None:
            self._on_progress(server, held, message)

    def on_sign_of_life(self, server: str) -> None:
        """Handle a message which shows that `server` is alive."""
        if (held := self._servers.get(server)) is not None:
            held.is_silent = False

    def _on_events(self, held: ServerWatches | None, message: WatchEvents) -> None:
        number = message.number
        needs_credit = False
        if held is not None:
            needs_credit, self.outage_since = held.count_message(number, message.after), None
        watch = self._watches.get(number)
        if watch is None:
            return
        if not watch.handle(message):
            self._restart([number])
        elif watch.error is not None:
            self.cancel(watch)
        elif watch.credit <= 0:
            self._paused[number] = watch
        elif needs_credit:
            self._restart([number])

    def _on_status(self, held: ServerWatches, status: WatchStatus) -> None:
        """Compare a server's `WatchStatus` with the client's own record, and restart all watches on
        that server if they differ."""
        if status.watch_count:  # a server without a leader responds too, but holds no watches
            self.outage_since = None
        if held.receipt is not None and held.receipt[0] == status.number:
            held.unconfirmed, held.receipt = held.unconfirmed - held.receipt[1], None
            self.due_at = 0
        if held.unanswered != status.number:
            return
        is_equal = held.expected_status() == (status.watch_count, status.checksum)
        held.await_status(None)
        if not is_equal:
            held.progress = None
            self._restart_all(held)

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
        """Schedule the watches that a server has refused to be sent again after a delay.

        Returns whether any of `numbers` belongs to a watch on that server.
        """
        held = self._servers.get(server)
        if held is None or not (refused := [number for number in numbers if number in held.rows]):
            return False
        held.progress, self._send_at = None, now + RETRY_DELAY
        self._on_lost(refused)
        self._note_outage(now)
        return True

    def on_link_change(self, server: str, connected: bool) -> None:
        """Handle a connection that has closed or opened. If it has closed, move its server's
        watches to another server. If it has opened, send the watches that were waiting for a
        server."""
        if not connected and server in self._servers:
            self._on_lost([*self._servers[server].rows])
        elif connected and self.is_unserved:
            self._send_at = self.due_at = 0

    def _on_lost(self, numbers: list[int]) -> None:
        for number in numbers:
            self._remove_from_server(self._watches[number])
        self._restart(numbers)

    def _note_outage(self, now: Nanos) -> None:
        if self.outage_since is None:
            self.outage_since = now

    # --- output -----------------------------------------------------------------------------------

    def check(self, now: Nanos, preferred: str, connected: Set[str]) -> list[str]:
        """Request the status of this client's watches from each server, if a check is due. Return
        the servers that have sent nothing since the last request.

        Three kinds of watches are sent again: those on these silent servers, those on any server
        other than `preferred` if that one is connected, and those that may receive more than their
        share of messages while the `CreditBudget` is exceeded.
        """
        if now < self._check_at:
            return []
        self._check_at, self._control_at = now + CHECK_INTERVAL, now + CONTROL_AFTER
        for watch in [*self._paused.values()]:
            self.poll(watch)
        unresponsive = [name for name, held in self._servers.items() if held.is_silent]
        if unresponsive:
            self._note_outage(now)
        for server, held in self._servers.items():
            if held.progress is not None and not held.progress.sequence:
                held.progress = None
            if held.receipt is not None:  # it may have been lost
                self._send(server, GetWatchStatus(held.receipt[0]))
            if server in unresponsive or (server != preferred and preferred in connected):
                self._restart_all(held)
                continue
            # Repeat an unanswered request, whose response may be queued behind events.
            number = held.unanswered or self._new_number()
            held.await_status(None if held.stale else number)
            held.is_silent = True
            self._send(server, GetWatchStatus(number))
            if self.budget.is_overdrawn:
                share = self.budget.share
                self._restart([one for one, (_, credit) in held.rows.items() if credit > share])
        return unresponsive

    def silent_servers(self, now: Nanos) -> list[str]:
        """Return the servers to ask for a sign of life now."""
        if now < self._control_at:
            return []
        self._control_at = NEVER
        return [server for server, held in self._servers.items() if held.is_silent]

    def send_watches(self, now: Nanos, choose_server: Callable[[], str]) -> None:
        """Send the unsent watches to a server, unless the retry delay is still running.

        `choose_server` returns the server to use, or "" if none is connected.
        """
        if not self._unsent or now < self._send_at:
            return
        server = choose_server()
        self.is_unserved = not server
        if not server:
            self._note_outage(now)
        held = self._servers.get(server)
        room = STARTS_MAX if held is None else min(STARTS_MAX, 2 * STARTS_MAX - held.unconfirmed)
        for number in [*islice(self._unsent, room if server else 0)]:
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
            self._servers[server] = ServerWatches(self.budget)
        watch.server, held = server, self._servers[server]
        held.set_row(number, None)
        credit = self.budget.available(watch.credit)
        held.set_row(number, (watch.request.after, credit))
        held.unconfirmed += 1
        self._send(server, watch.request._replace(credit=credit))

    def take_sends(self, now: Nanos) -> list[tuple[str, Any]]:
        """Return the messages to send, each with its server, and set `due_at`."""
        for server, held in self._servers.items():
            if held.progress is None:
                held.progress = Progress(self._new_number() | WANTS_PROGRESS)
                self._send(server, GetWatchStatus(held.progress.number))
            if held.unconfirmed >= STARTS_MAX and held.receipt is None:
                held.receipt = self._new_number(), held.unconfirmed
                self._send(server, GetWatchStatus(held.receipt[0]))
        self._check_at = min(self._check_at, now + CHECK_INTERVAL) if self._watches else NEVER
        self.is_unserved = self.is_unserved and bool(self._unsent)
        if not self._servers and not self._unsent:
            self.outage_since = None
        self._control_at = self._control_at if self._servers else NEVER
        self.due_at = min(
            self._check_at, self._control_at, self._send_at if self._unsent else NEVER
        )
        sends, self._sends = self._sends, []
        return sends
