"""Finds and signals the descendants of a process, and looks up where they listen (Linux only)."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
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
"""For each address that a server may listen on, the loopback address through which a client reaches
it."""
WILDCARDS = frozenset(("0.0.0.0", "::"))
TCP_LISTEN, UDP_UNCONNECTED = "0A", "07"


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


def terminate_children(parent: psutil.Process, signalled: set[psutil.Process]) -> None:
    """Send SIGTERM to the children of a process that are not yet in `signalled`, and add them."""
    with suppress(psutil.NoSuchProcess):
        for child in set(parent.children()) - signalled:
            signalled.add(child)
            child.terminate()


def _bound_sockets(protocol: str, state: str) -> Iterator[tuple[str, str, int]]:
    """Yield the name in /proc/PID/fd, the host and the port of each socket in a state."""
    for family, name in ((socket.AF_INET, protocol), (socket.AF_INET6, f"{protocol}6")):
        with suppress(FileNotFoundError), open(f"/proc/net/{name}", encoding="ascii") as table:
            for row in map(str.split, table):
                if row[3] == state:
                    host, port = row[1].split(":")
                    words = struct.iter_unpack(">I", bytes.fromhex(host))
                    packed = b"".join(struct.pack("=I", *word) for word in words)
                    yield f"socket:[{row[9]}]", socket.inet_ntop(family, packed), int(port, 16)


def listeners(port: int) -> dict[str, str]:
    """Return the address of each TCP socket that listens on a port. The keys are the sockets' names
    as /proc/PID/fd shows them, such as "socket:[123]"."""
    return {name: host for name, host, at in _bound_sockets("tcp", TCP_LISTEN) if at == port}


def wildcard_ports() -> set[int]:
    """Return the ports at which a socket receives for all addresses of this machine."""
    sockets = (*_bound_sockets("tcp", TCP_LISTEN), *_bound_sockets("udp", UDP_UNCONNECTED))
    return {port for _, host, port in sockets if host in WILDCARDS}


def own_hosts(parent: psutil.Process, port: int) -> set[str]:
    """Return the addresses at which the descendants of `parent` listen on a port. Return an empty
    set if any other process listens on that port too."""
    own = set()
    for process in descendants(parent):
        for path in glob(f"/proc/{process.pid}/fd/*"):
            with suppress(OSError):
                own.add(os.readlink(path))
    has_socket = any(name.startswith("socket:") for name in own)
    # Reading the kernel's table of sockets takes milliseconds, so skip it if possible.
    sockets = listeners(port) if has_socket else {}
    return set(sockets.values()) if own.issuperset(sockets) else set()
