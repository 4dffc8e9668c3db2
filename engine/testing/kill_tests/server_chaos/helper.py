"""Starts the helper processes of a server test, and exchanges messages with them. Each message is
one JSON value."""

from __future__ import annotations

import json
import os
import select
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.runtime.packets import receive_packet, send_packet
from engine.runtime.systemd import without_systemd
from engine.testing.chaos.keeper import Keeper

LOG_LINES, LOG_BYTES = 10, 4096


class NoVerdict(Exception):
    """The test cannot continue, for a reason that does not prove a bug in the server. Its verdict
    is then "undecided"."""


def send_message(channel: socket.socket, *message: object, fds: Sequence[int] = ()) -> None:
    with suppress(ConnectionError):  # the next receive reports it
        send_packet(channel, json.dumps(message).encode(), fds)


def receive_message(channel: socket.socket) -> list[Any]:
    """Return the next message, or an empty one if the other end is closed."""
    packet = receive_packet(channel)
    return json.loads(packet) if packet else []


def has_message(channel: socket.socket, seconds: float = 0.0) -> bool:
    return bool(select.select([channel], [], [], seconds)[0])


class Log(Closeable):
    """A file to which processes print."""

    def __init__(self, path: str) -> None:
        self.path, self.file, self._start = path, open(path, "a+b", buffering=0), 0

    def close(self) -> None:
        self.file.close()

    def begin_section(self, title: str) -> None:
        self.file.write(f"--- {title}\n".encode(errors="replace"))
        self._start = self.file.tell()

    def last_lines(self) -> list[str]:
        """Return the last lines that were written since `begin_section`."""
        start = max(self._start, os.fstat(self.file.fileno()).st_size - LOG_BYTES)
        text = os.pread(self.file.fileno(), LOG_BYTES, start).decode(errors="replace")
        return text.splitlines()[-LOG_LINES:]


class Helper(Closeable):
    """A helper process that runs one module of this package. The `keeper` starts it, and kills it
    at the end. Messages are exchanged over `channel`, a socket that is the helper's stdin."""

    def __init__(
        self,
        keeper: Keeper,
        module: str,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        log: Log,
    ) -> None:
        self._module, self._log = module, log
        command = [sys.executable, "-P", "-m", f"{__package__}.{module}", *arguments]
        environment = {**os.environ, **variables, "TMPDIR": keeper.sockets, "PYTHONUNBUFFERED": "1"}
        self.channel, theirs = socket.socketpair()
        with theirs:
            streams = theirs.fileno(), log.file.fileno(), log.file.fileno()
            self.pid = keeper.run_program(command, without_systemd(environment), streams).pid

    def close(self) -> None:
        self.channel.close()

    def receive(self) -> list[Any]:
        """Wait for the next message. Raises EngineError if the process has ended."""
        if message := receive_message(self.channel):
            return message
        error = EngineError(f"There is no verdict: engine's process `{self._module}` has ended.")
        error.add_note("\n".join(self._log.last_lines()))
        raise error
