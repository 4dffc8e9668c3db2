"""Reading of hashes, lists, sets, sorted sets and streams from a Redis server, converted to the
rows in which the store keeps them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv.client.consumer_groups import Consumer, Group, Pending
from engine.kv.client.members import STREAM_ID, Rows, format_stream_id, list_row
from engine.kv.containers import BY_MEMBER, STREAM_HEAD, UNKNOWN_READ_COUNT, pack_score
from engine.redis.transfer.connection import Command, RedisConnection, checked

PENDING_PAGE = 2000


def read_all(key: bytes, kind: str) -> list[Command]:
    """Return the Redis commands that read the whole value of a key of type `kind`. For a stream,
    they do not read its consumer groups."""
    if kind == "stream":
        return [(b"XINFO", b"STREAM", key), (b"XRANGE", key, b"-", b"+")]
    if kind in ("list", "zset"):
        return [_read_range(key, kind, 0, -1)]
    return [({"string": b"GET", "hash": b"HGETALL", "set": b"SMEMBERS"}[kind], key)]


def all_rows(kind: str, replies: Sequence[Any]) -> Rows | None:
    """Convert Redis' replies to the commands of `read_all` into the rows in which the store keeps
    the value. Return None for a stream with consumer groups, which those commands do not read."""
    if kind != "stream":
        return _rows(kind, replies[0])
    info = _fields(replies[0])
    return None if info[b"groups"] else _stream_head(info) | _rows(kind, replies[1])


def read_pages(
    redis: RedisConnection, key: bytes, kind: str, length: int, step: int
) -> Iterator[Rows]:
    """Yield the rows of a hash, list, set or sorted set in pages of about `step` members. If the
    key changes meanwhile, some members may be missed."""
    if kind in ("list", "zset"):
        for first in range(0, length, step):
            yield _rows(kind, redis.call(*_read_range(key, kind, first, first + step - 1)), first)
        return
    scan = b"HSCAN" if kind == "hash" else b"SSCAN"
    for words in scan_pages(redis, (scan, key), step):
        yield _rows(kind, words)


def scan_pages(redis: RedisConnection, command: Command, step: int) -> Iterator[list[bytes]]:
    """Run SCAN, HSCAN or SSCAN to the end, with `step` as its COUNT, and yield the items of each
    reply."""
    cursor = None
    while cursor != b"0":
        cursor, words = redis.call(*command, cursor or 0, b"COUNT", step)
        yield words


def _read_range(key: bytes, kind: str, first: int, last: int) -> Command:
    if kind == "list":
        return b"LRANGE", key, first, last
    return b"ZRANGE", key, first, last, b"WITHSCORES"


def _rows(kind: str, words: list[Any], first: int = 0) -> Rows:
    if kind == "hash":
        return _fields(words)
    if kind == "list":
        return {list_row(index): element for index, element in enumerate(words, first)}
    if kind == "set":
        return dict.fromkeys(words, b"")
    if kind == "zset":
        return {BY_MEMBER + name: pack_score(float(text)) for name, text in _fields(words).items()}
    return {_id(entry_id): msgpack.packb(fields) for entry_id, fields in words}


def _fields(words: list[Any]) -> dict[bytes, Any]:
    return dict(zip(words[::2], words[1::2], strict=True))


def unix_ms(time_reply: Sequence[bytes]) -> int:
    return int(time_reply[0]) * 1000 + int(time_reply[1]) // 1000


# --- streams --------------------------------------------------------------------------------------


def read_stream(redis: RedisConnection, key: bytes, step: int) -> Iterator[Rows]:
    """Yield a Redis stream and its consumer groups as pages of rows. Entries that are added after
    the call has begun are left out.

    The groups are read first. So an entry that a group delivers during the import is delivered
    again by the imported group, rather than lost. A pending entry can be missing from the copy only
    if it was acknowledged meanwhile.
    """
    (replies,) = redis.transactions([[(b"XINFO", b"STREAM", key), (b"XINFO", b"GROUPS", key)]])
    info, groups = checked(replies)
    head = _fields(info)
    last_id = _id(head[b"last-generated-id"])
    yield _stream_head(head)
    for group in map(_fields, groups):
        yield from _read_group(redis, key, group, last_id)
    for entries, _ in _id_pages(redis, (b"XRANGE", key), last_id, (b"COUNT",), step):
        yield _rows("stream", entries)


def _stream_head(info: dict[bytes, Any]) -> Rows:
    """Return a stream's first row, which holds its last ID and its counters, from the reply to
    XINFO STREAM. Redis before 7 has no such counters, so defaults are used."""
    added = info.get(b"entries-added", info[b"length"])
    deleted_id = _id(info.get(b"max-deleted-entry-id", b"0-0"))
    return {b"": STREAM_HEAD.pack(_id(info[b"last-generated-id"]), added, deleted_id)}


def _read_group(
    redis: RedisConnection, key: bytes, info: dict[bytes, Any], last_id: bytes
) -> Iterator[Rows]:
    name, read = info[b"name"], info.get(b"entries-read")
    read = UNKNOWN_READ_COUNT if read is None else read
    yield dict([Group(name, _id(info[b"last-delivered-id"]), read).row()])
    consumers: dict[bytes, int] = {}
    for page, now in _id_pages(redis, (b"XPENDING", key, name), last_id, (), PENDING_PAGE):
        pending = [
            Pending(name, _id(entry_id), max(0, now - idle), deliveries, consumer)
            for entry_id, consumer, idle, deliveries in page
        ]
        consumers |= {one.consumer: one.delivered for one in pending}  # it may be deleted next
        yield dict([one.row() for one in pending])
    listed, now = _call_with_time(redis, (b"XINFO", b"CONSUMERS", key, name))
    consumers |= {one[b"name"]: max(0, now - one[b"idle"]) for one in map(_fields, listed)}
    yield dict([Consumer(name, *consumer).row() for consumer in consumers.items()])


def _id_pages(
    redis: RedisConnection, command: Command, last_id: bytes, option: Command, step: int
) -> Iterator[tuple[list[Any], int]]:
    """Run `command`, XRANGE or XPENDING, repeatedly for all stream IDs up to `last_id`, `step`
    entries at a time. Yield each reply with the server's Unix time in milliseconds. The first ID of
    each page is computed here, since Redis before 6.2 has no exclusive ranges."""
    first = 0
    while first <= int.from_bytes(last_id):
        ids = first.to_bytes(STREAM_ID.size), last_id
        bounds = [format_stream_id(one).encode() for one in ids]
        page, now = _call_with_time(redis, (*command, *bounds, *option, step))
        yield page, now
        if len(page) < step:
            return
        first = int.from_bytes(_id(page[-1][0])) + 1


def _call_with_time(redis: RedisConnection, command: Command) -> tuple[Any, int]:
    time, reply = checked(redis.transactions([[(b"TIME",), command]])[0])
    return reply, unix_ms(time)


def _id(text: bytes) -> bytes:
    return STREAM_ID.pack(*map(int, text.split(b"-")))
