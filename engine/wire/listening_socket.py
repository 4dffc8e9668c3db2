"""Listening socket of a `Listener`: binds the address, limits connections, and restores the socket
file if it is removed.

The socket is bound here and then handed to ZeroMQ. On its own, ZeroMQ would remove any file at the
path of an ipc socket, and would accept connections until no file descriptor is left.
"""

from __future__ import annotations

import os
import resource
import socket
from collections.abc import Collection
from contextlib import suppress
from time import monotonic
from typing import Any

import zmq

from engine.errors import EngineError, RefusedError
from engine.kernels.accept import ConnectionLimit
from engine.wire import addresses
from engine.wire.host_names import HostName
from engine.wire.monitored_socket import STATUS_FULL, count_refused

BACKLOG = 100
RESERVES = {"replica": (16, 32), "server": (16, 32), "admin": (8, 64)}
RESERVE = (4, 128)
"""How many descriptors a listener for clients leaves free, as (divisor, maximum): a quarter of the
limit of open files, but at most 128.

`RESERVES` has smaller reserves for other roles. So operators and other replicas can still connect
when clients cannot, and files can be opened when no connection is possible.
"""
TOUCH_SECONDS = 3600.0
"""Interval at which the socket file's timestamps are updated, because programs that clean /tmp
remove files that look unused for days."""
CHECK_SECONDS, RETRY_SECONDS = 0.5, 10.0
"""`CHECK_SECONDS` is the interval between checks that the socket file exists. `RETRY_SECONDS` is
the delay after a failure to create it again, and the interval between lookups of the host name."""
WAITING_ROLES = frozenset({"replica", "client", "admin"})
"""A listener for any of these roles, as in a long-running service, starts even if its host name
does not resolve yet, and binds once it does."""


