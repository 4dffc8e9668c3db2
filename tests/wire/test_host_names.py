"""Host names in the addresses of listeners and dialers, with a resolver that the tests control."""

from __future__ import annotations

import secrets
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from curve_keys import KeyFolders, ListenerThread
from support import WATCHDOG, eventually, needs_linux

from engine.wire import reconnecting_dialer
from engine.wire.endpoint import Dialer, Listener, ReconnectingDialer


class Resolver:
    """Resolves `name` to `addresses`, but only while `answers` is set."""

    def __init__(self) -> None:
        self.name = f"db-{secrets.token_hex(4)}.test"
        self.addresses: list[str] = []
        self.answers = threading.Event()
        self.answers.set()
        self._system = socket.getaddrinfo

    def __call__(self, host: str, port: Any, **options: Any) -> list[Any]:
        if host != self.name:
            return self._system(host, port, flags=socket.AI_NUMERICHOST, **options)
        if not self.answers.wait(WATCHDOG) or not self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [one for ip in self.addresses for one in self._system(ip, port, **options)]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Resolver:
    resolver = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    return resolver


@pytest.fixture
def keys(tmp_path: Path, resolver: Resolver) -> str:
    people = KeyFolders(tmp_path)
    people.create("n1")
    people.allow("n1", n1=f"replica at={resolver.name}")
    return people.path("n1")


@pytest.fixture
def dialer(keys: str, resolver: Resolver) -> Iterator[ReconnectingDialer]:
    """A dialer of a listener at 127.0.0.2, which was created while the resolver hangs."""
    resolver.answers.clear()
    with closing(ListenerThread(keys, "tcp://127.0.0.2:*", roles=("replica",))) as server:
        address = server.address.replace("127.0.0.2", resolver.name)
        with closing(ReconnectingDialer(address, role="replica", token=keys)) as dialer:
            yield dialer


@needs_linux
def test_dialer_outlasts_a_slow_resolver_and_a_missing_name(
    dialer: ReconnectingDialer, resolver: Resolver
) -> None:
    assert (dialer.poll(), dialer.last_error) == ([], None)
    resolver.answers.set()
    eventually(lambda: dialer.poll() or dialer.last_error)
    assert f"{resolver.name} does not resolve" in str(dialer.last_error)
    resolver.addresses = ["127.0.0.2"]
    eventually(dialer.poll)
    assert (dialer.link is not None, dialer.last_error) == (True, None)


@needs_linux
def test_dialer_tries_all_addresses_of_a_name(
    dialer: ReconnectingDialer, resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnecting_dialer, "NEXT_ADDRESS_DELAY", 500_000_000)
    port = int(dialer.address.rpartition(":")[2])
    with socket.socket() as silent:
        silent.bind(("127.0.0.12", port))
        resolver.addresses = ["127.0.0.12", "127.0.0.2"]
        resolver.answers.set()
        eventually(dialer.poll)
    assert dialer.link is not None


@needs_linux
def test_listener_waits_for_its_name(keys: str, resolver: Resolver) -> None:
    with socket.create_server(("127.0.0.3", 0)) as reserved:
        address = f"tcp://{resolver.name}:{reserved.getsockname()[1]}"
        with (
            closing(Listener(address, token=keys, roles=("replica",))) as listener,
            closing(ReconnectingDialer(address, role="replica", token=keys)) as dialer,
        ):
            assert listener.address == address
            assert "does not resolve" in listener.warning
            resolver.addresses = ["127.0.0.2"]

            def is_connected() -> bool:
                listener.check_socket()
                listener.poll(100, 1 << 20)
                return bool(dialer.poll())

            eventually(is_connected)
            assert listener.warning == ""


def test_localhost_needs_only_a_token_and_no_resolver(token: str, resolver: Resolver) -> None:
    with closing(ListenerThread(token, "tcp://localhost:*")) as server:
        assert server.address.startswith("tcp://localhost:")
        with Dialer(server.address, role="worker", token=token) as dialer:
            assert dialer.connect(WATCHDOG).role == "worker"
