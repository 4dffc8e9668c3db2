"""The descendants of a process: signals to them, and the port at which they listen (Linux)."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from glob import glob

import psutil

LOOPBACK_OF = {
    "127.0.0.1": "127.0.0.1",
    "0.0.0.0": "127.0.0.1",
    "::ffff:127.0.0.1": "127.0.0.1",
    "::1": "::1",
    "::": "::1",
}
"""The host to connect to, by the host that a socket is bound to."""
TCP_LISTEN = "0A"


def descendants(parent: psutil.Process) -> list[psutil.Process]:
    """Return the descendants of a process, each before its own children."""
    try:
        return parent.children(recursive=True)
    except psutil.NoSuchProcess:
        return []


def signal_descendants(parent: psutil.Process, number: int) -> None:
    """Send a signal to all descendants; psutil checks that their IDs were not reused."""
    for process in descendants(parent):
        with suppress(psutil.Error):
            process.send_signal(number)


def listeners(port: int) -> dict[str, str]:
    """Return the host of each socket that listens at a port, by its name in /proc/PID/fd."""
    found = {}
    for family, name in ((socket.AF_INET, "tcp"), (socket.AF_INET6, "tcp6")):
        with suppress(FileNotFoundError), open(f"/proc/net/{name}", encoding="ascii") as table:
            for row in map(str.split, table):
                if row[3] == TCP_LISTEN and row[1].endswith(f":{port:04X}"):
                    words = struct.iter_unpack(">I", bytes.fromhex(row[1][:-5]))
                    packed = b"".join(struct.pack("=I", *word) for word in words)
                    found[f"socket:[{row[9]}]"] = socket.inet_ntop(family, packed)
    return found


def own_hosts(parent: psutil.Process, port: int) -> set[str]:
    """Return the hosts at which descendants listen, or none if another process has the port too."""
    own = set()
    for process in descendants(parent):
        for path in glob(f"/proc/{process.pid}/fd/*"):
            with suppress(OSError):
                own.add(os.readlink(path))
    has_socket = any(name.startswith("socket:") for name in own)
    sockets = listeners(port) if has_socket else {}  # the kernel takes milliseconds for its table
    return set(sockets.values()) if own.issuperset(sockets) else set()