def client_descriptor_limit() -> int | None:
    """Return how many file descriptors may be open before new clients are refused, or None if the
    process has no limit on open files."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return None
    divisor, reserve_max = RESERVE
    return limit - min(limit // divisor, reserve_max)


def leaves_reserve(fd: int) -> bool:
    """Return whether enough file descriptors remain free (see `RESERVE`) to accept the new client
    connection `fd`. A new descriptor gets the lowest free number, so all numbers below `fd` are in
    use."""
    limit = client_descriptor_limit()
    return limit is None or fd < limit


class ListeningSocket:
    """Socket that listens at `address` on behalf of a ZeroMQ socket. `mechanism` is the security
    mechanism of its handshake, NULL or CURVE.

    `warning` is a message for operators about a removed socket file or a problem with the host
    name; it is "" if there is none.
    """

    def __init__(
        self, owner: zmq.Socket[bytes], address: str, roles: Collection[str], mechanism: bytes
    ) -> None:
        """Start to listen. Raises RefusedError if the address is in use or is not on this
        machine."""
        self.warning = ""
        self._owner = owner
        self._quota_reserve = min((RESERVES.get(role, RESERVE) for role in roles), default=RESERVE)
        self._rejection = rejection_bytes(mechanism)
        self._quotas: list[ConnectionLimit] = []
        self._path = address.removeprefix("ipc://") if address.startswith("ipc://") else ""
        self._identity: tuple[int, int] | None = None
        self._refused_counted = self._removals = 0
        self._next_check = self._next_touch = self._next_lookup = 0.0
        name = addresses.host_name_in(address)
        self._host = HostName(name) if name else None
        self._bound_ips: set[str] = set()
        self.address = address
        if self._host is None:
            self._listen_or_refuse(addresses.without_localhost(address))
        else:
            self._host.look_up()
            if not self._host.addresses:
                if address.endswith(":*") or not set(roles) & WAITING_ROLES:
                    raise RefusedError(self._host.error)
                self.warning = self._host.error
                return
            self._listen_or_refuse(addresses.with_host(address, self._host.addresses[0]))
            self._bound_ips.add(self._host.addresses[0])
        self.address = owner.getsockopt_string(zmq.LAST_ENDPOINT)
        if address != addresses.without_localhost(address) or name:
            self.address = addresses.with_host(self.address, name or "localhost")

    def _listen_or_refuse(self, address: str) -> None:
        try:
            self._listen(address)
        except (OSError, zmq.ZMQError) as error:
            why = error.strerror
            if error.errno == zmq.EADDRINUSE:
                why = f"{addresses.describe_listener(address)} listens there already"
            raise RefusedError(f"Cannot listen at {address}: {why}.") from None

    def count_refused(self, counts: dict[str, int]) -> None:
        """Add to `counts` the connections that were refused since the last call because the limit
        was reached."""
        refused = sum([quota.refused for quota in self._quotas])
        if refused > self._refused_counted:
            count_refused(counts, "full", refused - self._refused_counted)
            self._refused_counted = refused

    def check_file(self) -> None:
        """Keep the socket reachable; call it at least once a second.

        If the socket file was removed, listen there again. Otherwise update its timestamps now and
        then, so that it does not look unused. If the host name resolves to a new address, listen
        there too. Existing connections are not affected.
        """
        now = monotonic()
        if now < self._next_check:
            return
        self._next_check = now + CHECK_SECONDS
        if self._host is not None:
            self._follow_host_name(self._host, now)
        if not self._path:
            return
        if self._file_exists():
            if self._next_touch <= now:
                self._touch(now)
            return
        try:
            self._recreate()
        except (EngineError, OSError, zmq.ZMQError) as error:
            self._next_check = now + RETRY_SECONDS
            why = str(getattr(error, "strerror", None) or error).rstrip(".")
            self.warning = f"{self._path} was removed and cannot be created again: {why}."

    def close(self) -> None:
        """Remove the socket file. The descriptor is closed by ZeroMQ, together with the ZeroMQ
        socket that owns it."""
        for quota in self._quotas:
            quota.close()  # before another socket can reuse this descriptor
        if self._file_exists():
            with suppress(FileNotFoundError):
                os.unlink(self._path)
        self._identity = None

    def _listen(self, address: str) -> None:
        """Open a socket and hand it to ZeroMQ. Raises OSError, ZMQError."""
        listening = _bind_socket(address)
        fd, (divisor, reserve) = listening.fileno(), self._quota_reserve
        quota = ConnectionLimit(
            fd, reserve_divisor=divisor, reserve_max=reserve, reject_message=self._rejection
        )
        try:
            self._owner.setsockopt(zmq.USE_FD, fd)
            self._owner.bind(address)
        except BaseException:
            quota.close()
            listening.close()
            raise
        listening.detach()
        self._quotas.append(quota)
        if self._path:
            self._identity = _identity(self._path)
            self._next_touch = monotonic() + TOUCH_SECONDS

    def _follow_host_name(self, host: HostName, now: float) -> None:
        ips = host.addresses
        if ips and self._bound_ips.isdisjoint(ips):
            try:
                self._listen_or_refuse(addresses.with_host(self.address, ips[0]))
                self._bound_ips.add(ips[0])
                self.warning = ""
            except RefusedError as error:
                self.warning = str(error)
        if self.warning or now >= self._next_lookup:
            self._next_lookup = now + RETRY_SECONDS
            host.refresh()

    def _file_exists(self) -> bool:
        return self._identity is not None and _identity(self._path) == self._identity

    def _recreate(self) -> None:
        """Create the removed socket file again, by binding a second socket. The first stays open,
        because closing it would end its connections."""
        folder = os.path.dirname(os.path.abspath(self._path))
        with suppress(FileExistsError):
            os.mkdir(folder, 0o700)
        addresses.check_listen(self.address, None)
        self._listen(self.address)
        self._removals += 1
        self.warning = (
            f"Another program removed the socket {self._path}, which has been created again "
            f"(removal {self._removals}): exclude its folder from automatic cleanup."
        )

    def _touch(self, now: float) -> None:
        self._next_touch = now + TOUCH_SECONDS
        try:
            os.utime(self._path)
            os.utime(os.path.dirname(os.path.abspath(self._path)))
        except OSError:
            pass  # removed at this moment: the next check will notice


def rejection_bytes(mechanism: bytes) -> bytes:
    """Return the bytes to send to a client that is refused because of the connection limit: a ZMTP
    3.1 greeting and an error.

    The error is sent twice, a protocol violation that makes libzmq give up. After a single error it
    would reconnect within milliseconds, forever.
    """
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x01" + mechanism.ljust(20, b"\0") + bytes(32)
    body = b"\x05ERROR\x03%d" % STATUS_FULL
    return greeting + 2 * (b"\x04" + bytes([len(body)]) + body)


def _bind_socket(address: str) -> socket.socket:
    """Return a socket that listens at an address. Raises OSError."""
    target: Any
    if address.startswith("ipc://"):
        family, target = socket.AF_UNIX, address.removeprefix("ipc://")
    else:
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        number = 0 if port == "*" else int(port)
        candidates = socket.getaddrinfo(host.strip("[]"), number, type=socket.SOCK_STREAM)
        family, target = candidates[0][0], candidates[0][4]
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setblocking(False)
        if family != socket.AF_UNIX:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listening.bind(target)
        listening.listen(BACKLOG)
    except BaseException:
        listening.close()
        raise
    return listening


def _identity(path: str) -> tuple[int, int] | None:
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino
