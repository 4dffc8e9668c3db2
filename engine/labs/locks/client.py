"""Client of the lock service: `ClientState` has the logic, `Locks` is the public class."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence

from engine.errors import OutcomeUnknown, UsageError
from engine.labs.locks import messages
from engine.labs.locks.messages import Answer, Operation
from engine.labs.sessions import CLIENT_BITS, RequestIds
from engine.rpc import RetryingCall, check_text
from engine.runtime.blocking_client import CallRunner, Client, as_endpoints
from engine.sansio import SECOND, Link, Nanos

RESPONSE_TIMEOUT: Nanos = 6 * SECOND
"""Time without a response after which a client switches to the other server. It is three times as
long as the primary waits for its backup."""
RECONNECT_TIMEOUT: Nanos = SECOND // 4
"""Time after a lost connection at which a client switches to the other server."""
CONNECT_TIMEOUT: Nanos = SECOND
"""Time after which a client switches to the other server if it could not connect at all. It is ten
times as long as a server takes to start."""


class ClientState:
    """State of one client without I/O: numbers its operations, knows which server to use.

    `client` is a random number of 62 bits (`engine.labs.sessions`). `servers` are the addresses of
    the primary and, if there is one, of the backup.
    """

    def __init__(self, client: int, servers: Sequence[str]) -> None:
        self.request_ids, self.servers = RequestIds(client), tuple(servers)
        self.current_server = 0
        """Index of the server in use: the primary, until it seems dead."""
        self.retired: set[int] = set()
        self.connected: set[str] = set()

    def acquire(self, name: str, timeout: Nanos | None = None) -> OperationCall:
        """Return a call that takes a lock. The call's result is whether the lock was free."""
        return self._call(messages.ACQUIRE, name, timeout)

    def release(self, name: str, timeout: Nanos | None = None) -> OperationCall:
        """Return a call that frees a lock. The call's result is whether the lock was held."""
        return self._call(messages.RELEASE, name, timeout)

    def _call(self, verb: str, name: str, timeout: Nanos | None) -> OperationCall:
        check_text("A lock's name", name, messages.NAME_CHARACTERS_MAX)
        if not name:
            raise UsageError(f"A lock's name has 1 to {messages.NAME_CHARACTERS_MAX} characters.")
        client, sequence = self.request_ids.next()
        return OperationCall(self, Operation(client, sequence, verb, name), timeout)


class OperationCall(RetryingCall[bool]):
    """A client's call of one lock operation. It is sent to the primary until that seems dead, and
    then to the backup."""

    def __init__(self, state: ClientState, operation: Operation, timeout: Nanos | None) -> None:
        super().__init__(timeout, state.connected)
        self.client_state, self.operation = state, operation
        self._failover_at: Nanos | None = None

    def send_request(self, now: Nanos) -> None:
        if self._failover_at is None:
            self._start_failover_timer(now)
        elif now >= self._failover_at and self._alternative is not None:
            self.client_state.current_server = self._alternative
            self._start_failover_timer(now)
        self.send(self._server, self.operation)

    def _start_failover_timer(self, now: Nanos) -> None:
        connected = self._server in self.connected
        self._failover_at = now + (RESPONSE_TIMEOUT if connected else CONNECT_TIMEOUT)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        operation = self.operation
        if not isinstance(message, Answer) or link.principal not in self.client_state.servers:
            return
        if (message.client, message.sequence) != (operation.client, operation.sequence):
            return
        if message.status == messages.DONE:
            self.client_state.request_ids.mark_answered()
            self.finish(message.changed)
        elif message.status == messages.RETIRED:
            self._on_retired(now, self.client_state.servers.index(link.principal))
        elif message.status == messages.FORGOTTEN:
            why = (
                f"{link.principal} has forgotten this client: the outcome of its last request is "
                "unknown. Check the lock, then continue with a new client."
            )
            self.fail(OutcomeUnknown(why))
        else:
            self.fail(UsageError(f"{link.principal} rejects the name {operation.name!a}."))

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if link.principal == self._server:
            self._failover_at = now + (RESPONSE_TIMEOUT if up else RECONNECT_TIMEOUT)
            self.retry_at(now if up else self._failover_at)

    def timeout_text(self) -> str:
        return f"No answer from {' or '.join(self.client_state.servers)}"

    @property
    def _server(self) -> str:
        return self.client_state.servers[self.client_state.current_server]

    @property
    def _alternative(self) -> int | None:
        """Return the index of the server that the client is not using now, or None if there is none
        or it has stopped serving for good."""
        state = self.client_state
        others = set(range(len(state.servers))) - {state.current_server}
        return min(others - state.retired, default=None)

    def _on_retired(self, now: Nanos, index: int) -> None:
        state = self.client_state
        state.retired.add(index)
        if len(state.retired) == len(state.servers):
            why = (
                "Every server has retired, because primary and backup have both served (they "
                "could not reach each other): restart both."
            )
            self.fail(OutcomeUnknown(why))
        elif index == state.current_server:
            state.current_server = (index + 1) % len(state.servers)
            self._start_failover_timer(now)
            self.retry_at(now)


class Locks(Client):
    """Client of a lock service, usable as a context manager. Calls from several threads run one at
    a time.

    `servers` has the primary's address, then the backup's. `timeout` is in seconds; None waits
    without limit. Methods raise OutcomeUnknown (a timeout, after which the operation may have been
    executed), ConnectionFailed (no server was reached, so nothing was executed) or RefusedError.

    After a server is killed, a call waits up to 1 s. It waits 2 s if the backup hangs, and 6 s if
    the primary does.
    """

    def __init__(
        self,
        servers: Sequence[str],
        *,
        timeout: float | None = 10.0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
    ) -> None:
        servers = as_endpoints(servers, "servers")
        if not 1 <= len(servers) <= 2:
            why = "A lock service has a primary and optionally a backup: PRIMARY[,BACKUP]."
            raise UsageError(why)
        self._state = ClientState(secrets.randbits(CLIENT_BITS), servers)
        super().__init__(CallRunner(timeout=timeout, token=token, via=via))

    def acquire(self, name: str) -> bool:
        """Take the lock. Returns False if it is held; this does not wait."""
        with self._runner.turn():
            return self._runner.run(self._state.acquire(name, self._runner.timeout_ns))

    def release(self, name: str) -> bool:
        """Free the lock, even one that another client took. Returns False if it was free."""
        with self._runner.turn():
            return self._runner.run(self._state.release(name, self._runner.timeout_ns))
