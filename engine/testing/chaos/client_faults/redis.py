"""Connection of a Redis client: pairs its commands with their replies.

A whole transaction counts as one request, which is sent by its EXEC. A key that SET creates with NX
and an expiry counts as a lease.
"""

from __future__ import annotations

from collections import deque

from engine.redis.commands.command_table import BY_WORD, check_arity
from engine.testing.chaos.client_faults.requests import (
    GRANT,
    RELEASE,
    RENEW,
    Client,
    Reply,
    Request,
)
from engine.testing.chaos.proxy.resp import leading_words
from engine.testing.chaos.proxy.zmtp import Message

_SCRIPTS = ("eval", "evalsha")
_NOTHING = (b":0\r\n", b"$-1\r\n", b"*-1\r\n", b"_\r\n")
_SECONDS = {b"ex": 1.0, b"px": 0.001, b"expire": 1.0, b"pexpire": 0.001}


class RedisClient(Client):
    is_redis = True

    def __init__(self, peer: int) -> None:
        super().__init__(peer)
        self._waiting: deque[Request | None] = deque()
        """Requests in the order of the replies that are still to come. None stands for a command
        that neither reads nor writes data."""
        self._queued: list[Request] | None = None
        """Commands that were queued since MULTI; None outside a transaction."""

    def requests_in(self, message: Message) -> list[Request]:
        words = leading_words(message.raw)
        name = words[0].lower() if words else b""
        self.is_subscribed |= name in (b"subscribe", b"psubscribe")
        if not words or self.is_subscribed:  # a subscriber gets any number of replies
            return []
        request = _request(words)
        if name == b"multi":
            self._queued = []
        elif name in (b"exec", b"discard", b"reset"):
            queued, self._queued = self._queued, None
            if queued and name == b"exec":
                first = max(queued, key=lambda one: one.is_write)
                request = Request("EXEC", first.key, first.is_write, words=first.words)
                request.keys = [key for one in queued for key in one.keys]
        elif request and self._queued is not None:
            self._queued.append(request)
            request = None
        if request:
            request.is_pipelined = any(self._waiting)
        self._waiting.append(request)
        return [request] if request else []

    def replies_in(self, message: Message) -> list[Reply]:
        if not self._waiting or not (request := self._waiting.popleft()):
            return []
        is_nothing = message.raw in _NOTHING
        return [Reply(request, not is_nothing and not message.raw.startswith(b"-"), is_nothing)]

    def watch_in(self, message: Message) -> Request | None:
        words = leading_words(message.raw) if self.is_subscribed else []
        has_event = len(words) > 2 and words[0] in (b"message", b"pmessage")
        return Request("SUBSCRIBE", words[1]) if has_event else None

    def unanswered(self) -> list[Request]:
        return [*filter(None, self._waiting)]


def _request(words: list[bytes]) -> Request | None:
    command = BY_WORD.get(words[0].lower())
    if command is None or not check_arity(command, len(words)):
        return None
    name, flags = command.name, command.flags.split()
    is_write = "write" in flags or name in (*_SCRIPTS, "publish")
    if not is_write and "readonly" not in flags:
        return None
    keys = words[1:2] if name == "publish" else command.keys(words)
    key = keys[0] if keys else b""
    request = Request(name.upper(), key, is_write, words=tuple(words), lease=key, keys=keys)
    if name == "set" and b"nx" in (options := [word.lower() for word in words[3:]]):
        request.ttl = max(map(_seconds, options, options[1:]), default=0.0)
        request.lease_use = GRANT if request.ttl else ""
    elif name in ("expire", "pexpire"):
        request.lease_use, request.ttl = RENEW, _seconds(name.encode(), words[2])
    elif name in ("del", "unlink", *_SCRIPTS) and len(keys) == 1:
        request.lease_use = RELEASE  # a script may also renew; then the lease is not followed
    return request


def _seconds(unit: bytes, number: bytes) -> float:
    return _SECONDS.get(unit, 0.0) * float(number) if number.isdigit() else 0.0
