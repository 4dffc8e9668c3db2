"""Watch of the blocking client, whose state lives in the thread of the shared connection."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from time import monotonic_ns

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.kv.client.connection import Task
from engine.kv.client.process_connections import ProcessConnections
from engine.kv.client.watches.store_watch import StoreWatch, checked_outage_timeout, outage_error
from engine.kv.client.watches.watch import Event
from engine.runtime.blocking_client import with_connection_error
from engine.sansio import NEVER, Nanos, to_nanos


class WatchStream(Iterator[Event], Closeable):
    """Iterator over the events of a watch, see `Store.watch`. Any thread of the process that made
    it may use it; each event goes to one of the threads that wait.

    As a context manager, it cancels the watch on exit. Dropping the last reference to it cancels
    the watch too.
    """

    def __init__(
        self,
        connections: ProcessConnections,
        start: bytes,
        end: bytes | None,
        after: int,
        *,
        outage_timeout: float | None = None,
    ) -> None:
        self._outage_timeout = checked_outage_timeout(outage_timeout)
        self._created_at = monotonic_ns()
        self._connections, self._thread = connections, connections.thread()
        self._connection = self._thread.connection
        self._received: tuple[deque[tuple[int, Event]], int] = deque(), after
        """Pair of the undelivered events and the revision that the watch has reached after them.
        Each event comes with the `after` from which a new watch would deliver it again. The
        connection's thread replaces the pair when no event is left."""
        self._error: EngineError | None = None
        """Error to raise once the program has read the events that were received before it."""
        self._is_closed = False
        self._state = self._thread.run(self._begin(start, end, after))

    @property
    def after(self) -> int:
        """Return the revision up to which all events were delivered. Pass it as `after` to a new
        watch of the same keys to continue from there."""
        events, position = self._received
        with suppress(IndexError):
            return events[0][0]
        return position

    def wait(self, seconds: float) -> Event | None:
        """Return the next event, or None if none arrives within `seconds`. Raises ConnectionFailed
        once the watch or its store is closed."""
        event = self._next_event(monotonic_ns() + to_nanos(seconds, "seconds"))
        if event is None and self._is_closed:
            raise ConnectionFailed("The watch was closed.")
        return event

    def outage_seconds(self) -> float:
        """Return for how many seconds no replica has served the watch, or 0 while one does. A
        closed connection is noticed at once, a silent replica or a lost majority after about two
        seconds."""
        return self._state.outage_seconds(self._created_at, monotonic_ns())

    def close(self) -> None:
        """Cancel the watch, which ends the iteration in every thread. In a forked child, the
        parent's watch goes on."""
        self._is_closed = True
        if not self._thread.is_inherited:
            self._thread.start_task(self._cancel())

    def __del__(self) -> None:
        if hasattr(self, "_state") and not self._is_closed and not sys.is_finalizing():
            self.close()

    def __next__(self) -> Event:
        event = self._next_event(NEVER)
        if event is None:
            raise StopIteration
        return event

    def _next_event(self, deadline: Nanos) -> Event | None:
        if self._thread.is_inherited:
            raise UsageError(
                "This watch belongs to the parent process: after a fork, call "
                "store.watch(..., after=watch.after) in the child."
            )
        is_late = False
        while not self._is_closed:
            try:
                return self._received[0].popleft()[1]
            except IndexError:
                if self._error is not None and not self._received[0]:
                    raise self._error from None
            if is_late:
                break
            is_late = self._thread.run(self._receive(deadline))
        return None

    # --- tasks of the thread ----------------------------------------------------------------------

    def _begin(self, start: bytes, end: bytes | None, after: int) -> Task[StoreWatch]:
        yield from ()
        core = self._connection.core
        # The meaning of `after` depends on whether the store was sharded when the caller read it.
        if core.configuration is None:
            if (configuration := self._connections.configuration) is not None:
                core.adopt(configuration)
            elif not core.knows_store:
                core.plain.responded_at = self._connections.direct.core.plain.responded_at
        return StoreWatch(core, start, end, after)

    def _receive(self, deadline: Nanos) -> Task[bool]:
        """Wait, as a task of the connection's thread, for events or an error. Return True if the
        deadline passed first."""
        yield None  # messages that have already arrived count, whatever the deadline is
        while not (self._is_closed or self._received[0] or self._error):
            if self._connection.failure:
                raise ConnectionFailed(self._connection.failure)
            if self._take_events():
                break
            now, connection = monotonic_ns(), self._connection
            if (left := self._outage_timeout - self.outage_seconds()) <= 0:
                error, core = outage_error(self._outage_timeout), connection.core
                self._error = with_connection_error(connection.environment, core.contacted, error)
                self._state.cancel(core)
                break
            if now >= deadline:
                return True
            yield min(deadline, now + to_nanos(left))
        return False

    def _take_events(self) -> bool:
        """Move all events that have arrived into `_received`, and return whether there was an event
        or an error."""
        state, events, failure = self._state, deque[tuple[int, Event]](), None
        try:
            while state.poll(self._connection.core):
                events.append((state.delivered_revision, state.next_event()))
        except EngineError as error:
            failure = error
        found = bool(events or failure)
        self._received, self._error = (events, state.delivered_revision), failure
        return found

    def _cancel(self) -> Task[None]:
        yield from ()
        self._state.cancel(self._connection.core)
