"""Adapter that lets the load generator send requests to a Redis server. It needs only the commands
GET, SET and DEL; INFO is optional."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from time import monotonic_ns
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

from engine.bench.store_target import Target
from engine.errors import ConnectionFailed, EngineError, RefusedError, UsageError
from engine.kernels.load import Clients, RedisCommands, Stream
from engine.sansio import Nanos, to_nanos

if TYPE_CHECKING:
    from ssl import SSLContext

PORT = 6379
PASSWORD_VARIABLE = "REDISCLI_AUTH"
TLS_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
"""Options of a rediss:// URL, named as in redis-py."""
INVALID_URL = (
    "--redis takes redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS, with "
    f"the options {', '.join(TLS_OPTIONS)}; write special characters of a password as %XX."
)
OTHER_NODE = (b"-MOVED", b"-ASK", b"-CLUSTERDOWN")
DELETE_BATCH = 1000
REPLY_BYTES_MAX = 4096
INFO_BYTES_MAX = 1 << 20


def encode_command(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(one), one) for one in words)


class RedisAddress:
    """A parsed redis:// or rediss:// URL. An invalid URL raises a UsageError that does not quote
    it, since it may contain a password."""

    tls: SSLContext | None
    tls_waits: tuple[type[OSError], ...]

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            self.host, self.port = parts.hostname or "", PORT if parts.port is None else parts.port
            options = dict(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=True))
            self.host.encode("idna")
        except ValueError:
            raise UsageError(INVALID_URL) from None
        known = {"redis": (), "rediss": TLS_OPTIONS}.get(parts.scheme)
        is_plain = re.fullmatch(r"(/[0-9]{0,9})?", parts.path) and "@" not in parts.query
        if (
            known is None
            or options.keys() - known
            or parts.fragment
            or not self.host
            or not is_plain
        ):
            raise UsageError(INVALID_URL)
        self.database = int(parts.path[1:] or 0)
        self.name = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
        self.tls, self.tls_waits = _load_tls(options) if known else (None, ())
        # As for redis-cli, a single word before the @ is a password.
        words = [
            unquote_to_bytes(os.fsencode(one)) for one in (parts.username, parts.password) if one
        ]
        if not words and (password := os.environ.get(PASSWORD_VARIABLE)):
            words = [os.fsencode(password)]
        self.credentials = words


def _load_tls(options: dict[str, str]) -> tuple[SSLContext, tuple[type[OSError], ...]]:
    """Return the TLS context for the options of a URL, and the exception types that a non-blocking
    TLS socket raises when it would block."""
    try:
        import ssl
    except ImportError:
        raise UsageError("rediss:// needs a Python that has the module ssl.") from None
    authorities, certificate, key = map(options.get, TLS_OPTIONS)
    if key and not certificate:
        raise UsageError("ssl_keyfile in the URL needs ssl_certfile too.")
    try:
        context = ssl.create_default_context(cafile=authorities)
        if certificate:
            context.load_cert_chain(certificate, key, password=b"")
    except (OSError, ValueError) as error:
        files = " and ".join(options.values())
        raise UsageError(f"{files} cannot be loaded as PEM: {_reason(error)}.") from None
    return context, (ssl.SSLWantReadError, ssl.SSLWantWriteError)


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", None) or error).rstrip(".")


