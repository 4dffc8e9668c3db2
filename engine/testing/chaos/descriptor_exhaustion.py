"""Uses up the file descriptors of a server with idle client connections.

    exhaustion = DescriptorExhaustion(process, "/path/of/its/socket")
    exhaustion.open()        # the server can accept no more connections
    exhaustion.close()       # all disconnect, and the server has its limit back

The limit of the running server is lowered first, so that a hundred connections are enough. Linux
only.
"""

from __future__ import annotations

import os
import resource
import socket

from engine.errors import UsageError
from engine.runtime.system import IS_LINUX, raise_descriptor_limit
from engine.testing.chaos.process_cluster import Process
from engine.waiting import Deadline

FREE_DESCRIPTORS_MIN = 64
"""Minimum number of descriptors that the server still has free just after its limit is lowered."""
EXTRA_CONNECTIONS = 32
"""Number of connections that are attempted beyond those that fit into the server's limit."""
RESERVED_DESCRIPTORS = 128
"""Number of descriptors that the testing process keeps free for its other files and sockets."""
OPEN_SECONDS = 1.0
POLL_SECONDS = 0.01


class DescriptorExhaustion:
    """Idle connections to the Unix socket of a server, which use up the server's file
    descriptors."""

    def __init__(self, process: Process, path: str) -> None:
        if not IS_LINUX:
            raise UsageError("The descriptors of a server can only be used up on Linux.")
        self.process, self.path = process, path
        self.limit = 0
        """The server's descriptor limit while the connections are open."""
        self._original_limit: tuple[int, int] | None = None
        self._sockets: list[socket.socket] = []

    def open(self) -> None:
        """Lower the server's descriptor limit, and open connections until it can accept no more. Do
        nothing if the server has exited."""
        pid = self.process.pid
        if self.process.poll() is not None:
            return
        open_before = open_descriptors(pid)
        soft, hard = self._original_limit = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        self.limit = max(open_before * 3 // 2, open_before + FREE_DESCRIPTORS_MIN)
        if soft != resource.RLIM_INFINITY:
            self.limit = min(soft, self.limit)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (self.limit, hard))
        count = _connections_possible(self.limit - open_before + EXTRA_CONNECTIONS)
        deadline = Deadline(OPEN_SECONDS, POLL_SECONDS)
        while len(self._sockets) < count:
            try:
                self._connect()
            except BlockingIOError:  # the backlog is full: the server accepts late, or not at all
                if not deadline.wait():
                    return
            except OSError:  # the server refuses, or has exited
                return

    @property
    def usage(self) -> str:
        """Return a phrase such as "90 of 100 descriptors open", or "exited" if the server has
        ended."""
        if self.process.poll() is not None:
            return "exited"
        return f"{open_descriptors(self.process.pid)} of {self.limit} descriptors open"

    def close(self) -> None:
        """Close the connections and restore the limit; a second call does nothing."""
        for connection in self._sockets:
            connection.close()
        self._sockets.clear()
        if self._original_limit is not None and self.process.poll() is None:
            resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE, self._original_limit)
        self._original_limit = None

    def _connect(self) -> None:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.setblocking(False)
            connection.connect(self.path)
        except BaseException:
            connection.close()
            raise
        self._sockets.append(connection)


def open_descriptors(pid: int) -> int:
    """Return the number of descriptors that a process has open."""
    return len(os.listdir(f"/proc/{pid}/fd"))


def _connections_possible(count: int) -> int:
    """Return `count`, reduced if this process has too few free descriptors for that many
    connections."""
    free = raise_descriptor_limit() - open_descriptors(os.getpid()) - RESERVED_DESCRIPTORS
    return max(0, min(count, free))
