"""Blocking commands that wait for keys of one shard, in the order of their arrival.

A push and the blocked pop that it wakes are committed in the same log entry. If a client's previous
blocking command got an element, its next one is first tried as an ordinary write, without blocking.
If that attempt finds nothing, the command starts to wait one log entry later.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter

from engine.redis.executor.requests import Request


class Waiters:
    """Blocked requests of one shard, by the keys that they wait for. `ready` has the awaited keys
    that have been written, so that their requests should be tried again."""

    def __init__(self) -> None:
        self._by_name: dict[bytes, dict[Request, None]] = {}
        self.ready: dict[bytes, None] = {}

    def __bool__(self) -> bool:
        return bool(self._by_name)

    def add(self, request: Request, kind: int) -> None:
        """Block a request until one of the keys in `request.names` holds a value of type `kind`."""
        request.awaited = kind
        for name in request.names:
            self._by_name.setdefault(name, {})[request] = None

    def remove(self, request: Request) -> None:
        """End the wait of a request, if it waits."""
        if request.awaited:
            for name in set(request.names):
                waiting = self._by_name[name]
                del waiting[request]
                if not waiting:
                    del self._by_name[name]
        request.awaited = None

    def wake(self, names: Iterable[bytes]) -> None:
        """Mark keys as written, so that the requests that are blocked on them are tried again."""
        for name in names:
            if name in self._by_name:
                self.ready[name] = None

    def of(self, name: bytes) -> list[Request]:
        """Return the requests that wait for a key, the earliest first."""
        return list(self._by_name.get(name, ()))

    def take_all(self) -> list[Request]:
        """End all waits, and return the requests, the earliest first."""
        requests = {request for waiting in self._by_name.values() for request in waiting}
        for request in requests:
            request.awaited = None
        self._by_name.clear()
        self.ready.clear()
        return sorted(requests, key=attrgetter("ticket"))
