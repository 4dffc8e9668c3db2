"""The view service without I/O: see `engine.labs.views` for the rules.

Whether to advance to the next view is checked after every event, and when a server's ping timeout
expires.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from engine.labs.views.messages import NO_SERVER, PING_INTERVAL, GetView, Ping, View
from engine.record import Record
from engine.sansio import Event, Link, LoopStalled, Nanos, Ready, Received, Send

DEAD_AFTER_PINGS = 5
SERVERS_MAX = 1024
"""Maximum number of servers that the view service tracks. Further servers get answers to their
pings, but are never given a role."""
NAME_CHARACTERS_MAX = 512


class Config(Record):
    """Configuration: a server is dead after `dead_after` without a ping."""

    dead_after: Nanos = DEAD_AFTER_PINGS * PING_INTERVAL


class ServerState(Record):
    """What the view service remembers from a server's last ping."""

    last_ping: int
    incarnation: int
    view_number: int
    last_seen_at: Nanos


class ViewService:
    """State machine of the view service, which appoints a primary and a backup.

    Invariants: the view number only grows, in steps of 1. The primary of a view was the primary or
    the ready backup of the view before. `acknowledged` is true only if the primary has pinged this
    view's number, in the incarnation that the view names. `ready_backup` means the same for the
    backup.
    """

    def __init__(self, config: Config, rng: random.Random) -> None:
        # Every core gets an `rng`; this one needs no random numbers.
        self.config = config
        self.number, self.primary, self.backup = 0, NO_SERVER, NO_SERVER
        self.acknowledged = self.ready_backup = False
        self._incarnations: dict[str, int] = {}
        self._crashed: set[str] = set()
        self._servers: dict[str, ServerState] = {}
        self._sends: list[Send] = []

    # --- core interface --------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        """Handle pings, remove dead servers, and advance to the next view if possible."""
        requests: list[tuple[Link, int]] = []
        for event in events:
            if isinstance(event, LoopStalled) and event.delay > self.config.dead_after // 2:
                self._on_loop_stalled(now)
            if not isinstance(event, Received):
                continue
            link, message = event
            if isinstance(message, Ping) and link.role == "server":
                self._on_ping(now, message)
            if isinstance(message, Ping | GetView):
                requests.append((link, message.request_id))
        self._remove_dead(now)
        self._advance(now)
        primary = self.primary, self._incarnations.get(self.primary, 0)
        backup = self.backup, self._incarnations.get(self.backup, 0)
        for link, number in requests:
            self._sends.append(Send(link, View(number, self.number, *primary, *backup)))

    def ready(self) -> Ready:
        sends, self._sends = tuple(self._sends), []
        dead_after = self.config.dead_after
        dead_at = [server.last_seen_at + dead_after for server in self._servers.values()]
        return Ready(sends=sends, wake_at=min(dead_at, default=None))

    def check(self) -> None:
        """Assert that the current view and the set of crashed servers are consistent."""
        assert (self.number == 0) == (self.primary == NO_SERVER), (self.number, self.primary)
        assert self.primary != self.backup or self.number == 0, self.primary
        assert self._crashed <= {self.primary, self.backup}, self._crashed

    # --- servers ---------------------------------------------------------------------------------

    def _on_ping(self, now: Nanos, ping: Ping) -> None:
        name, previous = ping.server, self._servers.get(ping.server)
        if not 0 < len(name) <= NAME_CHARACTERS_MAX:
            return
        if previous is None:
            if len(self._servers) >= SERVERS_MAX:
                return
        elif ping.request_id <= previous.last_ping:
            return  # a delayed duplicate would make the server look as if it had restarted
        self._servers[name] = ServerState(ping.request_id, ping.incarnation, ping.view_number, now)
        if name not in (self.primary, self.backup):
            return
        if self.number == 1 and not self.acknowledged:
            self._incarnations[name] = ping.incarnation  # it has not served yet, so no data is lost
        had_view = previous is not None and previous.view_number > 0
        if self._incarnations[name] != ping.incarnation or (ping.view_number == 0 and had_view):
            self._crashed.add(name)
        elif ping.view_number == self.number:
            self.acknowledged |= name == self.primary
            self.ready_backup |= name == self.backup

    def _remove_dead(self, now: Nanos) -> None:
        for name, server in list(self._servers.items()):
            if now - server.last_seen_at >= self.config.dead_after:
                del self._servers[name]

    def _on_loop_stalled(self, now: Nanos) -> None:
        """Give all servers time to ping again, because pings during the stall were not received."""
        for name, server in self._servers.items():
            self._servers[name] = server._replace(last_seen_at=now)

    # --- views -----------------------------------------------------------------------------------

    def _is_alive(self, name: str) -> bool:
        return name in self._servers and name not in self._crashed

    def _pick_spare(self) -> str:
        """Return a server that could become the backup, or `NO_SERVER`. It either has no role in
        the current view, or has lost its role by restarting."""
        for name in self._servers:
            if name not in (self.primary, self.backup) or name in self._crashed:
                return name
        return NO_SERVER

    def _advance(self, now: Nanos) -> None:
        if self.number == 0:
            first = next(iter(self._servers), NO_SERVER)
            if first != NO_SERVER:
                self._next_view(first, NO_SERVER)
        elif self.acknowledged:
            if not self._is_alive(self.primary):
                if self._is_alive(self.backup) and self.ready_backup:
                    self._next_view(self.backup, self._pick_spare())
            elif not self._is_alive(self.backup) and not self._may_need_backup(now):
                spare = self._pick_spare()
                if spare != NO_SERVER or self.backup != NO_SERVER:
                    self._next_view(self.primary, spare)

    def _may_need_backup(self, now: Nanos) -> bool:
        """Return whether a backup that has stopped pinging must stay in the view until the
        primary's next ping.

        The primary may have died too. If only the backup then returned, a new view without it would
        never be acknowledged.
        """
        is_silent = self.backup != NO_SERVER and self.backup not in self._servers
        return is_silent and self._servers[self.primary].last_seen_at < now

    def _next_view(self, primary: str, backup: str) -> None:
        self.number += 1
        self.primary, self.backup = primary, backup
        self.acknowledged = self.ready_backup = False
        self._crashed.clear()
        members = (name for name in (primary, backup) if name != NO_SERVER)
        self._incarnations = {name: self._servers[name].incarnation for name in members}
