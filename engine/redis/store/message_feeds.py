"""Fetching of published messages from all groups, while the gateway has subscribers.

The gateway runs one long poll, a *feed*, per group. Each poll asks the group's leader for the
messages after a given log index. So a change of leader neither loses nor repeats a message, unless
the gateway falls further behind than the replicas keep messages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from engine.redis.executor.requests import FEED, REPORTED
from engine.redis.store.forwarder import Forwarder
from engine.redis.store.group_connections import GroupConnections
from engine.redis.store.subscriber_reports import SubscriberReports
from engine.redis.store.task_frames import TaskFrame
from engine.sansio import NEVER, SECOND, Nanos

LINGER: Nanos = 60 * SECOND
"""Time for which the gateway keeps polling for published messages after its last subscriber has
left. Some programs unsubscribe and subscribe again all the time."""
_LATEST, _EARLIEST = 0, 1


class MessageFeeds:
    """Long polls with which a gateway fetches the published messages of all groups. `on_messages`
    is called with (channel, message) pairs in order, and `on_gap` if messages have been lost."""

    def __init__(
        self,
        forwarder: Forwarder,
        connections: GroupConnections,
        on_messages: Callable[[Sequence[tuple[bytes, bytes]]], None],
        on_gap: Callable[[], None],
    ) -> None:
        self._forwarder, self._connections = forwarder, connections
        self._on_messages, self._on_gap = on_messages, on_gap
        self._sequences: dict[int, int] = {}
        """For each group that is being polled, the log position from which the pending poll asks
        for messages."""
        self._frames: dict[int, TaskFrame] = {}
        self.reports = SubscriberReports(forwarder, self._note_report)
        self._paused: dict[int, int] = {}
        """For each group that is not being polled, for example because it has left and does not
        answer, the log position at which to resume."""
        self._callbacks: list[Callable[[bytes], None]] = []
        self._needed_until: Nanos = 0

    def start(self, on_ready: Callable[[bytes], None], now: Nanos) -> None:
        """Start polling all groups for messages, unless that is running already. Call `on_ready`
        with b"" once every message published from then on is certain to arrive, or with an error
        reply."""
        self._needed_until = NEVER
        self._callbacks.append(on_ready)
        if self._sequences:
            self._follow_new_groups(now)
        else:
            self._paused.clear()
            for group in self._connections.all_groups:
                self._request(group, _LATEST, now)
        self._report(b"")

    def stop(self, now: Nanos) -> None:
        """Record that the gateway has no subscribers left. Polling ends after `LINGER`, unless a
        client subscribes before then."""
        if not self._callbacks:
            self._needed_until = min(self._needed_until, now + LINGER)

    def _report(self, error: bytes) -> None:
        active = self._connections.active_groups
        if error or all(self._sequences.get(group, _EARLIEST) != _LATEST for group in active):
            callbacks, self._callbacks = self._callbacks, []
            for callback in callbacks:
                callback(error)

    def _follow_new_groups(self, now: Nanos) -> None:
        """Request the published messages of groups that have joined or are reachable again. That
        includes groups that have left, which serve their shards until others take them over."""
        connections = self._connections
        for group in connections.all_groups - self._sequences.keys():
            if group in connections.active_groups or connections.leader_of(group, now):
                self._request(group, self._paused.pop(group, _EARLIEST), now)

    def _request(self, group: int, sequence: int, now: Nanos) -> None:
        self._sequences[group] = sequence
        route, on_done = self._forwarder.route_to_group(group), partial(self._on_done, group)
        frame = TaskFrame(self._forwarder, route, FEED, (b"", sequence), (), {}, on_done)
        self._frames[group] = frame
        self._note_report(group)
        self._forwarder.add(frame, now)

    def _note_report(self, group: int) -> None:
        self._frames[group].set_notes({REPORTED: self.reports.sequence_at(group).to_bytes(8)})

    def _on_done(self, group: int, frame: TaskFrame, error: bytes, now: Nanos) -> None:
        sequence, active = self._sequences.pop(group), self._connections.active_groups
        results = None if error else frame.results
        takes_reports = results is not None and now < self._needed_until
        self.reports.on_feed(frame.route, results[3] if results and takes_reports else None)
        if now >= self._needed_until:
            self._paused[group] = _LATEST
            return
        if results is None and group not in active:
            self._paused[group] = sequence
            return
        self._request(group, sequence if results is None else results[0] + 1, now)
        self._follow_new_groups(now)
        if results is not None:
            if not results[1]:
                self._on_gap()
            self._on_messages(results[2])
        if self._callbacks:
            self._report(error if sequence == _LATEST else b"")
