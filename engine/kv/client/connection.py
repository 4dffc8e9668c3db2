"""Connection of a blocking client to all replicas of a store, and the tasks that run on it."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from time import monotonic_ns
from typing import TypeVar

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, UsageError
from engine.kv.client.group_directory import KnownStore
from engine.kv.client.member_follower import MemberFollower
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.pending_requests import PendingRequest, error_of_all
from engine.kv.client.routing_core import RoutingCore
from engine.kv.messages import WRITE
from engine.kv.sharding import ShardConfiguration
from engine.record import Record
from engine.runtime.blocking_client import connection_error, with_connection_error
from engine.runtime.environment import SocketEnvironment
from engine.runtime.forks import process_identity
from engine.sansio import POLL_BYTES_MAX, POLL_FRAMES_MAX, SECOND, Event, Nanos
from engine.wire.addresses import host_name_in
from engine.wire.token_auth import is_keyring_path

T = TypeVar("T")

CLOSED = "The store's connection was closed."
FORKED = "The process forked during this call, which continues in the parent: make a new call."
CURRENT_FOR: Nanos = SECOND // 2000
"""Time after a step for which a connection is taken to be as it was."""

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


def _abandon(requests: list[PendingRequest]) -> None:
    """End requests: one that was reported as failed must not be sent again."""
    for request in requests:
        if not request.done:
            request.abandon()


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
        members = self.members = MemberFollower(self.core, settings.endpoints, settings.store)
        self.environment = SocketEnvironment(
            token=settings.token, via=settings.via, listed_keys=lambda: members.known.keys.values()
        )
        self.failure = ""
        """Why the connection has ended, which any thread may set; every task then returns."""

    def close(self) -> None:
        """Close the sockets."""
        with signals_blocked():  # pyzmq leaks the threads of a context if a signal interrupts this
            self.environment.close()

    def step(self) -> Nanos | None:
        """Handle what has arrived, and send what is due. Return the time of the next step."""
        return self._handle(self.environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX))

    def _handle(self, events: list[Event]) -> Nanos | None:
        now = monotonic_ns()
        if (passed := self.members.step(now, events)) is not events:
            self._follow_members()
        self.core.step(now, passed)
        ready = self.core.ready()
        self.environment.send(ready.sends)
        return ready.wake_at

    def _follow_members(self) -> None:
        """Close and open connections as the follower demands."""
        members = self.members
        while members.unused:
            self.environment.disconnect(members.unused.pop())
        sends, members.sends = members.sends, []
        self.environment.send(sends)

    def exchange(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None
    ) -> Task[list[PendingRequest] | EngineError]:
        """Send all requests at once, and return them with their answers, or the first error."""
        requests: list[PendingRequest] = []
        try:
            self._submit_all(plans, timeout, requests)
            yield None  # the step may end a connection error of an earlier call
            while (outcome := self._outcome(requests)) is None:
                yield None
            return outcome
        finally:
            _abandon(requests)

    def exchange_blocking(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None, process: int
    ) -> list[PendingRequest] | EngineError:
        """Do the same as `exchange`, with the steps and waits, in the process of this identity."""
        requests: list[PendingRequest] = []
        try:
            self._submit_all(plans, timeout, requests)
            # Right after a response there is no news to look for before a request is sent.
            is_current = monotonic_ns() - self.core.now < CURRENT_FOR
            wake_at = self._handle([]) if is_current else self.step()
            while (outcome := self._outcome(requests)) is None:
                self.environment.wait(wake_at)
                if process != process_identity():  # a signal handler has forked
                    return UsageError(FORKED)
                wake_at = self.step()
            return outcome
        finally:
            _abandon(requests)

    def _submit_all(
        self,
        plans: Sequence[PreparedRequest],
        timeout: Nanos | None,
        requests: list[PendingRequest],
    ) -> None:
        now = monotonic_ns()
        for mode, command, deduplicate, _, key in plans:
            requests.append(self.core.submit(mode, command, timeout, now, deduplicate, key))

    def _outcome(self, requests: list[PendingRequest]) -> list[PendingRequest] | EngineError | None:
        """Return the requests once all have their answers, or the first error; None before."""
        for request in requests:
            if not request.done:
                may_fail = self.failure or self.environment.connection_errors
                return self._error_of(requests) if may_fail else None
            if request.error is not None:
                error = with_connection_error(self.environment, self.core.contacted, request.error)
                return error_of_all(requests, error)
        return requests

    def _error_of(self, requests: list[PendingRequest]) -> EngineError | None:
        """Return the error that ends these requests before their deadline, if there is one."""
        sent = any(request.mode == WRITE and request.send_count for request in requests)
        if not self.failure:
            return connection_error(self.environment, self.core.contacted, maybe_executed=sent)
        if sent:
            return OutcomeUnknown(f"{self.failure} The write may have been carried out.")
        return ConnectionFailed(self.failure)
