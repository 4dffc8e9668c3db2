"""Lists of keys, read page by page from one part of the store after the other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from engine.kv import commands
from engine.kv.commands import KEYS_ONLY, OK
from engine.kv.messages import READ
from engine.record import Record
from engine.redis.replies import CommandError, EncodedReply, Reply, store_error
from engine.redis.store.store_part import StorePart


class KeyPosition(Record):
    """Position between two keys of some parts, in which the keys before `key` of part `part` were
    read. It stays valid when shards move."""

    parts: Sequence[StorePart]
    part: int = 0
    key: bytes = b""


class KeyPage(Record):
    """Page of keys in key order, and the position of the next page, None after the last key."""

    keys: list[bytes]
    following: KeyPosition | None

    @property
    def ends_part(self) -> bool:
        """Return whether the page contains the last key of its part."""
        return self.following is None or not self.following.key


PageCallback = Callable[[KeyPage | CommandError | EncodedReply], None]


def read_keys(
    position: KeyPosition, bounds: tuple[bytes, bytes], count: int, on_page: PageCallback
) -> None:
    """Read up to `count` keys of one part, within `bounds`, from `position` on."""
    start, end = bounds
    start = max(start, position.key)

    def on_responses(responses: list[Any] | EncodedReply) -> None:
        if isinstance(responses, EncodedReply):
            on_page(responses)
        elif responses[0][0] != OK:
            on_page(CommandError(store_error(responses[0])))
        else:
            _, _, more, _, rows = responses[0]
            keys = [row[0] for row in rows]
            on_page(KeyPage(keys, _next_position(position, start, keys, more)))

    page = [commands.key_range(start, end, count, KEYS_ONLY)]
    position.parts[position.part].call(READ, page, on_responses)


def _next_position(
    position: KeyPosition, start: bytes, keys: list[bytes], more: bool
) -> KeyPosition | None:
    if more:
        return position._replace(key=commands.next_key(keys[-1]) if keys else start)
    if position.part + 1 < len(position.parts):
        return KeyPosition(position.parts, position.part + 1)
    return None


def count_keys(parts: Sequence[StorePart], on_count: Callable[[Reply], None]) -> None:
    """Count the keys of these parts. `on_count` receives the number, or an error reply."""
    missing, total = len(parts), 0
    error: CommandError | EncodedReply | None = None

    def on_responses(responses: list[Any] | EncodedReply) -> None:
        nonlocal missing, total, error
        missing -= 1
        if isinstance(responses, EncodedReply):
            error = responses
        elif responses[0][0] != OK:
            error = CommandError(store_error(responses[0]))
        else:
            total += responses[0][3]
        if not missing:
            on_count(total if error is None else error)

    for part in parts:
        part.call(READ, [commands.key_range(b"", b"", 0, commands.COUNT_ONLY)], on_responses)
