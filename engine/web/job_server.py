"""Status page of a MapReduce job, served by a process of its own.

A server thread in the job's process would prevent the forking of workers, and would wait for the
GIL while a job runs inline. So the job writes each status to an unnamed temporary file, and passes
its descriptor to the server over a socket. That never blocks, and leaves no files behind.

This module is the job's side, and `engine.web.job_server_process` is the server's.
"""

from __future__ import annotations

import json
import socket
import tempfile
from typing import Any

from engine.closeable import Closeable
from engine.errors import RefusedError
from engine.runtime.child_setup import lasting_parent
from engine.runtime.interpreter import Interpreter, has_exited
from engine.runtime.packets import (
    receive_packet,
    send_packet,
)

START_SECONDS = 60.0
END_SECONDS = 15.0
"""Time for open pages to receive the final status, after which the server is killed."""


class JobStatusServer(Closeable):
    """Handle with which a job starts the process that serves its status page on the loopback
    address, and sends it updates. Raises RefusedError if the port is in use."""

    def __init__(self, port: int, status: dict[str, Any]) -> None:
        self._channel, theirs = socket.socketpair()
        with theirs:
            entry = "engine.web.job_server_process:serve_status"
            self._process = Interpreter(entry, (theirs.fileno(),), (lasting_parent(), port))
        try:
            self._channel.settimeout(START_SECONDS)
            self.publish(status)
            self.address = self._read_address()
        except BaseException:
            self._process.kill()
            self.close()
            raise
        self._channel.setblocking(False)

    def _read_address(self) -> str:
        try:
            line = receive_packet(self._channel).decode()
        except OSError:
            line = ""
        if not line.startswith("http://"):
            raise RefusedError(line or "The status page did not start; run without --status.")
        return line

    def publish(self, status: dict[str, Any]) -> None:
        """Send a new status to the server. If the server is busy or gone, the update is dropped, so
        that the job never waits."""
        try:
            with tempfile.TemporaryFile() as file:
                file.write(json.dumps(status, separators=(",", ":")).encode())
                file.flush()
                send_packet(self._channel, b"status", [file.fileno()])
        except OSError:
            pass  # the page falls behind, and the job continues

    def close(self) -> None:
        """End the server, after open pages have received the last status."""
        try:
            # Forked processes may have a copy of the descriptor, so closing is not enough.
            self._channel.shutdown(socket.SHUT_WR)
            has_exited(self._process.sentinel, int(END_SECONDS * 1000))
        except OSError:
            pass  # the server has ended already
        finally:
            self._channel.close()
            self._process.kill()
            self._process.join()
            self._process.close()
