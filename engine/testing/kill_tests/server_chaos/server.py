"""A user's server, as a descendant of a keeper, with a port and a temporary folder."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from random import SystemRandom
from typing import Any

import psutil

from engine.closeable import Closeable
from engine.errors import EngineError, RefusedError, UsageError
from engine.runtime.systemd import without_systemd
from engine.runtime.tcp_ports import bind_socket
from engine.testing.chaos.keeper import Keeper
from engine.testing.kill_tests.server_chaos.processes import (
    LOOPBACK_OF,
    own_hosts,
    signal_descendants,
)

LAUNCHER = "engine.testing.kill_tests.server_chaos.launcher"
PORTS = range(12_000, 22_000)
"""Ports that the kernel does not assign, so that no connection takes ours during a restart."""
MESSAGE_BYTES_MAX = 1 << 16
LOG_LINES, LOG_BYTES = 10, 4096


class NoVerdict(Exception):
    """The run cannot go on, for a reason that proves no bug of the server."""


class UserServer(Closeable):
    """The server of a command, which is not started yet. Nothing of it remains after `close` or the
    end of this process. Methods raise NoVerdict, or EngineError if the launcher has died."""

    def __init__(self, command: Sequence[str], *, traced: bool) -> None:
        self.hosts: set[str] = set()
        """Hosts at which the server has listened since its last start."""
        self.exit_code: int | None = None
        self.killed_at = ""
        """The file operation at which an aimed kill has ended the server."""
        self._log_start = 0
        with ExitStack() as stack:
            self.port = _claim_port(stack.enter_context(socket.socket(socket.AF_UNIX)))
            keeper = stack.enter_context(Keeper(()))
            self.folder = os.path.join(os.path.realpath(keeper.folder), "data")
            self.log_path = os.path.join(keeper.folder, "server.log")
            os.mkdir(self.folder)
            self._log = stack.enter_context(open(self.log_path, "a+b", buffering=0))
            self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            stack.enter_context(self._channel)
            port, log = str(self.port), self._log.fileno()
            words = [one.replace("{port}", port).replace("{dir}", self.folder) for one in command]
            variables = {"ENGINE_SERVER_PORT": port, "ENGINE_SERVER_DIR": self.folder}
            variables |= {"TMPDIR": keeper.sockets, "PYTHONUNBUFFERED": "1"}
            with theirs:
                launcher = keeper.run_program(
                    [sys.executable, "-P", "-m", LAUNCHER, self.folder if traced else "", *words],
                    without_systemd(os.environ | variables),
                    (theirs.fileno(), log, log),
                )
            self._launcher = psutil.Process(launcher.pid)
            self._cleanup = stack.pop_all()

    def close(self) -> None:
        self._cleanup.close()

    def start(self, occasion: str, moment: str = "", skipped: int = 0) -> None:
        """Start the server, with a kill aimed as by `aim`, and note the occasion in the log."""
        self._log.write(f"--- engine starts the server {occasion}\n".encode(errors="replace"))
        self._log_start = self._log.tell()
        self.exit_code, self.killed_at, self.hosts = None, "", set()
        self._send("start", moment, skipped)

    def aim(self, moment: str, skipped: int) -> None:
        """Have the server killed at a file operation that fits the moment, after `skipped` ones."""
        self._send("aim", moment, skipped)

    def address(self) -> tuple[str, int] | None:
        """Return a loopback address if the server listens there, and no other process does."""
        hosts = own_hosts(self._launcher, self.port)
        self.hosts |= hosts
        return next(((way, self.port) for host, way in LOOPBACK_OF.items() if host in hosts), None)

    def has_ended(self, seconds: float = 0.0) -> bool:
        """Return whether all processes of the server have ended, or do so within `seconds`."""
        if self.exit_code is None and select.select([self._channel], [], [], seconds)[0]:
            self.exit_code, self.killed_at = self._receive()
        return self.exit_code is not None

    def send_signal(self, number: int) -> None:
        """Send a signal to all processes of the server."""
        signal_descendants(self._launcher, number)

    def kill(self) -> None:
        """Kill all processes of the server, including those that it forks meanwhile."""
        self.send_signal(signal.SIGKILL)
        while not self.has_ended(0.02):
            self.send_signal(signal.SIGKILL)

    def lose_power(self, kind: str, seed: int) -> tuple[str, ...]:
        """Apply a power loss to the folder of the killed server; return names of changed files."""
        self._send("lose_power", kind, seed)
        return tuple(self._receive())

    def lose_disk(self) -> None:
        """Empty the folder of the killed server."""
        self._send("lose_disk")
        self._receive()

    def log_end(self) -> list[str]:
        """Return the last lines that the server has printed since its last start."""
        start = max(self._log_start, os.fstat(self._log.fileno()).st_size - LOG_BYTES)
        text = os.pread(self._log.fileno(), LOG_BYTES, start).decode(errors="replace")
        return text.splitlines()[-LOG_LINES:]

    def _send(self, *request: object) -> None:
        with suppress(ConnectionError):  # the next `_receive` reports it
            self._channel.send(json.dumps(request).encode())

    def _receive(self) -> Any:
        message = b""
        with suppress(ConnectionError):
            message = self._channel.recv(MESSAGE_BYTES_MAX)
        if not message:
            error = EngineError("There is no verdict: the server's parent process has ended.")
            error.add_note("\n".join(self.log_end()))
            raise error
        result, reason = json.loads(message)
        if reason:
            raise NoVerdict(f"{reason.rstrip('.')}; --only pause,kill needs no recording")
        return result


def _claim_port(claim: socket.socket) -> int:
    """Return a free port, which no other run chooses as long as `claim` is open."""
    for port in SystemRandom().sample(PORTS, 100):
        with suppress(RefusedError, OSError), bind_socket(("127.0.0.1", port), "clients"):
            claim.bind(f"\0engine-server-{port}")
            return port
    raise UsageError(f"No port from {PORTS[0]} to {PORTS[-1]} is free at 127.0.0.1.")
