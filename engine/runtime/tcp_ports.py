"""Plain TCP ports, for servers that do not use ZeroMQ: parsing `[HOST:]PORT` flags, binding and
reserving.

The argument `users` of these functions says in error messages what the port is for, such as "Redis
clients".
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from engine.errors import EngineError, RefusedError, UsageError
from engine.runtime.system import CAN_RESERVE_PORTS

PORT_MAX = 65535
BACKLOG = 511


def parse_address(text: str, users: str) -> tuple[str, int]:
    """Parse PORT (at 127.0.0.1) or HOST:PORT. Raises UsageError."""
    host, _, port = text.rpartition(":")
    host = host.strip("[]") or "127.0.0.1"
    host = "127.0.0.1" if host == "localhost" else host
    if not (port.isascii() and port.isdecimal() and len(port) <= 10) or int(port) > PORT_MAX:
        raise UsageError(f"{text!a} is neither PORT nor HOST:PORT for {users}.")
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise UsageError(
            f"{host!a} is not an IP address; {users} are served at one of this machine's."
        ) from None
    return host, int(port)


def format_address(host: str, port: int) -> str:
    """Return HOST:PORT, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def bind_socket(
    address: tuple[str, int],
    users: str,
    error_class: type[EngineError] = RefusedError,
    *,
    reuse_port: bool = False,
    listen: bool = False,
) -> socket.socket:
    """Return a socket that is bound to this address. Raises `error_class`."""
    family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
    bound = None
    try:
        bound = socket.socket(family, socket.SOCK_STREAM)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if reuse_port:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        bound.bind(address)
        if listen:
            bound.listen(BACKLOG)
    except OSError as error:
        if bound is not None:
            bound.close()
        subject, place = users[0].upper() + users[1:], format_address(*address)
        raise error_class(f"{subject} cannot be served at {place}: {error.strerror}.") from None
    return bound


@contextmanager
def reserve_port(host: str, port: int, users: str) -> Iterator[int]:
    """Reserve a port for processes that will listen on it with `reuse_port`, and yield its number.
    If `port` is 0, any free port is chosen.

    On Linux a socket holds the port during the block, so that no other program takes it while a
    process restarts. Raises RefusedError.
    """
    with bind_socket((host, port), users) as probe:
        port = probe.getsockname()[1]
    with bind_socket((host, port), users, reuse_port=True) if CAN_RESERVE_PORTS else nullcontext():
        yield port
