"""Connection to the Redis server from which keys are imported, using redis-py.

It is a single connection that speaks RESP2, which every Redis version supports. Nothing is retried,
since a new connection would lack the selected database and the watched key. Error messages never
contain the user name or the password.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.extras import install_advice

Command = tuple[bytes | int, ...]

PASSWORD_VARIABLE = "REDISCLI_AUTH"
_TLS_OPTIONS = "ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_cert_reqs", "ssl_check_hostname"
_INVALID_URL = (
    "The URL must have the form redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] or "
    "unix://PATH[?db=DATABASE], with %-escapes in the password; rediss:// also takes the options "
    f"{', '.join(_TLS_OPTIONS)}."
)


class ErrorReply(RefusedError):
    """Error reply of Redis, whose text is `reply`."""

    def __init__(self, server: str, command: str, reply: str) -> None:
        super().__init__(f"The Redis at {server} refuses {command}: {reply.rstrip('. ')}.")
        self.reply = reply


def encode_commands(commands: Iterable[Command]) -> bytes:
    parts = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        for word in command:
            data = word if isinstance(word, bytes) else b"%d" % word
            parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
    return b"".join(parts)


def checked(reply: Any) -> Any:
    """Return a reply of the Redis server unchanged, or raise it if it is an `ErrorReply`."""
    if isinstance(reply, ErrorReply):
        raise reply
    return reply


class RedisConnection(Closeable):
    """Connection to the Redis server at a URL. `password` is used if the URL contains none. Raises
    UsageError or ConnectionFailed."""

    def __init__(self, url: str, password: str | None, timeout: float | None) -> None:
        try:
            import redis
        except ImportError:
            advice = install_advice("redis")
            raise UsageError(f"An import from Redis needs the package redis; {advice}") from None
        self._redis = redis
        try:
            _check_url(url)
            options = dict(redis.connection.parse_url(url))
        except ValueError:  # its text may have a part of the password
            raise UsageError(_INVALID_URL) from None
        self.database: int | None = options.pop("db", None)
        self.name: str = options.get("path") or f"{options['host']}:{options.get('port', 6379)}"
        options["password"] = options.get("password") or password
        if not options["password"] and urlsplit(url).password is None:
            options["password"] = options.pop("username", None)  # as for redis-cli
        kind = options.pop("connection_class", redis.Connection)
        if kind is redis.SSLConnection:  # earlier releases of redis-py do not check the name
            options.setdefault("ssl_check_hostname", options.get("ssl_cert_reqs") != "none")
        with self._errors():
            self._connection = kind(
                **options, protocol=2, socket_timeout=timeout, socket_connect_timeout=timeout
            )
            self._connection.connect()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        errors = self._redis.exceptions
        try:
            yield
        except (errors.AuthenticationError, errors.ResponseError):  # it may repeat the password
            raise ConnectionFailed(
                f"The Redis at {self.name} has refused the login: check the user in the URL, and "
                f"the password there or in {PASSWORD_VARIABLE}."
            ) from None
        except errors.InvalidResponse:
            raise ConnectionFailed(f"The server at {self.name} is no Redis.") from None
        except errors.TimeoutError:
            raise ConnectionFailed(
                f"The Redis at {self.name} did not answer in time: raise --timeout, or check "
                "whether the URL needs redis:// or rediss://."
            ) from None
        except (errors.RedisError, OSError, ValueError) as error:
            why = str(error).rstrip(". ")
            raise ConnectionFailed(f"The Redis at {self.name} cannot be read: {why}.") from None

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands in one round trip, and return their replies. An error reply is returned as
        an `ErrorReply`, not raised."""
        replies = []
        with self._errors():
            self._connection.send_packed_command([encode_commands(commands)])
            for command in commands:
                try:
                    replies.append(self._connection.read_response())
                except self._redis.ResponseError as error:
                    replies.append(self._error_reply(command, error))
        return replies

    def call(self, *command: bytes | int) -> Any:
        """Return the reply to a command. Raises ErrorReply."""
        return checked(self.pipeline([command])[0])

    def transactions(self, blocks: Sequence[Sequence[Command]]) -> list[Any]:
        """Run each list of commands in `blocks` as a MULTI/EXEC transaction, and return one result
        per transaction: the list of its replies, its first `ErrorReply`, or None if a watched key
        has changed."""
        commands = [one for block in blocks for one in ((b"MULTI",), *block, (b"EXEC",))]
        replies, results, end = self.pipeline(commands), [], 0
        for block in blocks:
            start, end = end, end + len(block) + 2
            checked(replies[start])
            result = replies[end - 1]
            if isinstance(result, ErrorReply):
                result = next(one for one in replies[start:end] if isinstance(one, ErrorReply))
            elif result:
                pairs = zip(block, result, strict=True)
                errors = [self._error_reply(*one) for one in pairs if isinstance(one[1], Exception)]
                result = errors[0] if errors else result
            results.append(result)
        return results

    def _error_reply(self, command: Command, error: Exception) -> ErrorReply:
        return ErrorReply(self.name, bytes(command[0]).decode(), str(error))

    def close(self) -> None:
        self._connection.disconnect()


def _check_url(url: str) -> None:
    """Raise ValueError if a URL has parts that redis-py would silently ignore, or options that it
    would pass on as unknown arguments."""
    parts = urlsplit(url)
    options = dict(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=True))
    known = {"db", *(_TLS_OPTIONS if parts.scheme == "rediss" else ())}
    if parts.scheme == "unix":
        has_place = bool(parts.path and not parts.hostname and "@" not in parts.path)
    else:
        has_place = bool(parts.hostname and re.fullmatch(r"(/[0-9]*)?", parts.path))
    is_known = options.keys() <= known and re.fullmatch(r"[0-9]+", options.get("db", "0"))
    if parts.fragment or not has_place or not is_known:
        raise ValueError
