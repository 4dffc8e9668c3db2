"""Watch of the asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from math import inf
from time import monotonic_ns
from typing import Any, Self

from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.kv.client import operations
from engine.kv.client.connection_aio import LoopConnection, LoopConnections, wake
from engine.kv.client.watches.store_watch import StoreWatch, checked_outage_timeout, outage_error
from engine.kv.client.watches.watch import Event
from engine.runtime.blocking_client import with_connection_error
from engine.runtime.forks import process_identity
from engine.sansio import SECOND, Nanos, to_nanos


class _Callback:
    """`Waiter` that calls a function when its request is done. Unlike a future, it still works
    after another event loop has taken over the connection."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def done(self) -> bool:
        return False

    def set_result(self, _: None) -> None:
        self._function()


class AsyncWatchStream(AsyncGenerator[Event]):
    """Asynchronous iterator over the events of a watch, see `AsyncStore.watch`. If several tasks
    wait, each event goes to one of them. Cancelling a task loses no event.

    As an asynchronous context manager, it waits on entry until the watch has `started`, and cancels
    the watch on exit.
    """

    _state: StoreWatch | None = None

    def __init__(
        self,
        connections: LoopConnections,
        watched: tuple[bytes, bytes | None],
        after: int | None,
        timeout: Nanos | None,
        *,
        outage_timeout: float | None = None,
    ) -> None:
        self._outage_timeout = checked_outage_timeout(outage_timeout)
        self._created_at = monotonic_ns()
        self._connections, self._range = connections, watched
        self._connection = _connection_for_watch(connections)
        self._waiters: list[asyncio.Future[None]] = []
        self._error: EngineError | None = None
        """Why the watch could not start, or has ended."""
        self._is_closed = False
        if after is not None:
            self._start(after)
        elif not self._connection.failure:
            # The core holds later writes back until this read is answered.
            self._read = operations.watch_start(*watched)
            self._request = self._connection.submit(
                self._read, timeout, _Callback(self._on_revision)
            )

    @property
    def after(self) -> int | None:
        """Return the revision up to which all events were delivered. Pass it as `after` to a new
        watch of the same keys to continue from there. It is None until the watch has `started`."""
        return None if self._state is None else self._state.delivered_revision

    async def started(self) -> None:
        """Wait until the watch knows the revision at which it starts. From then on it reports the
        later writes of all clients, not only those of its own `AsyncStore`."""
        while self._check_open() and self._state is None:
            self._check_outage()
            await self._wait(None)

    async def wait(self, seconds: float) -> Event | None:
        """Return the next event, or None if none arrives within `seconds`. Raises ConnectionFailed
        once the watch or its store is closed."""
        deadline = asyncio.get_running_loop().time() + to_nanos(seconds, "seconds") / SECOND
        event = await self._next_event(deadline)
        if event is None and self._is_closed:
            raise ConnectionFailed("The watch was closed.")
        return event

    def outage_seconds(self) -> float:
        """Return for how long no replica has served the watch: see `WatchStream.outage_seconds`."""
        now, state = monotonic_ns(), self._state
        if state is None:
            return (now - self._created_at) / SECOND
        return state.outage_seconds(self._created_at, now)

    async def asend(self, value: None) -> Event:
        """Return the next event, as `anext` does."""
        event = await self._next_event(None)
        if event is None:
            raise StopAsyncIteration
        return event

    async def athrow(self, *error: Any) -> Event:
        """Cancel the watch, and raise the given exception."""
        await self.aclose()
        raise next((one for one in error if isinstance(one, BaseException)), error[0])

    async def aclose(self) -> None:
        """Cancel the watch, which ends the iteration in every task. In a forked child, the parent's
        watch goes on."""
        connection = self._connection
        if connection.process != process_identity():
            return
        self._check_loop()
        self._is_closed = True
        wake(*self._waiters)
        if self._state is not None and not connection.failure:
            self._state.cancel(connection.core)
            connection.schedule_step()

    async def __aenter__(self) -> Self:
        await self.started()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    def __del__(self) -> None:
        if self._state is not None and not self._is_closed:
            self._connection.dropped_watches.append(self._state)

    def _start(self, after: int) -> None:
        waiters = self._waiters  # a callback that refers to the stream would keep it alive
        core = self._connection.core
        self._state = StoreWatch(core, *self._range, after, lambda: wake(*waiters))
        self._connection.schedule_step()

    def _on_revision(self) -> None:
        request = self._request
        try:
            if request.error is not None:
                raise request.error
            if not self._is_closed and self._error is None:
                self._start(self._read.decode(request.answer, request.send_count).revision)
        except EngineError as error:
            self._error = self._error or error
        wake(*self._waiters)

    async def _next_event(self, deadline: float | None) -> Event | None:
        connection, is_late = self._connection, False
        while self._check_open():
            if self._state is not None and self._state.poll(connection.core):
                return self._state.next_event()
            if connection.core.pending:
                connection.schedule_step()
            self._check_outage()
            if is_late:
                break
            await self._wait(deadline)
            is_late = deadline is not None and connection.loop.time() >= deadline
        return None

    def _check_outage(self) -> None:
        """End the watch with ConnectionFailed if an outage has lasted for its timeout."""
        if self._outage_timeout == inf or self.outage_seconds() < self._outage_timeout:
            return
        connection, error = self._connection, outage_error(self._outage_timeout)
        core = connection.core
        self._error = with_connection_error(connection.environment, core.contacted, error)
        if self._state is not None:
            self._state.cancel(core)
        raise self._error

    async def _wait(self, deadline: float | None) -> None:
        connection = self._connection
        if self._outage_timeout < inf:
            check_at = connection.loop.time() + self._outage_timeout - self.outage_seconds()
            deadline = check_at if deadline is None else min(deadline, check_at)
        future = connection.loop.create_future()
        timer = None if deadline is None else connection.loop.call_at(deadline, wake, future)
        self._waiters.append(future)
        connection.watch_waiters.add(future)
        try:
            await future
        finally:
            self._waiters.remove(future)
            connection.watch_waiters.remove(future)
            if timer is not None:
                timer.cancel()

    def _check_open(self) -> bool:
        """Return False if the program has closed the watch, and True if it is still running. If an
        error has ended the watch, raise that error."""
        self._check_loop()
        if self._is_closed:
            return False
        if self._connection.failure:
            raise ConnectionFailed(self._connection.failure)
        if self._error is not None:
            raise self._error
        return True

    def _check_loop(self) -> None:
        is_inherited = self._connection.process != process_identity()
        if self._connection.failure and not is_inherited:
            return  # the store may have replaced the connection
        if self._connections.current() is not self._connection:
            owner = "the parent process" if is_inherited else "another event loop"
            raise UsageError(
                f"This watch belongs to {owner}: call store.watch(..., after=watch.after) here."
            )


def _connection_for_watch(connections: LoopConnections) -> LoopConnection:
    try:
        return connections.current()
    except RuntimeError:
        if (connection := connections.paused()) is None:
            raise UsageError(
                "A watch starts when it is created, which needs an event loop: call store.watch in "
                "a coroutine."
            ) from None
        return connection
