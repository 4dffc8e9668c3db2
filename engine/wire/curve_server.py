"""Server side of CURVE: authenticates clients by their keys, and disconnects revoked ones.

A listener with keys is a CURVE server whose ZAP handler (ZeroMQ RFC 27) is polled by the listener's
own loop. It has no thread that could die unnoticed, and while the loop does not poll, no client is
accepted. The handler checks keys, not addresses. With ZAP_ENFORCE_DOMAIN, libzmq refuses a client
if it cannot reach the handler; without that option it would accept every client. Both are tested on
the socket itself before it listens anywhere: see `CurveServer.install_on`.

From then on libzmq attaches the authenticated key to each message. That key, never the content of a
hello, identifies the sender.
"""

from __future__ import annotations

import os
import resource
import shutil
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from time import monotonic

import zmq

from engine.errors import RefusedError
from engine.record import Record
from engine.runtime.system import HAS_ABSTRACT_SOCKETS
from engine.wire import addresses
from engine.wire.key_roles import READER
from engine.wire.keyring import (
    REVOKED,
    ROLE_PERMISSIONS,
    Keyring,
    check_curve_support,
    new_key_pair,
)
from engine.wire.monitored_socket import STATUS_FULL, count_refused, retry_interrupted

HANDLER = "inproc://zeromq.zap.01"
DOMAIN = b"engine"
REVOCATION_CHECK_SECONDS = 0.25
"""Interval between checks of the list of allowed keys."""
CONNECTIONS_MAX = 4096
TEST_SECONDS = 5.0

FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
"""Bit mask of the socket events with which ZeroMQ reports a failed handshake."""
MONITORED_EVENTS = FAILED | zmq.EVENT_ACCEPTED


class Sender(Record):
    """Sender of a message: its key, and the descriptor of the connection, -1 if unknown."""

    key: str
    fd: int


NO_SENDER = Sender("", -1)


@contextmanager
def _self_test_address() -> Iterator[str]:
    """Provide a temporary local address for the test that authentication works.

    On Linux it is an abstract socket, so a killed server leaves no file behind. That is safe
    because the socket demands a key there too; if it does not, the test fails and the server does
    not start.
    """
    if HAS_ABSTRACT_SOCKETS:
        yield f"ipc://@engine-{os.urandom(8).hex()}"
        return
    address = addresses.private_address()
    try:
        yield address
    finally:
        shutil.rmtree(os.path.dirname(address.removeprefix("ipc://")), ignore_errors=True)


