"""TLS for the Redis gateway: certificates, handshakes and sockets.

The replica's event loop runs the handshakes, a few steps in each iteration, because one handshake
costs as much as hundreds of commands. Their number and duration are limited. After the handshake a
connection is a `Client` like any other; only its socket differs.
"""

from __future__ import annotations

import os
import select
import socket
import ssl
from typing import Any

from engine.bounded_input import read_limited
from engine.errors import NotFoundError, RefusedError, unreadable_file
from engine.permissions import ACCESS, chmod_advice, others_may
from engine.redis.net.networking import READ_BYTES, Client, RespListener
from engine.wire.keyring import file_fingerprint

FILE_BYTES_MAX = 16 << 20
HANDSHAKE_TIMEOUT = 5.0
"""Seconds within which a handshake has to be complete."""
HANDSHAKES_MAX = 256
"""Maximum number of handshakes in progress; beyond it, the oldest is aborted. Regular ones take
milliseconds."""
HANDSHAKE_STEPS_PER_LOOP = 4
"""Maximal number of TLS handshake steps in one iteration of the event loop, so that handshakes do
not starve commands."""
RECORD_BYTES_MAX = 1 << 14
"""Maximum plaintext bytes of a TLS record. A read of this size returns a whole record, so no
decrypted data is left in the SSL object, where epoll cannot see it."""
HANDSHAKE_FIRST_BYTE = b"\x16"
"""First byte of a TLS handshake; no plaintext command begins with it."""


class TlsSocket(ssl.SSLSocket):
    """TLS socket that raises BlockingIOError when it is not ready, like a plain non-blocking
    socket. `peer_closed` is set once the peer has ended the connection."""

    peer_closed = False

    def recv(self, buflen: int = READ_BYTES, flags: int = 0) -> bytes:
        """Return the available data, up to about `buflen` bytes."""
        size, chunks = 0, list[bytes]()
        while size <= buflen - RECORD_BYTES_MAX:
            try:
                data = super().recv(RECORD_BYTES_MAX)
            except ssl.SSLWantReadError:
                if not chunks:
                    raise BlockingIOError from None
                break
            except OSError:
                if not chunks:
                    raise
                break  # the next call raises it again
            if not data:
                self.peer_closed = True
                break
            chunks.append(data)
            size += len(data)
            if len(data) < RECORD_BYTES_MAX:
                break  # the end of a record; epoll reports the next one
        return b"".join(chunks)

    def send(self, data: Any, flags: int = 0) -> int:
        try:
            return super().send(data, flags)
        except ssl.SSLWantWriteError:
            raise BlockingIOError from None


