"""Reporting of a gateway's subscriber counts to the leaders of all groups, which need them to
answer PUBLISH and PUBSUB.

The gateway's polls for published messages (`message_feeds`) keep these counts from expiring at a
leader, and reveal when a leader lacks them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any

from engine.redis.executor.requests import SUBSCRIPTIONS
from engine.redis.store.forwarder import Forwarder
from engine.redis.store.in_flight_frame import Route
from engine.redis.store.task_frames import TaskFrame
from engine.sansio import NEVER, Nanos

NAMES_MAX = 1000
"""Maximal number of channels and patterns in one report of subscriber counts."""

Subscription = tuple[int, bytes]
"""A channel or a pattern that clients subscribe to: (`CHANNELS` or `PATTERNS`, its name)."""


class _Group:
    """Progress of reporting this gateway's subscriber counts to one group. Only one report is in
    flight at a time."""

    def __init__(self, route: Route) -> None:
        self.route, self.sequence = route, 0
        self.unreported: dict[Subscription, None] = {}
        self.changes = 0
        """How many of this gateway's subscription changes the group's leader has acknowledged."""
        self.is_active = self.is_busy = False
        """`is_active` is True while the group answers and accepts reports. `is_busy` is True while
        a report is in flight."""
        self.starts_anew = True


class SubscriberReports:
    """Reports a gateway's subscriber counts to the leader of each group. It implements
    `engine.redis.store.forwarder.Sender`. `on_reported` is called with a group's number whenever
    `sequence_at` changes for that group."""

    def __init__(self, forwarder: Forwarder, on_reported: Callable[[int], None]) -> None:
        self._forwarder, self._on_reported = forwarder, on_reported
        self._counts: dict[Subscription, int] = {}
        self._groups: dict[int, _Group] = {}
        self._changes = 0
        self._callbacks: deque[tuple[int, Callable[[], None]]] = deque()

    def set_count(self, subscription: Subscription, count: int) -> None:
        """Record how many clients of this gateway subscribe to a channel or a pattern, and schedule
        a report to the groups."""
        self._counts[subscription], self._changes = count, self._changes + 1
        if not count:
            del self._counts[subscription]
        for group in self._groups.values():
            if group.is_active:
                group.unreported[subscription] = None
        self._forwarder.wake(self)

    def when_reported(self, callback: Callable[[], None]) -> None:
        """Call `callback` once every reachable group has acknowledged the current subscriber
        counts."""
        self._callbacks.append((self._changes, callback))
        self._call_back()

    def sequence_at(self, group: int) -> int:
        """Return the sequence number of the last report that a group has acknowledged, which its
        leader should therefore have; 0 if there is none."""
        return self._groups[group].sequence if group in self._groups else 0

    def on_feed(self, route: Route, has_reports: bool | None) -> None:
        """Handle what the end of a poll for published messages shows about the group at `route`.
        `has_reports` is True if the group's leader has this gateway's subscriber counts. If it is
        False, send all counts again. It is None if the group did not answer, or is no longer
        polled."""
        group = self._groups.get(route.group) or self._groups.setdefault(route.group, _Group(route))
        if not (has_reports and group.is_active):
            group.is_active, group.starts_anew = has_reports is not None, True
            self._forwarder.wake(self)
            self._call_back()

    def due_at(self, now: Nanos) -> Nanos:
        return now if any(map(_is_due, self._groups.values())) else NEVER

    def send_due(self, now: Nanos) -> None:
        for group in filter(_is_due, self._groups.values()):
            if group.starts_anew:
                group.starts_anew, group.sequence = False, 0
                group.unreported = dict.fromkeys(self._counts)
                self._on_reported(group.route.group)
            names = list(islice(group.unreported, NAMES_MAX))
            for name in names:
                del group.unreported[name]
            counts: Any = [(*name, self._counts.get(name, 0)) for name in names]
            changes = group.changes if group.unreported else self._changes
            on_done, sequence = partial(self._on_done, group, changes), (b"", group.sequence + 1)
            frame = TaskFrame(
                self._forwarder, group.route, SUBSCRIPTIONS, sequence, counts, {}, on_done
            )
            self._forwarder.add(frame, now)
            group.is_busy = True

    def _on_done(
        self, group: _Group, changes: int, frame: TaskFrame, error: bytes, _: Nanos
    ) -> None:
        group.is_busy = False
        if error:
            group.is_active = False
        elif frame.results and frame.results[0]:
            group.sequence, group.changes = group.sequence + 1, changes
            self._on_reported(group.route.group)
        else:
            group.starts_anew = True
        self._forwarder.wake(self)
        self._call_back()

    def _call_back(self) -> None:
        active = [group.changes for group in self._groups.values() if group.is_active]
        reported = min(active, default=self._changes)
        while self._callbacks and self._callbacks[0][0] <= reported:
            self._callbacks.popleft()[1]()


def _is_due(group: _Group) -> bool:
    return group.is_active and not group.is_busy and (group.starts_anew or bool(group.unreported))
