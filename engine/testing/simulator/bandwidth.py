"""Limited bandwidth between simulated processes.

Each route, from one process to another, carries `rate` bytes a second. As with TCP, the messages of
a connection queue up and leave in order, and the connections of a route take turns, a packet each.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable

from engine.sansio import SECOND
from engine.testing.simulator.event_queue import EventQueue

PACKET_BYTES = 4096
HEADER_BYTES = 64
"""Bytes that the envelope and TCP add to each message."""

Route = tuple[str, str]
"""Names of the sender and the receiver."""


class _Message:
    def __init__(self, size: int, on_sent: Callable[[], None]) -> None:
        self.unsent, self.on_sent = size, on_sent


class Bandwidth:
    """Queues of all routes. There is no limit while `rate` is 0."""

    def __init__(self, queue: EventQueue) -> None:
        self.rate = 0
        self.sent_bytes: Counter[Route] = Counter()
        """Bytes that were handed to each route while it was limited."""
        self._queue = queue
        self._routes: dict[Route, dict[Hashable, deque[_Message]]] = {}
        """Waiting messages of each busy route, by connection, in the order of their turns."""

    def limit(self, rate: int) -> None:
        """Set the rate of all routes. With 0, all waiting messages leave at once."""
        self.rate = rate
        if not rate:
            routes, self._routes = self._routes, {}
            for connections in routes.values():
                for messages in connections.values():
                    for message in messages:
                        message.on_sent()
                connections.clear()

    def transmit(
        self, route: Route, connection: Hashable, size: int, on_sent: Callable[[], None]
    ) -> None:
        """Call `on_sent` when the last byte of a message has left."""
        if not self.rate:
            on_sent()
            return
        self.sent_bytes[route] += size + HEADER_BYTES
        is_idle = route not in self._routes
        connections = self._routes.setdefault(route, {})
        connections.setdefault(connection, deque()).append(_Message(size + HEADER_BYTES, on_sent))
        if is_idle:
            self._start_packet(route)

    def discard(self, *broken: Hashable) -> None:
        """Drop the waiting messages of these connections."""
        for connections in self._routes.values():
            for connection in broken:
                connections.pop(connection, None)

    def _start_packet(self, route: Route) -> None:
        connections = self._routes[route]
        if not connections:
            del self._routes[route]
            return
        connection, messages = next(iter(connections.items()))
        size = min(messages[0].unsent, PACKET_BYTES)
        messages[0].unsent -= size
        duration = size * SECOND // self.rate
        self._queue.schedule(duration, self._end_packet, route, connections, connection)

    def _end_packet(
        self, route: Route, connections: dict[Hashable, deque[_Message]], connection: Hashable
    ) -> None:
        if self._routes.get(route) is not connections:  # the limit has ended meanwhile
            return
        if messages := connections.pop(connection, None):
            if not messages[0].unsent:
                messages.popleft().on_sent()
            if messages:
                connections[connection] = messages
        self._start_packet(route)
