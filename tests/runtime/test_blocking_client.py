"""Blocking clients on real connections: answers, errors and timeouts of one call at a time."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from time import monotonic
from typing import Any
from unittest.mock import patch

import pytest
from curve_keys import ListenerThread
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown, RefusedError, UsageError
from engine.mapreduce.messages import Scanned, Stop
from engine.rpc import RetryingCall
from engine.runtime import environment
from engine.runtime.blocking_client import CallRunner, Client
from engine.sansio import SECOND, Link, LinkChanged, Nanos

UNANSWERED = -5


class Service(ListenerThread):
    """Answers a negative number only when it is repeated, and `UNANSWERED` never."""

    def __init__(self, address: str = "ipc://*", **options: Any) -> None:
        super().__init__(address=address, **({"token": None, "roles": ("client",)} | options))

    def answer(self, link: Link, number: int) -> None:
        if number >= 0 or (number != UNANSWERED and self.received().count(number) > 1):
            super().answer(link, number)

    def received(self) -> list[int]:
        return [message.attempt for message in self.messages()]


Serve = Callable[..., Service]


@pytest.fixture
def serve() -> Iterator[Serve]:
    with ExitStack() as stack:
        yield lambda *address, **options: stack.enter_context(closing(Service(*address, **options)))


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("c")


class EchoCall(RetryingCall):
    """Sends a number to several addresses and finishes with the first answer."""

    def __init__(
        self, number: int, *addresses: str, runner: CallRunner, connected: set[str] | None = None
    ) -> None:
        super().__init__(runner.timeout_ns, set() if connected is None else connected)
        self.number, self.addresses = number, addresses

    def send_request(self, now: Nanos) -> None:
        for address in self.addresses:
            self.send(address, Scanned(self.number))

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.retry_at(now)

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        if message == Stop("7"):
            self.fail(UsageError("Seven is not accepted."))
        elif message == Stop(str(self.number)):
            self.finish((link.principal, message))

    def timeout_text(self) -> str:
        return f"No answer from {' or '.join(self.addresses)}"


class EchoClient(Client):
    """A client like those of the services."""

    def __init__(self, *addresses: str, timeout: float | None = WATCHDOG, **options: Any) -> None:
        super().__init__(CallRunner(timeout=timeout, **options))
        self.addresses = addresses
        self.connected: set[str] = set()

    def request(self, number: int, *addresses: str) -> Any:
        addresses = addresses or self.addresses
        return self._runner.run(
            EchoCall(number, *addresses, runner=self._runner, connected=self.connected)
        )

    def request_briefly(self, number: int) -> Any:
        """Send a request with a timeout that is meant to expire."""
        with patch.object(self._runner, "_timeout", 0.1):
            return self.request(number)


# --- answers -------------------------------------------------------------------------------------


def test_run_returns_answer_and_keeps_connection(serve: Serve) -> None:
    service = serve()
    with EchoClient(service.address) as client:
        for number in range(1, 5):
            assert client.request(number) == (service.address, Stop(str(number)))
    eventually(
        lambda: isinstance(service.events[-1], LinkChanged), description="the end of the connection"
    )
    assert [e.up for e in service.events if isinstance(e, LinkChanged)] == [True, False]


def test_run_waits_for_late_server(serve: Serve, folder: Path) -> None:
    address = f"ipc://{folder}/s"
    with EchoClient(address, timeout=None) as client:
        starter = threading.Timer(0.1, serve, (address,))
        starter.start()
        assert client.request(1) == (address, Stop("1"))
        starter.join()


def test_request_is_repeated_after_server_restart(serve: Serve, folder: Path) -> None:
    address = f"ipc://{folder}/s"
    first = serve(address)
    with EchoClient(address) as client:
        assert client.request(1) == (address, Stop("1"))
        first.close()
        second = serve(address)
        assert client.request(2) == (address, Stop("2"))
    assert set(second.received()) == {2}


def test_first_of_several_answers_is_returned(serve: Serve) -> None:
    service = serve()
    with EchoClient("ipc:///nowhere/at/all", service.address) as client:
        assert client.request(3) == (service.address, Stop("3"))


def test_via_and_token_are_passed_to_connections(serve: Serve, token: str) -> None:
    service = serve("tcp://127.0.0.1:*", token=token)
    with EchoClient(
        "ipc:///its/name", token=token, via={"ipc:///its/name": service.address}
    ) as client:
        assert client.request(1) == ("ipc:///its/name", Stop("1"))


def test_role_is_sent_to_server(serve: Serve) -> None:
    service = serve(roles=("server",))
    with EchoClient(service.address, role="server") as client:
        client.request(1)
    assert service.events[0].link.role == "server"  # type: ignore[union-attr]


# --- errors --------------------------------------------------------------------------------------


def test_missing_server_raises_connection_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "WAIT_MS_MAX", 3_600_000)  # only the call ends a wait
    began = monotonic()
    with EchoClient("ipc:///nowhere/at/all", timeout=0.2) as client:
        with pytest.raises(ConnectionFailed, match="No answer from ipc:///nowhere/at/all"):
            client.request(1)
        assert monotonic() - began >= 0.2
        with pytest.raises(ConnectionFailed, match="nothing was done"):
            client.request(2)


def test_unanswered_request_raises_outcome_unknown(serve: Serve) -> None:
    service = serve()
    with EchoClient(service.address) as client:
        assert client.request(-1) == (service.address, Stop("-1")), "a request is repeated"
        with pytest.raises(OutcomeUnknown, match="may have been done"):
            client.request_briefly(UNANSWERED)
        assert client.request(2) == (service.address, Stop("2")), "the next call is a new one"


def test_request_to_disconnected_server_raises_connection_failed(serve: Serve) -> None:
    service = serve()
    with EchoClient(service.address) as client:
        client.request(1)
        service.close()

        def has_noticed() -> bool:
            """Until the client has polled the end of the connection, it sends requests into it."""
            with pytest.raises((OutcomeUnknown, ConnectionFailed)):
                client.request_briefly(2)
            return not client.connected

        eventually(has_noticed)
        with pytest.raises(ConnectionFailed):
            client.request_briefly(3)


def test_error_of_call_is_raised(serve: Serve) -> None:
    service = serve()
    with EchoClient(service.address) as client:
        with pytest.raises(UsageError, match="Seven"):
            client.request(7)
        assert client.request(8) == (service.address, Stop("8"))


def test_refused_connection_raises_at_once(serve: Serve) -> None:
    service = serve(roles=("worker",))
    with (
        EchoClient(service.address, timeout=None) as client,
        pytest.raises(RefusedError, match="Role 'client' with node -1 is not accepted here"),
    ):
        client.request(1)


@pytest.mark.parametrize(
    ("address", "error"),
    [
        ("nonsense", RefusedError),
        ("tcp://192.0.2.1:80", RefusedError),
        ("tcp://127.0.0.1:" + "80", RefusedError),
        ("ipc://", UsageError),
    ],
)
def test_invalid_address_raises_at_once(address: str, error: type) -> None:
    with EchoClient(address, timeout=None) as client:
        for _ in range(2):
            with pytest.raises(error):
                client.request(1)


def test_missing_token_raises_at_once(tmp_path: Path) -> None:
    missing = str(tmp_path / "no")
    with EchoClient("tcp://127.0.0.1:1", token=missing) as client, pytest.raises(NotFoundError):
        client.request(1)


def test_refusal_of_uncontacted_server_is_ignored(serve: Serve) -> None:
    service = serve()
    with EchoClient(service.address) as client:
        with pytest.raises(RefusedError):
            client.request(1, "nonsense")
        assert client.request(2) == (service.address, Stop("2"))


def test_refusal_of_one_server_does_not_end_call(serve: Serve) -> None:
    service = serve()
    with EchoClient("nonsense", service.address) as client:
        assert client.request(1) == (service.address, Stop("1"))


def test_refused_connection_can_succeed_later(serve: Serve) -> None:
    service = serve(roles=("worker",))
    with EchoClient(service.address) as client:
        with pytest.raises(RefusedError):
            client.request(1)
        service.listener.roles = frozenset(("client",))

        def answered() -> bool:
            try:
                return bool(client.request(2) == (service.address, Stop("2")))
            except RefusedError:
                return False  # the last state, until the next request

        eventually(answered)


# --- other ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("timeout", "nanos"), [(None, None), (0, 0), (0.5, SECOND // 2)])
def test_timeout_is_converted_to_nanoseconds(timeout: float | None, nanos: Nanos | None) -> None:
    caller = CallRunner(timeout=timeout)
    assert caller.timeout_ns == nanos
    caller.close()


def test_client_closes_connections_after_exception(serve: Serve) -> None:
    service = serve()
    client = EchoClient(service.address)
    with pytest.raises(UsageError), client:
        client.request(7)
    eventually(lambda: service.listener.links == [], description="the end of the connection")
    with EchoClient(service.address) as again:
        assert again.request(2) == (service.address, Stop("2"))
