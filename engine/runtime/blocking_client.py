"""Base of blocking clients: runs one call at a time on connections that stay open between calls."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Set
from itertools import count
from typing import TYPE_CHECKING, TypedDict

from engine.arguments import as_list, as_path, as_text, as_timeout, invalid_argument
from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, UsageError
from engine.runtime.environment import SocketEnvironment
from engine.runtime.forks import process_identity
from engine.sansio import Core, Nanos, earliest, to_nanos
from engine.sansio_server import Server
from engine.static_typing import Protocol

if TYPE_CHECKING:
    from engine.rpc import RetryingCall


class Pending(Core, Protocol):
    """A state machine (`Core`) that `CallRunner.run_until` can drive. While its `pending` is true,
    it has work left, and the loop does not wait for input."""

    @property
    def pending(self) -> bool: ...


class ClientOptions(TypedDict, total=False):
    """Keyword arguments that clients pass on to their `CallRunner`."""

    timeout: float | None
    token: str | None
    via: Mapping[str, str] | None


def as_endpoints(endpoints: object, name: str) -> tuple[str, ...]:
    """Check that the argument called `name` is a list of endpoint strings, and return it as a
    tuple. Raises UsageError otherwise."""
    listed = as_list(endpoints, name, "a list of endpoints")
    return tuple([as_text(endpoint, "endpoint") for endpoint in listed])


def as_routes(via: Mapping[str, str] | None) -> dict[str, str]:
    """Check a client's argument `via`, which maps server addresses to the proxy addresses to use
    instead, and return it as a dict. Raises UsageError if it is invalid."""
    try:
        pairs = dict(via or {}).items()
    except TypeError, ValueError:
        raise invalid_argument("via", "a dict of addresses", via) from None
    return {as_text(address, "via"): as_text(proxy, "via") for address, proxy in pairs}


class CallRunner:
    """Event loop that runs the calls of a blocking client in the caller's thread.

    Calls from several threads run one at a time. A call from a forked child raises UsageError.
    `timeout` is in seconds, 10 by default; None waits forever. `via` and `token` are passed on to
    `SocketEnvironment`.
    """

    def __init__(
        self,
        *,
        timeout: float | None = 10.0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
        role: str = "client",
    ) -> None:
        self._timeout = as_timeout(timeout)
        token = None if token is None else as_path(token, "token")
        self._environment = SocketEnvironment(
            role=as_text(role, "role"), token=token, via=as_routes(via)
        )
        self._process = process_identity()
        self._lock = threading.RLock()
        self._is_running = False

    def turn(self) -> threading.RLock:
        """Return the lock that a thread holds during a call. Raises UsageError in a forked child,
        which would repeat its parent's request IDs on its parent's sockets."""
        if self._process != process_identity():
            raise UsageError(
                "This client belongs to the parent process: create a new one after the fork."
            )
        return self._lock

    @property
    def timeout_ns(self) -> Nanos | None:
        """Return `timeout` in nanoseconds, as a `RetryingCall` takes it."""
        return None if self._timeout is None else to_nanos(self._timeout)

    def now(self) -> Nanos:
        """Return the time of the monotonic clock, in nanoseconds."""
        return self._environment.now()

    def run[Answer](self, call: RetryingCall[Answer]) -> Answer:
        """Run a call to its end and return its answer.

        Raises the call's own error if it fails. If every server that it contacted refuses the
        connection, raises that connection error without waiting for the timeout.
        """
        with self.turn():
            if self._is_running:
                raise UsageError(
                    "A signal handler has interrupted a call of this client: use another client "
                    "in the handler."
                )
            try:
                self._is_running = True
                return self._run(call)
            finally:
                self._is_running = False

    def _run[Answer](self, call: RetryingCall[Answer]) -> Answer:
        environment = self._environment
        server = Server(call, environment)
        while True:
            wake_at = server.run_once()
            if call.outcome is not None:
                break
            maybe_executed = call.maybe_executed
            error = connection_error(environment, call.contacted, maybe_executed=maybe_executed)
            if error is not None:
                raise error
            environment.wait(wake_at)
        if call.outcome.error is not None:
            raise with_connection_error(environment, call.contacted, call.outcome.error)
        return call.outcome.answer

    def run_until(
        self, core: Pending, done: Callable[[], bool], seconds: float | None = None
    ) -> bool:
        """Run the event loop for the protocol logic `core` until `done()` is true, and return True.
        Return False if that takes longer than `seconds`."""
        server, environment = Server(core, self._environment), self._environment
        deadline = None if seconds is None else environment.now() + to_nanos(seconds)
        while not done():
            wake_at = server.run_once()
            if done():
                break
            if deadline is not None and environment.now() >= deadline:
                return False
            if not core.pending:
                environment.wait(earliest(wake_at, deadline))
        return True

    def close(self) -> None:
        """Close the connections after the call in progress; in a forked child, do nothing."""
        if self._process == process_identity():
            with self._lock:
                self._environment.close()


def connection_error(
    environment: SocketEnvironment, contacted: Set[str], *, maybe_executed: bool
) -> EngineError | None:
    """Return the error to raise if a call has contacted servers and all of them have refused the
    connection; otherwise None. With `maybe_executed`, an earlier attempt of the call may have been
    executed, and the error is OutcomeUnknown."""
    if not contacted or not contacted <= environment.connection_errors.keys():
        return None
    error = environment.connection_errors[min(contacted)]
    if maybe_executed:
        return OutcomeUnknown(f"{error} An earlier attempt may have been done.")
    return error


def with_connection_error(
    environment: SocketEnvironment, contacted: Set[str], error: EngineError
) -> EngineError:
    """Return the error of a failed call, with more detail if possible.

    If `error` is a ConnectionFailed and one of the contacted servers has refused the connection,
    the reason for that refusal is appended to the message.
    """
    refusing = contacted & environment.connection_errors.keys()
    if type(error) is not ConnectionFailed or not refusing:
        return error
    return ConnectionFailed(f"{error} {environment.connection_errors[min(refusing)]}")


class Client(Closeable):
    """Base class of clients that make one call at a time: a context manager that owns a
    `CallRunner`."""

    def __init__(self, runner: CallRunner) -> None:
        self._runner = runner
        self._next_number = count(1).__next__
        """Thread-safe function that returns the next request number: 1, 2, 3 and so on."""

    def close(self) -> None:
        """Close the connections."""
        self._runner.close()
