"""A minimal Redis client that returns replies byte for byte, and real Redis servers to compare
with."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from support import IN_CI, WATCHDOG, eventually

Address = str | tuple[str, int]
NOBODY = 65534


def encode_command(*args: bytes | str) -> bytes:
    words = [arg.encode() if isinstance(arg, str) else arg for arg in args]
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(w), w) for w in words])


class RawRedisClient:
    """A connection; `address` is a path, or (host, port). With `account`, it belongs to that user
    ID, and the test is skipped unless it runs as root."""

    def __init__(self, address: Address, account: int | None = None) -> None:
        if account is not None and os.geteuid() != 0:
            pytest.skip("only root can connect as another account")
        if isinstance(address, str):
            self.socket = socket.socket(socket.AF_UNIX)
        else:
            self.socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        if account is not None:
            os.fchown(self.socket.fileno(), account, -1)
        self.socket.settimeout(WATCHDOG)
        self.socket.connect(address)
        self._read = b""

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def call(self, *args: bytes | str) -> bytes:
        """Send a command and return the bytes of its reply."""
        self.send(encode_command(*args))
        return self.reply()

    def reply(self) -> bytes:
        """Return the next complete reply."""
        line = self._line()
        kind, size = line[:1], line[1:-2]
        if kind in b"$=" and size != b"-1":
            return line + self._bytes(int(size) + 2)
        if kind in b"*%~>" and size != b"-1":
            count = int(size) * (2 if kind == b"%" else 1)
            return line + b"".join([self.reply() for _ in range(count)])
        return line

    def read_until_closed(self) -> bytes:
        """Return everything up to the end of the connection."""
        while self._receive_more():
            pass
        received, self._read = self._read, b""
        return received

    def _line(self) -> bytes:
        while b"\r\n" not in self._read:
            assert self._receive_more(), f"closed after {self._read!r}"
        line, _, self._read = self._read.partition(b"\r\n")
        return line + b"\r\n"

    def _bytes(self, size: int) -> bytes:
        while len(self._read) < size:
            assert self._receive_more(), f"closed after {self._read!r}"
        received, self._read = self._read[:size], self._read[size:]
        return received

    def _receive_more(self) -> bool:
        try:
            data = self.socket.recv(1 << 16)
        except ConnectionResetError:
            return False
        self._read += data
        return bool(data)

    def close(self) -> None:
        self.socket.close()

    def __enter__(self) -> RawRedisClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class ReconnectingClient(RawRedisClient):
    """A client that outlasts an outage. A reply that is lost with its connection is `-UNKNOWN`, and
    the next command connects again."""

    def __init__(self, address: Address) -> None:
        super().__init__(address)
        self._address, self._is_closed = address, False

    def send(self, data: bytes) -> None:
        if self._is_closed:
            self.close()
            self.__init__(self._address)
        with suppress(ConnectionError):
            super().send(data)

    def reply(self) -> bytes:
        self._is_closed = not (self._read or self._receive_more())
        return b"-UNKNOWN\r\n" if self._is_closed else super().reply()


def require_program(name: str, package: str = "redis") -> str:
    """Return the path of a program of a Debian package. If it is missing the test is skipped, but
    fails in CI."""
    received = shutil.which(name)
    if received:
        return received
    advice = f"{name} is missing: apt-get install {package}"
    if IN_CI:
        pytest.fail(advice)
    pytest.skip(advice)


@contextmanager
def redis_server(folder: Path, *options: str) -> Iterator[str]:
    """Run a real Redis server and return the path of its socket."""
    path = str(folder / "redis")
    command = [require_program("redis-server"), *options, "--port", "0", "--unixsocket", path]
    command += ["--save", ""]
    process = subprocess.Popen(
        command, cwd=folder, stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL
    )
    try:
        eventually(lambda: is_listening(path), description="redis-server")
        yield path
    finally:
        process.terminate()
        process.wait()


def is_listening(path: str) -> bool:
    try:
        RawRedisClient(path).close()
    except OSError:
        return False
    return True


def gateway_addresses(status: dict[str, Any]) -> dict[int, tuple[str, int]]:
    """Return the address of each replica's gateway from the output of `engine kv up --json`."""
    return {
        replica["id"]: (replica["redis"].split(":")[0], int(replica["redis"].split(":")[1]))
        for replica in status["replicas"]
    }
