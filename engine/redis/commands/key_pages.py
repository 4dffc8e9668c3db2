"""Listing and counting of keys for commands such as SCAN. Keys are read page by page, one shard
after the other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from engine.kv import commands
from engine.kv.commands import COUNT_ONLY, KEYS_ONLY, OK
from engine.kv.containers import KIND_SHIFT
from engine.kv.messages import READ
from engine.record import Record
from engine.redis.replies import CommandError, EncodedReply, Reply, store_error
from engine.redis.store.store_part import StorePart

Ranges = Sequence[tuple[bytes, bytes]]
"""Ranges of store keys in ascending order, each as (start, exclusive end). An end of b"" means no
limit."""


class KeyPosition(Record):
    """Position of a scan through the shards in `parts`: it continues at `key` in the shard
    `parts[part]`. It stays valid when shards move between groups."""

    parts: Sequence[StorePart]
    part: int = 0
    key: bytes = b""


class KeyPage(Record):
    """Page of keys in ascending order, with the Redis type of each in `kinds`. `following` is the
    position of the next page, or None after the last key."""

    keys: list[bytes]
    kinds: list[int]
    following: KeyPosition | None

    @property
    def ends_part(self) -> bool:
        """Return whether this is the last page of its shard."""
        return self.following is None or not self.following.key


PageCallback = Callable[[KeyPage | CommandError | EncodedReply], None]


def ranges_within(ranges: Ranges, start: bytes, end: bytes) -> Ranges:
    """Clip key ranges to [start, end), and drop the empty ones. An end of b"" means no limit."""
    cut = [(max(low, start), min(high, end) or high or end) for low, high in ranges]
    return [(low, high) for low, high in cut if low < high or not high]


def read_keys(position: KeyPosition, ranges: Ranges, count: int, on_page: PageCallback) -> None:
    """Read up to `count` keys within `ranges` from one shard, starting at `position`. Call
    `on_page` with the page, or with an error reply."""

    def on_responses(responses: list[Any] | EncodedReply) -> None:
        if isinstance(responses, EncodedReply):
            on_page(responses)
            return
        rows, more = [], False
        for response in responses:
            if response[0] != OK:
                on_page(CommandError(store_error(response)))
                return
            if not more:
                rows += response[4]
                more = response[2] or len(rows) > count
        keys, kinds = (
            [row[0] for row in rows[:count]],
            [row[4] >> KIND_SHIFT for row in rows[:count]],
        )
        on_page(KeyPage(keys, kinds, _next_position(position, keys, more)))

    # If no range is left, request an empty one, so that `on_page` is always called later and never
    # from within this call.
    rest = ranges_within(ranges, position.key, b"") or [(b"0", b"0")]
    requests = [commands.key_range(*one, count, KEYS_ONLY) for one in rest]
    position.parts[position.part].call(READ, requests, on_responses)


def _next_position(position: KeyPosition, keys: list[bytes], more: bool) -> KeyPosition | None:
    if more:
        return position._replace(key=commands.next_key(keys[-1]) if keys else position.key)
    if position.part + 1 < len(position.parts):
        return KeyPosition(position.parts, position.part + 1)
    return None


def count_keys(
    parts: Sequence[StorePart], ranges: Ranges, on_count: Callable[[Reply], None]
) -> None:
    """Count the keys within `ranges` in all shards of `parts`. Call `on_count` with the total, or
    with an error reply."""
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
            total += sum([response[3] for response in responses])
        if not missing:
            on_count(total if error is None else error)

    for part in parts:
        part.call(READ, [commands.key_range(*one, 0, COUNT_ONLY) for one in ranges], on_responses)
