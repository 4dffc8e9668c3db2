"""Connection of a blocking client to all replicas of a store, and the tasks that run on it."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import TypeVar

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown
from engine.kv.client.group_directory import KnownStore
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.routing_core import RoutingCore
from engine.kv.messages import WRITE
from engine.kv.sharding import ShardConfiguration
from engine.record import Record
from engine.runtime.blocking_client import connection_error, with_connection_error
from engine.runtime.environment import SocketEnvironment
from engine.sansio import Nanos, Server
from engine.wire.addresses import host_name_in
from engine.wire.token_auth import is_keyring_path

T = TypeVar("T")

CLOSED = "The store's connection was closed."

Task = Generator[Nanos | None, None, T]
"""Work on a connection, which is resumed after each step until it returns. It yields the time at
which it needs a step at the latest, or None."""


class ConnectionSettings(Record):
    """Addresses and credentials of a store: see `Store`."""

    endpoints: Sequence[str]
    token: str | None
    via: Mapping[str, str] | None
    store: KnownStore


def import_transport(settings: ConnectionSettings) -> None:
    """Import the modules that connecting would import. A child that is forked while another thread
    imports a module inherits the lock of that module, and could never connect."""
    if settings.token is not None:
        import_module("hmac")
        if is_keyring_path(settings.token):
            import_module("engine.wire.curve_client")
    if any(map(host_name_in, settings.endpoints)):
        import_module("engine.wire.host_names")
        import_module("encodings.idna")


@contextmanager
def signals_blocked() -> Iterator[None]:
    """Block all signals in this thread, and in those that it starts, during the block."""
    blocked_before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked_before)


class StoreConnection:
    """Sockets, sessions and protocol state, for one thread at a time.

    `configuration` is the newest one that the client knows: the groups may have replaced all
    replicas of `settings`.
    """

    def __init__(
        self, settings: ConnectionSettings, configuration: ShardConfiguration | None
    ) -> None:
        self.core = RoutingCore(settings.endpoints, random.Random(os.urandom(16)), settings.store)
        if configuration is not None:
            self.core.adopt(configuration)
        self.environment = SocketEnvironment(token=settings.token, via=settings.via)
        self.step = Server(self.core, self.environment).run_once
        self.failure = ""
        """Why the connection has ended, which any thread may set; every task then returns."""

    def close(self) -> None:
        """Close the sockets."""
        with signals_blocked():  # pyzmq leaks the threads of a context if a signal interrupts this
            self.environment.close()

    def exchange(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None
    ) -> Task[list[PendingRequest] | EngineError]:
        """Send all requests at once, and return them with their answers, or the first error."""
        core, environment = self.core, self.environment
        now = environment.now()
        requests: list[PendingRequest] = []
        try:
            for plan in plans:
                once, key = plan.deduplicate, plan.key
                requests.append(
                    core.submit(plan.mode, plan.command, timeout, now, deduplicate=once, key=key)
                )
            for request in requests:
                while not request.done:
                    yield None
                    may_fail = self.failure or environment.connection_errors
                    if may_fail and not request.done and (error := self._error_of(requests)):
                        return error
                if request.error is not None:
                    return with_connection_error(environment, core.contacted, request.error)
            return requests
        finally:
            for request in requests:
                request.done = True  # a request that was reported as failed must not be sent again

    def _error_of(self, requests: list[PendingRequest]) -> EngineError | None:
        """Return the error that ends these requests before their deadline, if there is one."""
        sent = any(request.mode == WRITE and request.send_count for request in requests)
        if not self.failure:
            return connection_error(self.environment, self.core.contacted, maybe_executed=sent)
        if sent:
            return OutcomeUnknown(f"{self.failure} The write may have been carried out.")
        return ConnectionFailed(self.failure)
