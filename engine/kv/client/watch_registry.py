"""Registry of the servers that hold a client's watches, with a periodic check for lost messages.

A lost request or event is not sent again, and there may be no later event that reveals the gap.
Restarting every watch periodically would cost too much where there are many. So each server is
asked once a second for the number of our watches and for a checksum over their positions. If it
differs from ours, all watches of that server are *stale* and are started again.
"""

from __future__ import annotations

from collections.abc import Set

from engine.kv.messages import GetWatchStatus, Watch, WatchEvents, WatchStatus, watch_checksum
from engine.sansio import NEVER, SECOND, Nanos

CHECK_INTERVAL: Nanos = SECOND
"""Interval of the status checks. A server that has not responded by the next one is considered
failed."""


class WatchRegistry:
    """Server, last received revision and remaining credit of each watch, by its number."""

    def __init__(self) -> None:
        self.stale: set[int] = set()
        self._rows: dict[int, tuple[str, int, int]] = {}
        self._unanswered: dict[str, int] = {}
        """Status requests without a response, by server."""
        self._changed_since_check: set[str] = set()
        """Servers whose watches changed since the status request; their response cannot be
        compared."""
        self._check_at: Nanos = 0

    @property
    def has_watches(self) -> bool:
        return bool(self._rows)

    def server_of(self, number: int) -> str:
        """Return the server that holds a watch, or "" if none does."""
        row = self._rows.get(number)
        return row[0] if row is not None else ""

    def on_watch_sent(self, server: str, request: Watch, now: Nanos) -> None:
        if not self._rows:
            self._check_at = max(self._check_at, now + CHECK_INTERVAL)
        self._rows[request.number] = server, request.after, request.credit
        self._changed_since_check.add(server)
        self.stale.discard(request.number)

    def on_watch_cancelled(self, server: str, number: int) -> None:
        """Remove a watch that the client has cancelled."""
        if server and self.server_of(number) == server:
            self._changed_since_check.add(server)
            del self._rows[number]
            self.stale.discard(number)

    def on_events(self, server: str, message: WatchEvents) -> None:
        row = self._rows.get(message.number)
        if row is None or row[0] != server:
            return
        if message.compacted:
            del self._rows[message.number]
        else:
            self._rows[message.number] = server, message.after, row[2] - 1

    def on_disconnect(self, server: str) -> None:
        """Forget the open status request of a server that has disconnected."""
        self._unanswered.pop(server, None)

    # --- status check -----------------------------------------------------------------------------

    @property
    def check_at(self) -> Nanos:
        """Return the time of the next status check, or NEVER without watches."""
        return self._check_at if self._rows else NEVER

    def check(self, now: Nanos, preferred: str, connected: Set[str]) -> tuple[list[str], list[str]]:
        """Return the servers to send `get_status` to, and those that did not respond.

        The watches of a server that did not respond are marked stale, and so are those that are not
        on the preferred server while that one is connected.
        """
        self._check_at = now + CHECK_INTERVAL
        by_server: dict[str, list[int]] = {}
        for number, (server, _, _) in self._rows.items():
            by_server.setdefault(server, []).append(number)
        to_check, unresponsive = [], []
        for server, numbers in by_server.items():
            if server in self._unanswered:
                unresponsive.append(server)
            if server in self._unanswered or (server != preferred and preferred in connected):
                self._unanswered.pop(server, None)
                self.stale.update(numbers)
            elif server in connected:
                to_check.append(server)
        return to_check, unresponsive

    def get_status(self, server: str, number: int) -> GetWatchStatus:
        """Return the status request for a server."""
        self._unanswered[server] = number
        self._changed_since_check.discard(server)
        return GetWatchStatus(number)

    def on_status(self, server: str, status: WatchStatus) -> None:
        """Compare a server's watch status with our own and mark its watches stale if they
        differ."""
        if self._unanswered.get(server) != status.number:
            return
        del self._unanswered[server]
        watches = [(number, *row[1:]) for number, row in self._rows.items() if row[0] == server]
        checksum = sum([watch_checksum(*watch) for watch in watches])
        is_equal = (len(watches), checksum) == (status.watch_count, status.checksum)
        if not is_equal and server not in self._changed_since_check:
            self.stale.update([watch[0] for watch in watches])
