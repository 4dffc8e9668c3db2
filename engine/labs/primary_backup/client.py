"""Client of the primary/backup store: `ClientState` has the logic, `Store` is the public class."""

from __future__ import annotations

import secrets
from collections.abc import Mapping

from engine.arguments import as_text
from engine.errors import OutcomeUnknown, UsageError
from engine.labs.primary_backup import messages
from engine.labs.primary_backup.messages import Answer, Operation
from engine.labs.sessions import CLIENT_BITS, RequestIds
from engine.labs.views.messages import NO_SERVER, GetView, View
from engine.rpc import RetryingCall, check_text
from engine.runtime.blocking_client import CallRunner, Client
from engine.sansio import Link, Nanos


class ClientState:
    """State of one client without I/O: numbers its operations, knows the last primary.

    `client` is a unique random number of 62 bits; `views` is the address of the view service.
    """

    def __init__(self, client: int, views: str) -> None:
        self.request_ids, self.views = RequestIds(client), views
        self.primary = NO_SERVER
        self.view_asked_at: Nanos = 0
        self.connected: set[str] = set()

    def call(self, verb: str, key: str, value: str = "", timeout: Nanos | None = None) -> StoreCall:
        """Start a `GET`, `PUT` or `APPEND`; the result of a get is the value, None for a missing
        key."""
        check_text("A key", key, messages.KEY_CHARACTERS_MAX)
        check_text("A value", value, messages.VALUE_CHARACTERS_MAX)
        client, sequence = self.request_ids.next()
        return StoreCall(self, Operation(client, sequence, verb, key, value), timeout)


class StoreCall(RetryingCall[str | None]):
    """A client's call of one store operation. It is sent to the primary. Each retry also asks the
    view service for the current view, in case the primary has changed."""

    def __init__(self, state: ClientState, operation: Operation, timeout: Nanos | None) -> None:
        super().__init__(timeout, state.connected)
        self.client_state, self.operation = state, operation
        self._is_retry = self._view_received = False

    def send_request(self, now: Nanos) -> None:
        if self.client_state.primary != NO_SERVER:
            self.send(self.client_state.primary, self.operation)
        if self._is_retry or self.client_state.primary == NO_SERVER:
            self.send(self.client_state.views, GetView(now), read_only=True)
        self._is_retry = True

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        # A late view may name a deposed primary, which would take this client for a forgotten one.
        if isinstance(message, View) and message.request_id >= self.client_state.view_asked_at:
            self._view_received, self.client_state.view_asked_at = True, message.request_id
            if message.primary not in (NO_SERVER, self.client_state.primary):
                self.client_state.primary = message.primary
                self.send(self.client_state.primary, self.operation)
        elif isinstance(message, Answer):
            operation = self.operation
            if (message.client, message.sequence) == (operation.client, operation.sequence):
                self._on_answer(message)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.retry_at(now)

    def timeout_text(self) -> str:
        primary = self.client_state.primary
        if primary == NO_SERVER and not self._view_received:
            return f"No answer from the view service at {self.client_state.views}"
        if primary == NO_SERVER:
            return f"The view service at {self.client_state.views} names no primary"
        return f"No answer from {primary}, the last primary that {self.client_state.views} named"

    def _on_answer(self, answer: Answer) -> None:
        if answer.status in (messages.OK, messages.NO_KEY, messages.TOO_LARGE):
            self.client_state.request_ids.mark_answered()
        if answer.status == messages.OK:
            self.finish(answer.value if self.operation.verb == messages.GET else "")
        elif answer.status == messages.NO_KEY:
            self.finish(None)
        elif answer.status == messages.TOO_LARGE:
            limit = f"{messages.VALUE_CHARACTERS_MAX} characters"
            self.fail(UsageError(f"The value would have more than {limit}; it was not changed."))
        elif answer.status == messages.FORGOTTEN:
            why = (
                "The store has forgotten this client: the outcome of its last request is unknown. "
                "Check the key, then continue with a new client."
            )
            self.fail(OutcomeUnknown(why))
        # Any other status: the server is not the primary. The next `send_request` gets the view as
        # well.


class Store(Client):
    """Client of a primary/backup store, usable as a context manager. Calls from several threads run
    one at a time.

    `views` is the address of the view service. `timeout` is in seconds; None waits without limit.
    Methods raise OutcomeUnknown (a timeout, after which the operation may have been executed),
    ConnectionFailed (no server was reached, so nothing was executed), UsageError (key or value too
    large) or RefusedError.
    """

    def __init__(
        self,
        views: str,
        *,
        timeout: float | None = 10.0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
    ) -> None:
        self._state = ClientState(secrets.randbits(CLIENT_BITS), as_text(views, "views"))
        super().__init__(CallRunner(timeout=timeout, token=token, via=via))

    def get(self, key: str) -> str | None:
        """Return the value of a key, None for a missing key."""
        return self._run(messages.GET, key)

    def put(self, key: str, value: str) -> None:
        """Set the value of a key."""
        self._run(messages.PUT, key, value)

    def append(self, key: str, value: str) -> None:
        """Append to the value of a key, exactly once despite retries; a missing key counts as
        empty."""
        self._run(messages.APPEND, key, value)

    def _run(self, verb: str, key: str, value: str = "") -> str | None:
        with self._runner.turn():  # requests must be sent in the order of their IDs
            return self._runner.run(self._state.call(verb, key, value, self._runner.timeout_ns))
