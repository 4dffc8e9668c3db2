"""Knowledge of a client about the shards that take a put with a ttl as one write."""

from __future__ import annotations

from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.response_errors import unwrap
from engine.kv.format_level import EXPIRY_LEVEL, FIRST_LEVEL
from engine.kv.sharding import shard_of


class TtlSupport:
    """Shards whose group has format level 5. A client asks before its first such put, since a
    replica of 0.2 or earlier would drop it without an answer."""

    def __init__(self) -> None:
        self._shard_count = 1
        self._shards: set[int] = set()

    def is_known(self, key: bytes) -> bool:
        """Return whether the shard of a key is known to take such a put."""
        count = self._shard_count
        return (shard_of(key, count) if count > 1 else 0) in self._shards

    def note_level(self, key: bytes, level: int, shard_count: int) -> bool:
        """Record the result of `level_of`, and return whether that level takes such a put."""
        if shard_count != self._shard_count:
            self._shard_count, self._shards = shard_count, set()
        if level >= EXPIRY_LEVEL:
            self._shards.add(shard_of(key, shard_count))
        return level >= EXPIRY_LEVEL

    def forget(self) -> None:
        """Ask again from now on, because a shard has moved to a group of a lower level."""
        self._shards = set()


def level_of(key: bytes) -> PreparedRequest:
    """Read the format level of a key's group; any level below 3 is given as the first."""

    def decode(answer: commands.Answer, attempts: int) -> int:
        _, _, _, _, *level = unwrap(answer, attempts)
        return level[0] if level else FIRST_LEVEL

    read = operations.page(key, None, flags=commands.COUNT_ONLY | commands.WITH_LEVEL)
    return read._replace(decode=decode)