class CurveServer:
    """Key authentication for one `Listener`: accepts or refuses each client's key, ties each link
    (an authenticated client) to its key, and finds links whose keys were revoked.

    `counts` are the listener's counters; refusals are counted there by reason.
    """

    def __init__(self, path: str, roles: frozenset[str], counts: dict[str, int]) -> None:
        """Load the keys at `path`. Raises EngineError if they are invalid, or cannot be used
        here."""
        check_curve_support()
        self.keyring = Keyring(path)
        own = self.keyring.allowed.find(self.keyring.public)
        if own is None or own.role not in ("replica", "coordinator"):
            raise RefusedError(
                f"{self.keyring.allowed.path} does not list our own key {self.keyring.name} as a "
                "replica or coordinator: `engine keys allow` it there and on all other hosts."
            )
        self.sender = NO_SENDER
        """Sender of the message that is being handled."""
        self._roles, self._counts = roles, counts
        self._links: dict[int, tuple[str, str, int]] = {}
        """For each client that has completed the handshake, by its link number: (its key, the role
        of that key, the descriptor of its connection)."""
        self._test_key = ""
        self._test_address = ""
        self._open_fds: set[int] = set()
        self._proven_fds: set[int] = set()
        """Descriptors of the connections that have sent a message, which proves that they
        authenticated."""
        self._closed_fds: list[int] = []
        self._accepted_keys: set[str] = set()
        self._failed = False
        self._port = 0
        self._next_check = 0.0
        self._connections_max = CONNECTIONS_MAX

    @property
    def warning(self) -> str:
        allowed = self.keyring.allowed
        if not allowed.load_error:
            return ""
        why = allowed.load_error.rstrip(".")
        return f"New connections are refused because of {allowed.path}: {why}."

    @property
    def connection_use(self) -> tuple[int, int]:
        """Return the number of open connections, and the number above which new clients are refused
        at authentication. The latter is 7/8 of the connection limit, which leaves room for
        connections that are still in their handshake."""
        return len(self._open_fds), self._connection_limit() * 7 // 8

    # --- socket setup ----------------------------------------------------------------------------

    def install_on(self, socket: zmq.Socket[bytes]) -> None:
        """Configure a socket that is not bound yet, and test it. Raises RefusedError if it accepts
        unknown keys, or rejects ours."""
        self.zap = socket.context.socket(zmq.REP)
        self.zap.setsockopt(zmq.LINGER, 0)
        self.zap.bind(HANDLER)
        public, secret = self.keyring.key_pair
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, secret)
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        self._self_test(socket)

    def set_address(self, address: str) -> None:
        """Record the port of `address`, at which the socket now listens, so that `close_connection`
        can recognize this listener's connections."""
        self._port = int(address.rpartition(":")[2])

    @property
    def pollable(self) -> int:
        """Return the descriptor that becomes readable when a client's key is waiting to be checked
        by `handle_auth_requests`."""
        return int(self.zap.getsockopt(zmq.FD))

    def _self_test(self, socket: zmq.Socket[bytes]) -> None:
        """Check that an allowed key is accepted, and that an unknown key and no key are
        rejected."""
        with _self_test_address() as address:
            self._test_at(socket, address)

    def _test_at(self, socket: zmq.Socket[bytes], address: str) -> None:
        unknown = tuple(bytes.fromhex(half) for half in new_key_pair())
        tests = (
            ("our own key is refused", self.keyring.key_pair, True),
            ("an unknown key is accepted", unknown, False),
            ("a client without a key is accepted", None, False),
        )
        self._test_address, self._test_key = address, self.keyring.public
        try:
            socket.bind(address)
            for problem, key_pair, expected in tests:
                if self._can_connect(socket.context, address, key_pair) is not expected:
                    raise RefusedError(
                        f"Authentication does not work here ({problem}), so the server does not "
                        "listen: is this pyzmq built with libsodium, and with its own libzmq?"
                    )
            retry_interrupted(socket.unbind, address)
        finally:
            self._test_key = ""

    def _can_connect(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        address: str,
        key_pair: tuple[bytes, ...] | None,
    ) -> bool:
        with context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            if key_pair is not None:
                set_curve_options(dealer, key_pair, self.keyring.public)
            events = zmq.EVENT_HANDSHAKE_SUCCEEDED | FAILED
            monitor = retry_interrupted(dealer.get_monitor_socket, events)
            dealer.connect(address)
            deadline = monotonic() + TEST_SECONDS
            try:
                while (remaining := deadline - monotonic()) > 0:
                    polled = [(monitor, zmq.POLLIN), (self.zap, zmq.POLLIN)]
                    ready = dict(zmq.zmq_poll(polled, int(remaining * 1000) + 1))
                    self.handle_auth_requests()
                    if monitor in ready:
                        event = int.from_bytes(monitor.recv_multipart()[0][:2], "little")
                        return event == zmq.EVENT_HANDSHAKE_SUCCEEDED
            finally:
                dealer.disable_monitor()
        return False

    # --- authentication --------------------------------------------------------------------------

    def handle_auth_requests(self) -> None:
        """Answer all waiting authentication requests; never blocks."""
        if self._closed_fds:
            self._count_unproven()
        while self.zap.getsockopt(zmq.EVENTS) & zmq.POLLIN:
            frames = self.zap.recv_multipart(zmq.NOBLOCK)
            key, reason = self._check_request(frames)
            connections, limit = self.connection_use
            if not reason and connections > limit:
                reason = "full"
            code, text = (b"400", b"not allowed") if reason else (b"200", b"")
            if reason == "full":
                code, text = b"%d" % STATUS_FULL, b"too many connections"
            if reason:
                self.count_refused(reason)
            elif not self._test_key:
                self._accepted_keys.add(key)
            request_id = frames[1] if len(frames) > 1 else b""
            self.zap.send_multipart([b"1.0", request_id, code, text, key.encode(), b""])

    def _check_request(self, frames: list[bytes]) -> tuple[str, str]:
        """Check an authentication (ZAP) request from ZeroMQ. Return the client's public key and the
        reason for rejecting it, which is "" if the key is accepted."""
        if len(frames) != 7 or frames[2] != DOMAIN or frames[5] != b"CURVE":
            return "", "stranger"
        key = frames[6].hex()
        if self._test_key:  # during the self-test only our own key is accepted
            return key, "" if key == self._test_key else "tested"
        self.keyring.allowed.reload_if_changed()
        return key, self.rejection_reason(key)

    def rejection_reason(self, key: str) -> str:
        """Return why a new connection with this key is rejected; "" if it is accepted."""
        if self.keyring.allowed.load_error:
            return "list"
        entry = self.keyring.allowed.find(key)
        if entry is None:
            return "stranger"
        if not ROLE_PERMISSIONS[entry.role]:
            return "revoked"
        return "" if ROLE_PERMISSIONS[entry.role] & self._roles else "elsewhere"

    def count_refused(self, why: str) -> None:
        if why != "tested":
            count_refused(self._counts, why)

    def on_socket_event(self, event: int, value: int, address: str) -> None:
        """Handle an event of the socket's monitor: track the open connections, close a new one that
        exceeds the limit, and count failed handshakes."""
        if address == self._test_address:
            return
        if event == zmq.EVENT_ACCEPTED:
            if len(self._open_fds) >= self._connection_limit():
                self.count_refused("crowd")
                self.close_connection(value)
            else:
                self._open_fds.add(value)
        elif event & FAILED:
            self._failed = True  # the disconnect event comes next
            if event != zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                self.count_refused("unproven")
        elif event == zmq.EVENT_DISCONNECTED:
            self._open_fds.discard(value)
            if not self._failed:
                self._closed_fds.append(value)
            self._failed = False

    def _connection_limit(self) -> int:
        """Return the maximum number of connections. It is computed each time, because it depends on
        the limit of open files, which may change."""
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return min(self._connections_max, max(16, soft // 2))

    def _count_unproven(self) -> None:
        """Count connections that closed without sending a message: they did not authenticate. For
        some clients, such as HTTP or very old ZeroMQ, libzmq reports no other event."""
        for fd in self._closed_fds:
            if fd in self._proven_fds:
                self._proven_fds.discard(fd)
            else:
                self.count_refused("unproven")
        self._closed_fds.clear()

    def with_senders(
        self, messages: Iterable[tuple[bytes, bytes, bytes, bytes]]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (route, frame) for each received message. While the caller handles a message,
        `self.sender` says who sent it."""
        for route, frame, user, fd in messages:
            self.sender = Sender(user.decode(), int(fd or b"-1"))
            self._proven_fds.add(self.sender.fd)
            yield route, frame
        self.sender = NO_SENDER

    # --- links -----------------------------------------------------------------------------------

    def check_role(self, role: str) -> tuple[str, str]:
        """Check whether the sender of the current message may connect as `role`. Return the name of
        its key, and the reason for refusal or ""."""
        key = self.sender.key
        why = self.rejection_reason(key)
        entry = self.keyring.allowed.find(key)
        if why or entry is None:
            return "", why or "stranger"
        claimed = READER if role == "client" and entry.role == READER else role
        return entry.name, "" if claimed in ROLE_PERMISSIONS[entry.role] else "claim"

    @property
    def sender_role(self) -> str:
        """Return the role of the current sender's key."""
        entry = self.keyring.allowed.find(self.sender.key)
        return REVOKED if entry is None else entry.role

    def bind_link(self, number: int) -> None:
        """Record the key and role of the client whose message is being handled, under the link
        `number` that the handshake gives to that client."""
        self._links[number] = self.sender.key, self.sender_role, self.sender.fd

    def is_reader(self, number: int) -> bool:
        """Return whether the client with this link number has authenticated with a read-only key.
        The answer cannot go stale, because a client is dropped when the role of its key changes."""
        return number in self._links and self._links[number][1] == READER

    def release_link(self, number: int) -> None:
        self._links.pop(number, None)

    def owns_link(self, number: int) -> bool:
        """Return whether the message being handled was sent with the same key as the handshake of
        the client with this link number. If so, record that this client now uses the connection on
        which the message came."""
        key, role, _ = self._links.get(number, ("", "", -1))
        if key != self.sender.key:
            return False
        self._links[number] = key, role, self.sender.fd
        return True

    def is_spoofed(self, value: object) -> bool:
        """Return whether the field `sender` of the message being handled has another member ID than
        the one to which the list of allowed keys binds the sender's key. The answer is False if the
        key is bound to no member, or the message has no such field."""
        entry = self.keyring.allowed.find(self.sender.key)
        member = entry.member if entry is not None else 0
        return bool(member) and getattr(value, "sender", member) != member

    # --- revocation ------------------------------------------------------------------------------

    @property
    def check_due(self) -> bool:
        """Return whether it is time to check the list of allowed keys."""
        return monotonic() >= self._next_check

    def revoked_links(self, down: Container[int]) -> list[int]:
        """Reload the list of allowed keys, and disconnect the clients whose keys were removed or
        given another role. Return their link numbers. Nothing is done if the list cannot be loaded.

        A connection that has not completed the handshake cannot be traced to its key. So if a key
        that was accepted earlier is no longer allowed, all such connections are closed too. `down`
        has the link numbers of the clients that currently have no connection.
        """
        self._next_check = monotonic() + REVOCATION_CHECK_SECONDS
        allowed = self.keyring.allowed
        allowed.reload_if_changed()
        if allowed.load_error:
            return []
        revoked = []
        for number, (key, role, fd) in self._links.items():
            entry = allowed.find(key)
            if entry is None or entry.role != role:
                revoked.append(number)
                self.close_connection(fd)
        if lost := {key for key in self._accepted_keys if self.rejection_reason(key)}:
            self._accepted_keys -= lost
            # libzmq does not tell whose a silent connection is. Allowed clients connect again.
            linked = {fd for number, (_, _, fd) in self._links.items() if number not in down}
            for fd in self._open_fds - linked:
                self.close_connection(fd)
        self._counts["dismissed"] = self._counts.get("dismissed", 0) + len(revoked)
        return revoked

    def close_connection(self, fd: int) -> None:
        """Shut down one of ZeroMQ's connections, given its descriptor.

        The descriptor may have been reused meanwhile, so it is shut down only if it belongs to this
        listener's port. At worst an unrelated client has to reconnect.
        """
        import socket

        try:
            copy = socket.socket(fileno=os.dup(fd))
        except OSError:
            return  # it is closed already
        with copy:
            try:
                copy.getpeername()  # fails for the listening socket
                if copy.getsockname()[1] == self._port:
                    copy.shutdown(socket.SHUT_RDWR)
            except OSError, IndexError:
                return  # it is another connection, or is closed already


def set_curve_options(socket: zmq.Socket[bytes], key_pair: tuple[bytes, ...], server: str) -> None:
    """Configure a socket to connect with this key pair, and only to this server."""
    socket.setsockopt(zmq.CURVE_PUBLICKEY, key_pair[0])
    socket.setsockopt(zmq.CURVE_SECRETKEY, key_pair[1])
    socket.setsockopt(zmq.CURVE_SERVERKEY, bytes.fromhex(server))
