"""The side of a service manager in tests: HTTP probes, and a socket for systemd's notifications."""

from __future__ import annotations

import http.client
import random
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Self

from support import WATCHDOG, eventually

RANDOM_PORTS = iter(lambda: random.SystemRandom().randrange(10_000, 30_000), None)
"""Ports below those that the system assigns to connections, so that they stay free."""


def probe(address: str, path: str) -> tuple[int, str]:
    """Return the status code and the line of a probe at HOST:PORT; 0 if it cannot connect."""
    with closing(http.client.HTTPConnection(address, timeout=WATCHDOG)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
        except ConnectionError as error:
            return 0, str(error)
        return response.status, response.read().decode().removesuffix("\n")


def wait_for_probe(address: str, path: str, code: int, text: str = "") -> None:
    """Wait until a probe returns this code and a line that begins with `text`."""

    def matches() -> bool:
        status, line = probe(address, path)
        return status == code and line.startswith(text)

    eventually(matches, description=f"{code} {text} at {address}{path}")


class NotifySocket:
    """Datagram socket as systemd has it, by default with a free abstract name. `name` is the value
    for `$NOTIFY_SOCKET`."""

    def __init__(self, path: str = "") -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(path)
        self._socket.setblocking(False)
        self.name = path or "@" + self._socket.getsockname()[1:].decode()
        self._fields: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._socket.close()

    def fields(self) -> list[str]:
        """Return all `NAME=VALUE` that have arrived since the last `clear`."""
        with suppress(BlockingIOError):
            while True:
                self._fields += self._socket.recv(4096).decode().split("\n")
        return self._fields

    def clear(self) -> None:
        self.fields().clear()

    def wait_for(self, prefix: str, count: int = 1) -> None:
        eventually(
            lambda: sum(field.startswith(prefix) for field in self.fields()) >= count,
            description=prefix,
        )


def free_ports(count: int = 1, candidates: Iterator[int] = RANDOM_PORTS) -> int:
    """Return the next candidate that is the first of `count` free ports."""
    while True:
        first = next(candidates)
        with suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first