class Certificate:
    """A certificate with its key and, if clients need certificates too, the CA that signs them.

    The files are loaded again when one has changed. If the new ones are invalid the old ones stay
    in use, and `load_error` has the reason.
    """

    def __init__(self, certificate: str, key: str, ca: str = "") -> None:
        """Load the files. Raises NotFoundError or RefusedError."""
        self._files = [path for path in (certificate, key, ca) if path]
        self._certificate, self._key, self._ca = certificate, key, ca
        self.load_error = ""
        self._file_states = self._read_file_states()
        self._context = self._load_context()

    def reload_if_changed(self) -> None:
        """Load the files again if one has changed."""
        states = self._read_file_states()
        if states == self._file_states:
            return
        self._file_states = states
        try:
            self._context, self.load_error = self._load_context(), ""
        except (NotFoundError, RefusedError) as error:
            self.load_error = str(error)

    def wrap(self, plain: socket.socket) -> TlsSocket:
        """Return the server side of a TLS connection, before its handshake. Raises OSError."""
        wrapped = self._context.wrap_socket(plain, server_side=True, do_handshake_on_connect=False)
        assert isinstance(wrapped, TlsSocket)
        return wrapped

    def _read_file_states(self) -> list[tuple[int, ...]]:
        return [file_fingerprint(path) for path in self._files]

    def _load_context(self) -> ssl.SSLContext:
        for path in self._files:
            _check_file(path, private=path == self._key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION | ssl.OP_NO_TICKET
        context.num_tickets = 0  # a resumed session would skip the client certificate
        context.sslsocket_class = TlsSocket
        try:
            context.load_cert_chain(self._certificate, self._key, _no_passphrase)
        except (OSError, ValueError) as error:
            raise RefusedError(
                f"{self._certificate} and {self._key} are not a certificate and its key in PEM: "
                f"{_error_reason(error)}."
            ) from None
        if self._ca:
            try:
                context.load_verify_locations(self._ca)
            except (OSError, ValueError) as error:
                reason = _error_reason(error)
                raise RefusedError(f"{self._ca} has no certificates in PEM: {reason}.") from None
            context.verify_mode = ssl.CERT_REQUIRED
        return context


def _check_file(path: str, *, private: bool) -> None:
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            if file.seekable():  # a pipe can be read only once, by OpenSSL, which has no limit
                read_limited(file, FILE_BYTES_MAX, path, RefusedError)
    except OSError as error:
        missing = f"There is no certificate or key {path} for TLS."
        raise unreadable_file(path, error, missing=missing, error_class=RefusedError) from None
    if private and others_may(status, ACCESS):
        raise RefusedError(f"The key {path} is open to other users: {chmod_advice(path, 600)}.")


def _no_passphrase() -> str:
    raise ValueError("the key has a passphrase, which is not supported")


def _error_reason(error: Exception) -> str:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
    return str(reason).lower().replace("_", " ").rstrip(".")


class Handshake:
    """A connection whose handshake is not complete. No SSL object is made before its first byte
    arrives."""

    def __init__(self, plain: socket.socket, deadline: float) -> None:
        self.socket, self.deadline, self.epoll_mask = plain, deadline, select.POLLIN


class TlsRespListener(RespListener):
    """A listener that accepts only TLS connections."""

    max_clients_reply = b""

    def __init__(self, *arguments: Any, certificate: Certificate, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.certificate = certificate
        self._handshakes: dict[int, Handshake] = {}
        """Handshakes in progress by file descriptor, oldest first."""
        self._steps_left = HANDSHAKE_STEPS_PER_LOOP
        self.counts["handshakes"] = 0

    @property
    def connection_count(self) -> int:
        return len(self.clients) + len(self._handshakes)

    @property
    def warning(self) -> str:
        error = self.certificate.load_error
        return f"Still using the previous certificate: {error}" if error else ""

    def read_ready(self, now: float) -> None:
        self._steps_left = HANDSHAKE_STEPS_PER_LOOP
        super().read_ready(now)

    def on_timer(self, now: float) -> None:
        for fd, handshake in list(self._handshakes.items()):
            if handshake.deadline > now:
                break
            self._abort_handshake(fd, "late")
        self.certificate.reload_if_changed()

    # --- handshakes ------------------------------------------------------------------------------

    def _on_accepted(self, accepted: socket.socket, now: float) -> None:
        if len(self._handshakes) >= HANDSHAKES_MAX:
            self._abort_handshake(next(iter(self._handshakes)), "crowd")
        fd = accepted.fileno()
        self._epoll.register(fd, select.POLLIN)
        self._handshakes[fd] = Handshake(accepted, now + HANDSHAKE_TIMEOUT)

    def _on_other_event(self, fd: int, now: float) -> None:
        if fd not in self._handshakes:
            super()._on_other_event(fd, now)
        elif self._steps_left > 0:  # otherwise epoll reports it again in the next iteration
            self._steps_left -= 1
            self._continue_handshake(fd, self._handshakes[fd], now)

    def _continue_handshake(self, fd: int, handshake: Handshake, now: float) -> None:
        mask = select.POLLIN
        try:
            if not isinstance(handshake.socket, TlsSocket):
                first_byte = handshake.socket.recv(1, socket.MSG_PEEK)
                if first_byte != HANDSHAKE_FIRST_BYTE:
                    self._abort_handshake(fd, "plaintext" if first_byte else "")
                    return
                handshake.socket = self.certificate.wrap(handshake.socket)
            assert isinstance(handshake.socket, TlsSocket)
            handshake.socket.do_handshake()
        except (BlockingIOError, InterruptedError):
            return
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLWantWriteError:
            mask = select.POLLOUT
        except (OSError, ValueError):
            self._abort_handshake(fd, "tls")
            return
        else:
            del self._handshakes[fd]
            self._epoll.unregister(fd)
            self.counts["handshakes"] += 1
            super()._on_accepted(handshake.socket, now)
            return
        if mask != handshake.epoll_mask:
            handshake.epoll_mask = mask
            self._epoll.modify(fd, mask)

    def _abort_handshake(self, fd: int, reason: str) -> None:
        """Close a connection during its TLS handshake, and count it as refused for `reason`. An
        empty `reason`, used for clients that left without sending anything, is not counted."""
        handshake = self._handshakes.pop(fd)
        if reason:
            self.count_refused(reason)
        try:
            self._epoll.unregister(fd)
        except OSError:
            pass  # the socket is closed already, which removes it from epoll
        handshake.socket.close()

    # --- after the handshake ----------------------------------------------------------------------

    def _read(self, client: Client) -> int:
        size = super()._read(client)
        connection: Any = client.socket
        if connection.peer_closed and not client.stream.closed and not client.close_after_reply:
            client.close_after_reply = True
            self._pending_writes[client] = None
        return size

    def drop(self, client: Client, *, graceful: bool = False) -> None:
        connection: Any = client.socket
        if graceful and not client.stream.closed:
            try:
                connection.unwrap()  # sends close_notify without waiting for the client's
            except (OSError, ValueError):
                pass  # the client has disconnected
        super().drop(client, graceful=graceful)

    def close(self) -> None:
        for fd in list(self._handshakes):
            self._abort_handshake(fd, "")
        super().close()
