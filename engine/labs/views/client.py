"""Client of the view service: gets the current view, or sends pings by hand."""

from __future__ import annotations

from collections.abc import Mapping
from time import monotonic_ns

from engine.arguments import as_integer, as_text
from engine.labs.views.messages import GetView, Ping, View
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner, Client
from engine.sansio import Link, Nanos

__all__ = ["View", "ViewCall", "Views"]


class ViewCall(RetryingCall[View]):
    """A request to the view service at `address`, repeated until it is answered."""

    def __init__(
        self, address: str, request: GetView | Ping, timeout: Nanos | None, connected: set[str]
    ) -> None:
        super().__init__(timeout, connected)
        self._address, self._request = address, request

    def send_request(self, now: Nanos) -> None:
        self.send(self._address, self._request, read_only=isinstance(self._request, GetView))

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        if isinstance(message, View) and message.request_id == self._request.request_id:
            self.finish(message)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.retry_at(now)

    def timeout_text(self) -> str:
        return f"No answer from the view service at {self._address}"


class Views(Client):
    """Client of a view service, usable as a context manager. Calls from several threads run one at
    a time.

    `timeout` is in seconds; None waits without limit. To use `ping`, pass `role="server"`. Methods
    raise ConnectionFailed (the service is not reachable), OutcomeUnknown (a ping got no response)
    or RefusedError.
    """

    def __init__(
        self,
        address: str,
        *,
        timeout: float | None = 10.0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
        role: str = "client",
    ) -> None:
        self._address = as_text(address, "address")
        self._incarnation = monotonic_ns()
        self._connected: set[str] = set()
        super().__init__(CallRunner(timeout=timeout, token=token, via=via, role=role))

    def get(self) -> View:
        """Return the current view; its number is 0 before the first one."""
        return self._run(GetView(monotonic_ns()))

    def ping(self, server: str, number: int) -> View:
        """Send one ping on behalf of the server at the address `server`, reporting that it acts on
        view `number`. Return the current view."""
        server, number = as_text(server, "server"), as_integer(number, "number")
        return self._run(Ping(monotonic_ns(), server, self._incarnation, number))

    def _run(self, question: GetView | Ping) -> View:
        call = ViewCall(self._address, question, self._runner.timeout_ns, self._connected)
        view = self._runner.run(call)
        return view
