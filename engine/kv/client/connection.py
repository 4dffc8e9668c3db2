"""Connection of a blocking client to all replicas of a store, and the generators (`Task`) that
exchange requests over it."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from time import monotonic_ns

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

CLOSED = "The store's connection was closed."
FORKED = "The process forked during this call, which continues in the parent: make a new call."
CURRENT_FOR: Nanos = SECOND // 2000
"""If the connection was polled less than this long ago, a new request is sent at once, without
polling for input first."""

type Task[T] = Generator[Nanos | None, None, T]
"""Type of a generator that does work on a connection. It is resumed after each
`StoreConnection.step` until it returns its result. It yields the latest time at which it must be
resumed, or None."""


class ConnectionSettings(Record):
    """Addresses and credentials of a store: see `Store`."""

    endpoints: Sequence[str]
    token: str | None
    via: Mapping[str, str] | None
    store: KnownStore


def import_transport(settings: ConnectionSettings) -> None:
    """Import now the modules that would otherwise be imported while connecting. If a child were
    forked while another thread imports a module, it would inherit that module's lock and could
    never connect."""
    if settings.token is not None:
        import_module("hmac")
        import_module("engine.wire.outages")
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
    """Abandon the requests that are not done yet, so that a request reported as failed is never
    sent again."""
    for request in requests:
        if not request.done:
            request.abandon()


class StoreConnection:
    """Sockets, sessions and protocol state of a blocking client. Only one thread may use it at a
    time.

    `configuration` is the newest shard configuration that the client already knows, if any. It is
    needed because the replicas listed in `settings` may all have been replaced since.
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
        """Reason why the connection has ended, or "" while it is usable. Any thread may set it,
        which makes every running task return."""

    def close(self) -> None:
        """Close the sockets."""
        with signals_blocked():  # pyzmq leaks the threads of a context if a signal interrupts this
            self.environment.close()

    def step(self) -> Nanos | None:
        """Handle the messages that have arrived, and send those that are due, without blocking.
        Return the time at which to call this again."""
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
        """Close the connections that the `MemberFollower` no longer needs, and send its queued
        messages, which may open new ones."""
        members = self.members
        while members.unused:
            self.environment.disconnect(members.unused.pop())
        self.environment.connection_errors.update(members.refusals)
        sends, members.sends = members.sends, []
        self.environment.send(sends)

    def exchange(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None
    ) -> Task[list[PendingRequest] | EngineError]:
        """Send all requests at once and wait for their answers.

        Returns the answered requests, or the first error instead of raising it.
        """
        requests: list[PendingRequest] = []
        try:
            self._submit_all(plans, timeout, requests)
            yield None  # step first: that may clear a connection error of an earlier call
            while (outcome := self._outcome(requests)) is None:
                yield None
            return outcome
        finally:
            _abandon(requests)

    def exchange_blocking(
        self, plans: Sequence[PreparedRequest], timeout: Nanos | None, process: int
    ) -> list[PendingRequest] | EngineError:
        """Send all requests at once, and block until they are answered. Return them with their
        answers, or the first error. `process` is the caller's `process_identity()`; if a signal
        handler forks meanwhile, the child gets a UsageError."""
        requests: list[PendingRequest] = []
        try:
            self._submit_all(plans, timeout, requests)
            # Right after a response, send the request without polling for input first.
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
        """Return the requests if all are answered, an error if one has failed, or None to keep
        waiting."""
        for request in requests:
            if not request.done:
                may_fail = self.failure or self.environment.connection_errors
                return self._error_of(requests) if may_fail else None
            if request.error is not None:
                error = with_connection_error(self.environment, self.core.contacted, request.error)
                return error_of_all(requests, error)
        return requests

    def _error_of(self, requests: list[PendingRequest]) -> EngineError | None:
        """Return the error with which `requests` must fail at once, because this client's
        connection has ended or every contacted server has refused to connect; None if they may keep
        waiting."""
        sent = any(request.mode == WRITE and request.send_count for request in requests)
        if not self.failure:
            return connection_error(self.environment, self.core.contacted, maybe_executed=sent)
        if sent:
            return OutcomeUnknown(f"{self.failure} The write may have been carried out.")
        return ConnectionFailed(self.failure)
