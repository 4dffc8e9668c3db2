"""Remembers which shards support a put with a ttl as a single request. On the others, the client
grants a lease first."""

from __future__ import annotations

from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.response_errors import unwrap
from engine.kv.format_level import EXPIRY_LEVEL, FIRST_LEVEL
from engine.kv.sharding import shard_of


class TtlSupport:
    """Set of the shards that are known to support PUT_TTL, which needs format level 5. The client
    asks for the level before its first put with a ttl, since a replica of 0.2 or earlier would drop
    that request without an answer."""

    def __init__(self) -> None:
        self._shard_count = 1
        self._shards: set[int] = set()

    def is_known(self, key: bytes) -> bool:
        """Return whether the shard of `key` is known to support a put with a ttl as a single
        request."""
        count = self._shard_count
        return (shard_of(key, count) if count > 1 else 0) in self._shards

    def note_level(self, key: bytes, level: int, shard_count: int) -> bool:
        """Record the format `level` of the group that holds `key`, and return whether it supports a
        put with a ttl as a single request."""
        if shard_count != self._shard_count:
            self._shard_count, self._shards = shard_count, set()
        if level >= EXPIRY_LEVEL:
            self._shards.add(shard_of(key, shard_count))
        return level >= EXPIRY_LEVEL

    def forget(self) -> None:
        """Forget all recorded levels, so that they are requested again. This is needed after a
        shard has moved to a group of a lower format level."""
        self._shards = set()


def level_of(key: bytes) -> PreparedRequest:
    """Build a request for the format level of the group that holds `key`. Levels below 3 are all
    reported as 1."""

    def decode(answer: commands.Answer, attempts: int) -> int:
        _, _, _, _, *level = unwrap(answer, attempts)
        return level[0] if level else FIRST_LEVEL

    read = operations.page(key, None, flags=commands.COUNT_ONLY | commands.WITH_LEVEL)
    return read._replace(decode=decode)