class RedisTarget(Target):
    """The Redis server at `url` as the target of the load generator.

    With `replicas`, each write is followed by a WAIT for that many replicas. The constructor raises
    EngineError if the server does not answer.
    """

    def __init__(self, url: str, *, timeout: float = 10.0, replicas: int = 0) -> None:
        self._address, self._timeout = RedisAddress(url), timeout
        self._patience = to_nanos(timeout)
        self._after_write = encode_command(b"WAIT", b"%d" % replicas, b"0") if replicas else b""
        self.name = self._address.name
        with self._translated_errors(), self._connect() as probe:
            self._call(probe, [(b"DEL", b"engine-bench-%b" % os.urandom(8).hex().encode())])
        super().__init__(self.name)
        self._done: list[int] = []

    @contextmanager
    def connected(self, connections: int, value: bytes) -> Iterator[None]:
        self.error, self._connections = None, []
        self._commands = RedisCommands(value, connections, self._after_write)
        with self._translated_errors(), ExitStack() as opened:
            for number in range(connections):
                parse = partial(self._commands.accept, number, self._done)
                stream = Stream(self._connect(), self.selector, parse, self._address.tls_waits)
                self._connections.append(stream)
                opened.callback(stream.close)
            self._progress_at = monotonic_ns()
            yield

    def exchange(
        self, clients: Clients, due: list[int], now: Nanos, wake_at: Nanos | None
    ) -> list[int]:
        for number, data in self._commands.pack(clients, due):
            self._connections[number].write(data)
        self._done.clear()
        self._handle_input(wake_at)
        if self._done or clients.active == len(due):
            self._progress_at = now
        elif now - self._progress_at > self._patience:
            raise TimeoutError("timed out")
        if self._commands.refusal and not self.error:
            self.error = self._refusal(self._commands.refusal)
        return self._done

    def remove(self, prefix: str, count: int) -> None:
        with self._translated_errors(), self._connect() as connection:
            for first in range(0, count, DELETE_BATCH):
                numbers = range(first, min(first + DELETE_BATCH, count))
                keys = (b"%b%012d" % (prefix.encode(), number) for number in numbers)
                self._call(connection, [(b"DEL", key) for key in keys])

    def info(self) -> tuple[str, int]:
        """Return the text of INFO with all sections, and the number of commands that this took.
        Raises EngineError."""
        with self._translated_errors(), self._connect() as connection:
            connection.sendall(encode_command(b"INFO", b"all"))
            with connection.makefile("rb") as replies:
                header = re.fullmatch(rb"\$(\d+)\r\n", replies.readline(REPLY_BYTES_MAX))
                if header is None or int(header[1]) > INFO_BYTES_MAX:
                    raise RefusedError("it refuses INFO; allow that command")
                text = replies.read(int(header[1])).decode(errors="replace")
        return text, 1 + bool(self._address.credentials) + bool(self._address.database)

    def _connect(self) -> socket.socket:
        address = self._address
        connection = socket.create_connection((address.host, address.port), self._timeout)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if address.tls is not None:
                connection = address.tls.wrap_socket(connection, server_hostname=address.host)
            if address.credentials:
                self._call(connection, [(b"AUTH", *address.credentials)])
            if address.database:
                self._call(connection, [(b"SELECT", b"%d" % address.database)])
        except BaseException:
            connection.close()
            raise
        return connection

    def _call(self, connection: socket.socket, commands: Sequence[Sequence[bytes]]) -> None:
        """Send Redis commands and wait for their replies, each of which must be a status or an
        integer. Raises an error if the server refuses a command."""
        connection.sendall(b"".join(encode_command(*words) for words in commands))
        with connection.makefile("rb") as replies:
            for words in commands:
                reply = replies.readline(REPLY_BYTES_MAX)
                if reply.startswith(b"-") and words[0] == b"AUTH":  # the reply may quote it
                    raise RefusedError(f"{self.name} does not accept this user and password.")
                if reply.startswith(OTHER_NODE):  # that key was not written either
                    continue
                if reply.startswith(b"-"):
                    raise self._refusal(reply)
                if not reply:
                    raise ConnectionError("it has closed the connection; does it need rediss://?")
                if not reply.startswith((b"+", b":")):
                    raise ValueError(reply)

    def _refusal(self, reply: bytes) -> EngineError:
        text = ascii(reply[1:200].decode(errors="replace").strip().rstrip("."))
        if not reply.startswith(b"-"):
            return RefusedError(f"{self.name} has lost a key of the load: does it evict keys?")
        if reply.startswith(b"-NOAUTH"):
            advice = f"give it in the URL, or in ${PASSWORD_VARIABLE}"
            return RefusedError(f"{self.name} needs a password: {advice}.")
        if reply.startswith(OTHER_NODE):
            return RefusedError(f"{self.name} is a node of a Redis Cluster: give a single server.")
        return RefusedError(f"{self.name} refuses a command: {text}.")

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if distrust := getattr(error, "verify_message", None):
                raise ConnectionFailed(
                    f"The certificate of {self.name} is not trusted ({distrust}): name its "
                    "authority in the URL, with ?ssl_ca_certs=FILE."
                ) from None
            hint = "; does it need redis://?" if "_ssl.c" in str(error) else "."
            reason = re.sub(r"\s?\(?_ssl\.c:\d+[:)]\s?", "", _reason(error))
            raise ConnectionFailed(f"No answer from {self.name}: {reason}{hint}") from None
        except ValueError:
            raise ConnectionFailed(f"{self.name} does not speak the Redis protocol.") from None
