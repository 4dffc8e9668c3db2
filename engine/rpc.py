"""Client requests with retries, a deadline and a definite outcome.

A `RetryingCall` is protocol logic without I/O (`engine.sansio`), so clients run on real connections
(`engine.runtime.blocking_client`) and in the simulator alike. The `client.py` of each service has
subclasses that know which servers to contact and what an answer means.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, UsageError
from engine.record import Record
from engine.sansio import SECOND, Event, Link, LinkChanged, Nanos, Ready, Received, Send, peer


class Outcome[Answer](Record):
    """Result of a call: an answer, or None and the error that the caller gets."""

    answer: Answer
    error: EngineError | None = None


class RetryingCall[Answer]:
    """A client request that is sent repeatedly, until it is answered or `timeout` has passed since
    the first `step`.

    Subclasses implement `send_request` (send to one or more servers), `on_message` (interpret an
    answer), `on_link_change` (a server connected or disconnected) and `timeout_text` (the start of
    the error message). `connected` is the client's set of connected servers, which all its calls
    share.

    After a timeout, the call fails with `OutcomeUnknown` if the request was handed to a connected
    server. Otherwise it was certainly not executed, and the call fails with `ConnectionFailed`.
    """

    retry_interval: Nanos = 100_000_000
    """Time between two `send_request` calls while no answer arrives."""

    def __init__(self, timeout: Nanos | None, connected: set[str]) -> None:
        self.outcome: Outcome[Answer] | None = None
        self.connected = connected
        self.contacted: set[str] = set()
        """Addresses that this call has sent messages to."""
        self._timeout, self._deadline = timeout, timeout
        self.maybe_executed = False
        """True if a server may have executed the request, or may still do so."""
        self._started = False
        self._retry_at: Nanos = 0
        self._sends: list[Send] = []

    # --- for subclasses --------------------------------------------------------------------------

    def send_request(self, now: Nanos) -> None:
        """Send the request, for the first time or as a retry."""
        raise NotImplementedError

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        """Handle a message from a server; call `finish` if it is the answer."""
        raise NotImplementedError

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        """Handle a change of the connection to a server: it was opened if `up` is true, and
        otherwise closed."""

    def timeout_text(self) -> str:
        """Return the first words of the error message for a timeout, which say which server has not
        answered."""
        raise NotImplementedError

    def send(self, address: str, message: object, *, read_only: bool = False) -> None:
        """Queue a message to a server. Pass `read_only` if it changes nothing there; a timeout
        after only such messages is a `ConnectionFailed`, not an `OutcomeUnknown`."""
        self.contacted.add(address)
        self.maybe_executed |= address in self.connected and not read_only
        self._sends.append(Send(peer(address), message))

    def retry_at(self, when: Nanos) -> None:
        """Set the time of the next `send_request`, instead of after `retry_interval`."""
        self._retry_at = when

    def restart_timeout(self, now: Nanos) -> None:
        """Count the timeout from `now` on, because a long call has made progress."""
        self._deadline = None if self._timeout is None else now + self._timeout

    def finish(self, answer: Answer) -> None:
        """End the call with this result."""
        self.outcome = Outcome(answer)

    def fail(self, error: EngineError) -> None:
        """End the call with this error."""
        failure: Outcome[Any] = Outcome(None, error)
        self.outcome = failure

    # --- core interface --------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        """Handle events, then send the request if a retry is due. Does nothing once there is an
        outcome."""
        if not self._started:
            self._started = True
            self._retry_at = now
            self.restart_timeout(now)
        for event in events:
            if isinstance(event, LinkChanged):
                track = self.connected.add if event.up else self.connected.discard
                track(event.link.principal)
            if self.outcome is not None:
                continue
            if isinstance(event, Received):
                self.on_message(now, event.link, event.message)
            elif isinstance(event, LinkChanged):
                self.on_link_change(now, event.link, event.up)
        if self.outcome is not None:
            return
        if self._deadline is not None and now >= self._deadline:
            self._give_up()
        elif now >= self._retry_at:
            self._retry_at = now + self.retry_interval
            self.send_request(now)

    def _give_up(self) -> None:
        waited = f"{self.timeout_text()} (waited {(self._timeout or 0) / SECOND:g} s)"
        if self.maybe_executed:
            self.fail(OutcomeUnknown(f"{waited}: it may have been done, or may still be."))
        else:
            self.fail(ConnectionFailed(f"{waited}: nothing was done."))

    def ready(self) -> Ready:
        """Return the messages to send, and the time of the next retry or of the timeout."""
        sends, self._sends = tuple(self._sends), []
        deadlines = (self._retry_at, self._retry_at if self._deadline is None else self._deadline)
        return Ready(sends=sends, wake_at=None if self.outcome is not None else min(deadlines))

    def check(self) -> None:
        """Do nothing: a call has no invariants of its own."""


def check_text(name: str, text: str, characters_max: int) -> None:
    """Raise UsageError for a name or value that is too long or cannot be encoded as UTF-8."""
    if not isinstance(text, str):
        raise UsageError(f"{name} must be text, not {type(text).__name__}.")
    if len(text) > characters_max:
        raise UsageError(f"{name} has at most {characters_max:,} characters, not {len(text):,}.")
    try:
        text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise UsageError(f"{name} cannot be encoded as UTF-8: {text[:40]!a}.") from None
