"""Connections of an `AsyncStore`: one for each event loop that uses it, in each process.

A connection has no thread; its loop watches the sockets. When that loop is closed, the next one
takes the connection over with its sessions and watches. A forked child never touches the
connections of its parent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from time import monotonic_ns
from typing import Protocol

from engine.errors import ConnectionFailed
from engine.kv.client.connection import (
    CLOSED,
    ConnectionSettings,
    StoreConnection,
    import_transport,
)
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.watches.store_watch import StoreWatch
from engine.kv.sharding import ShardConfiguration
from engine.runtime.blocking_client import with_connection_error
from engine.runtime.forks import process_identity
from engine.sansio import NEVER, SECOND, Nanos

Loop = asyncio.AbstractEventLoop


def wake(*futures: asyncio.Future[None]) -> None:
    """Resume the tasks that still wait for these futures."""
    for future in futures:
        if not future.done() and not future.get_loop().is_closed():
            future.set_result(None)


class Waiter(Protocol):
    """Object that is notified when a request is done, such as an asyncio future. If its `done()`
    returns True before that, the waiting task was cancelled, and the request is abandoned."""

    def done(self) -> bool: ...
    def set_result(self, result: None, /) -> None: ...


class Countdown:
    """`Waiter` for several requests, which completes a future after the last one."""

    def __init__(self, future: asyncio.Future[None], count: int) -> None:
        self.done, self.get_loop = future.done, future.get_loop
        self._future, self._count = future, count

    def set_result(self, _: None) -> None:
        self._count -= 1
        if not self._count:
            self._future.set_result(None)


class LoopConnection(StoreConnection):
    """Connection to a store that an asyncio event loop drives. `attach` binds it to that loop."""

    loop: Loop

    def __init__(
        self, settings: ConnectionSettings, configuration: ShardConfiguration | None
    ) -> None:
        super().__init__(settings, configuration)
        self.process = process_identity()
        self.watch_waiters: set[asyncio.Future[None]] = set()
        """Futures of the tasks that are waiting for a watch event, so that `close` can wake
        them."""
        self.dropped_watches: deque[StoreWatch] = deque()
        """Watches that the program has dropped, and that the connection has yet to cancel.
        Finalizers append to this queue, in any thread."""
        self._requests: list[tuple[PendingRequest, Waiter]] = []

    def attach(self, loop: Loop) -> None:
        """Bind the connection to `loop`, which drives it from now on. A previous loop must be
        closed."""
        self.loop = loop
        for request, waiter in self._requests:
            if hasattr(waiter, "get_loop"):  # its task has ended with that loop
                request.abandon()
        self._descriptors: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._members_timer: asyncio.TimerHandle | None = None
        """Timer for the next work of the `MemberFollower`, which tracks the store's members. It is
        separate from `_timer`, which is reset whenever the connection sends or receives."""
        self._is_step_scheduled = False
        self._set_members_timer()
        self.schedule_step()

    def submit(
        self, plan: PreparedRequest, timeout: Nanos | None, waiter: Waiter
    ) -> PendingRequest:
        """Queue a request, to be sent after the current iteration of the event loop. `waiter` is
        notified once the request has its answer or its error. Raises ConnectionFailed after
        `close`."""
        if self.failure:
            raise ConnectionFailed(self.failure)
        mode, command, deduplicate, _, key = plan
        request = self.core.submit(mode, command, timeout, monotonic_ns(), deduplicate, key)
        self._requests.append((request, waiter))
        if not self._is_step_scheduled:
            self.schedule_step()
        return request

    def schedule_step(self) -> None:
        """Make the event loop send the queued requests and handle input soon. It does so after the
        current iteration, so that all requests of this iteration are sent together."""
        if not self._is_step_scheduled:
            self._is_step_scheduled = True
            self.loop.call_soon(self._run_steps)

    def close(self, failure: str = CLOSED) -> None:
        """Close the sockets, and let all requests and watches fail."""
        if self.failure:
            return
        self.failure = failure
        for timer in filter(None, (self._timer, self._members_timer)):
            timer.cancel()
        self._read_from(set())
        self.environment.close()
        self._finish_requests()
        wake(*self.watch_waiters)

    def _run_steps(self) -> None:
        self._is_step_scheduled = False
        if self.failure or self.process != process_identity():
            return
        # A cancelled task may resume only after this step.
        for request, waiter in self._requests:
            if waiter.done():
                request.abandon()
        try:
            while self.dropped_watches:
                self.dropped_watches.popleft().cancel(self.core)
            while True:
                wake_at = self.step()
                self._finish_requests()
                if not self.core.pending and not self.environment.has_events():
                    break
        except Exception as error:  # a bug: without this, the callers would wait forever
            self.close(f"The store's connection failed ({error!r}).")
            raise
        self._read_from(self.environment.descriptors())
        if self._timer is not None:
            self._timer.cancel()
        if wake_at is not None:
            delay = max(0, wake_at - self.environment.now()) / SECOND
            self._timer = self.loop.call_later(delay, self.schedule_step)

    def _follow_members(self) -> None:
        if self.members.unused:  # a new socket may get the descriptor of a closed one
            self._read_from(set())
        super()._follow_members()
        self._set_members_timer()

    def _set_members_timer(self) -> None:
        if self._members_timer is not None:
            self._members_timer.cancel()
        if self.members.due_at != NEVER:
            # Some loops round a delay down, and a step before its time would set no other timer.
            delay = max(0, self.members.due_at - monotonic_ns()) / SECOND + 0.02
            self._members_timer = self.loop.call_later(delay, self.schedule_step)

    def _read_from(self, descriptors: set[int]) -> None:
        """Make the event loop watch exactly these file descriptors, and run this connection's
        `schedule_step` when one is readable."""
        for descriptor in descriptors - self._descriptors:
            self.loop.add_reader(descriptor, self.schedule_step)
        for descriptor in self._descriptors - descriptors:
            self.loop.remove_reader(descriptor)
        self._descriptors = descriptors

    def _finish_requests(self) -> None:
        may_fail = self.failure or self.environment.connection_errors
        requests, self._requests = self._requests, []
        for row in requests:
            request, waiter = row
            if may_fail and not request.done:
                request.error = self._error_of([request])
                if request.error is not None:
                    request.abandon()
            elif may_fail and request.error is not None:
                contacted = self.core.contacted
                request.error = with_connection_error(self.environment, contacted, request.error)
            if not request.done:
                self._requests.append(row)
                continue
            try:
                waiter.set_result(None)
            except asyncio.InvalidStateError, RuntimeError:
                continue  # its task was cancelled, or its loop was closed
            except Exception as error:
                context = {"message": "A callback of the store's client failed", "exception": error}
                self.loop.call_exception_handler(context)


class LoopConnections:
    """Connections to a store by process and event loop, for any number of threads."""

    def __init__(self, settings: ConnectionSettings) -> None:
        import_transport(settings)
        self._settings = settings
        self._by_loop: dict[tuple[int, Loop], LoopConnection] = {}
        self._last: LoopConnection | None = None
        self._is_closed = False

    def __reduce__(self) -> tuple[object, ...]:
        return LoopConnections, (self._settings,)

    @property
    def configuration(self) -> ShardConfiguration | None:
        """Return the newest shard configuration that a connection knows."""
        known = [found for one in [*self._by_loop.values()] if (found := one.core.configuration)]
        return max(known, key=lambda found: found.number, default=None)

    def current(self) -> LoopConnection:
        """Return the connection of the running loop."""
        loop, last = asyncio.get_running_loop(), self._last
        if last and last.loop is loop and last.process == process_identity() and not last.failure:
            return last
        key = process_identity(), loop
        connection = self._by_loop.get(key)
        if connection is None or (connection.failure and not self._is_closed):
            connection = self._take_orphan() or LoopConnection(self._settings, self.configuration)
            connection.attach(loop)
            self._by_loop[key] = connection
            if self._is_closed:
                connection.close()
        self._last = connection
        return connection

    def paused(self) -> LoopConnection | None:
        """Return a connection whose event loop is neither running nor closed, as between two calls
        of `run_until_complete`; None if there is none."""
        own = [one for one in self._own() if not one.loop.is_closed()]
        return next((one for one in own if not one.loop.is_running()), None)

    def close(self) -> None:
        """Close all connections of this process. If a connection's event loop is running in another
        thread, that loop is asked to close it."""
        self._is_closed, running = True, None
        with suppress(RuntimeError):  # no loop runs in this thread
            running = asyncio.get_running_loop()
        for connection in self._own():
            if connection.loop is not running and connection.loop.is_running():
                with suppress(RuntimeError):  # it was closed meanwhile
                    connection.loop.call_soon_threadsafe(connection.close)
                    continue
            connection.close()

    def _own(self) -> list[LoopConnection]:
        return [one for one in [*self._by_loop.values()] if one.process == process_identity()]

    def _take_orphan(self) -> LoopConnection | None:
        """Remove and return a connection whose event loop is closed, so that a new loop can take it
        over; None if there is none. Two threads never get the same one."""
        for key in [*self._by_loop]:
            is_orphan = key[0] == process_identity() and key[1].is_closed()
            connection = self._by_loop.pop(key, None) if is_orphan else None
            if connection is not None and (self._is_closed or not connection.failure):
                return connection
        return None
