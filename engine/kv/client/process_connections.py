"""The two connections that a `Store` has in each process.

A request runs in the caller's thread on the *direct* connection, unless that is in use: by another
thread, or by the call that a signal handler has interrupted. Such requests, and all watches, run on
the *shared* connection of a `ConnectionThread`, which is opened at its first use. So no caller ever
waits for another one, and a single-threaded program pays for no thread switches.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence

from engine.errors import ConnectionFailed, EngineError
from engine.kv.client.connection import (
    CLOSED,
    ConnectionSettings,
    StoreConnection,
    import_transport,
)
from engine.kv.client.connection_thread import ConnectionThread
from engine.kv.client.idle_poller import IdlePoller
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.sharding import ShardConfiguration
from engine.runtime.forks import process_identity
from engine.sansio import Nanos


class ProcessConnections:
    """Connections of one process to a store, for any number of threads."""

    def __init__(
        self, settings: ConnectionSettings, configuration: ShardConfiguration | None
    ) -> None:
        self._settings, self._process = settings, process_identity()
        self.direct = StoreConnection(settings, configuration)
        self._direct_lock = threading.Lock()
        """Held by the thread that is using the connection `direct`. Other callers do not wait for
        it; they use the shared connection instead."""
        self._is_interrupted = False
        """Set during each call on the connection `direct`. If it is still set at the next call, an
        exception such as that of Ctrl-C has interrupted the last one, and the connection's state
        may be inconsistent."""
        self._threads: list[ConnectionThread] = []
        """Threads of the shared connection. The last one is in use. An earlier one has failed, or
        was started at the same moment by a signal handler."""
        self._start_lock = threading.RLock()
        self._is_closed = False
        self._poller: IdlePoller | None = None
        """Thread that polls `direct` while it is idle. It is started with the first request, so
        that an unused `Store` has neither sockets nor threads."""
        self._stepped_at: Nanos = 0
        """Time at which the connection `direct` had last handled input or output, as of the
        previous background poll. If it has changed since, requests are using the connection, so it
        needs no poll."""
        # The threads do not refer to this object, so dropping the store can end them.
        weakref.finalize(self, _close_threads, self._threads, wait=False).atexit = False

    @property
    def configuration(self) -> ShardConfiguration | None:
        """Return the newest shard configuration that a connection knows."""
        connections = self.direct, *[thread.connection for thread in self._threads]
        known = [found for one in connections if (found := one.core.configuration) is not None]
        return max(known, key=lambda found: found.number, default=None)

    def exchange(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None
    ) -> list[PendingRequest]:
        """Send all requests at once, and return them with their answers. Raises the first error."""
        if self._direct_lock.acquire(False):
            try:
                if self._poller is None and not self._is_closed:
                    self._poller = IdlePoller(self._poll_direct)
                    self._poller.start()
                outcome = self._exchange_directly(plans, timeout)
            finally:
                self._direct_lock.release()
                if self._is_closed:
                    self._close_direct()
        else:
            thread = self.thread()
            outcome = thread.run(thread.connection.exchange(plans, timeout))
        if isinstance(outcome, list):
            return outcome
        raise outcome

    def _exchange_directly(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None
    ) -> list[PendingRequest] | EngineError:
        if self._is_interrupted and not self._is_closed:
            damaged, self.direct = self.direct, StoreConnection(self._settings, self.configuration)
            damaged.close()  # last, since this may be interrupted too
        if self._is_closed:
            return ConnectionFailed(CLOSED)
        self._is_interrupted = True
        outcome = self.direct.exchange_blocking(plans, timeout, self._process)
        self._is_interrupted = False
        return outcome

    def _poll_direct(self) -> bool:
        """Poll `direct`, the connection that callers use in their own threads, for input, unless a
        request has used it since the last poll. Return whether any input had arrived."""
        stepped_at, self._stepped_at = self._stepped_at, self.direct.core.now
        if stepped_at != self._stepped_at or not self._direct_lock.acquire(False):
            return False
        try:
            if self._is_closed:
                return False
            has_input = self.direct.environment.has_events()
            self._exchange_directly((), None)
            self._stepped_at = self.direct.core.now
            return has_input
        finally:
            self._direct_lock.release()
            if self._is_closed:
                self._close_direct()

    def thread(self) -> ConnectionThread:
        """Return the background thread whose connection serves watches and concurrent requests, and
        start it if necessary. Raises ConnectionFailed after `close`."""
        if self._needs_thread():
            with self._start_lock:
                if self._needs_thread():
                    thread = ConnectionThread(StoreConnection(self._settings, self.configuration))
                    try:
                        thread.start()
                        self._threads.append(thread)
                    except BaseException:
                        thread.close(wait=False)
                        raise
        if self._is_closed:
            _close_threads(self._threads, wait=False)  # `close` may have missed a new one
            raise ConnectionFailed(CLOSED)
        return self._threads[-1]

    def _needs_thread(self) -> bool:
        has_thread = self._threads and not self._threads[-1].connection.failure
        return not has_thread and not self._is_closed

    def close(self) -> None:
        """End all requests and watches. If a thread is in the middle of a request on the connection
        `direct`, that thread closes it when the request returns."""
        self._is_closed = True
        self.direct.failure = CLOSED
        if self._poller is not None:
            self._poller.close()
        self._close_direct()
        _close_threads(self._threads, wait=True)

    def _close_direct(self) -> None:
        if self._process == process_identity() and self._direct_lock.acquire(False):
            try:
                self.direct.close()
            finally:
                self._direct_lock.release()


class StoreConnections:
    """Holds a `Store`'s connections, separately for each process after a fork. A copy made by
    `pickle` or `deepcopy` opens its own."""

    def __init__(self, settings: ConnectionSettings) -> None:
        import_transport(settings)
        self._settings = settings
        self._by_process = {process_identity(): ProcessConnections(settings, None)}
        """Connections by process identity: those of this process, and those inherited through
        `fork`, which are never touched."""
        self._is_closed = False

    def __reduce__(self) -> tuple[object, ...]:
        return StoreConnections, (self._settings,)

    @property
    def configuration(self) -> ShardConfiguration | None:
        """Return the newest known shard configuration; a forked child begins with its parent's."""
        return [*self._by_process.values()][-1].configuration

    def current(self) -> ProcessConnections:
        """Return the connections of this process, which a forked child opens at its first call."""
        process = process_identity()
        if process not in self._by_process:
            opened = ProcessConnections(self._settings, self.configuration)
            if self._by_process.setdefault(process, opened) is not opened or self._is_closed:
                opened.close()
        return self._by_process[process]

    def close(self) -> None:
        """Close the connections of this process."""
        self._is_closed = True
        if (connections := self._by_process.get(process_identity())) is not None:
            connections.close()


def _close_threads(threads: list[ConnectionThread], *, wait: bool) -> None:
    for thread in threads:
        if not thread.is_inherited:
            thread.close(wait=wait)
