"""Export of a store's keys as Redis commands, for `redis-cli --pipe`.

The commands replace each key, and give each expiry as a Unix time. So loading an export twice has
the same result as loading it once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from time import time_ns

import msgpack  # type: ignore[import-untyped]

from engine.kv.client.consumer_groups import consumers_in, groups_in, pending_in
from engine.kv.client.key_records import KeyRecord
from engine.kv.client.members import Rows, format_stream_id, scores
from engine.kv.containers import CONSUMER_ROWS, STREAM_HEAD
from engine.redis.databases import DATABASES, key_prefix
from engine.redis.transfer.connection import Command, encode_commands

COMMAND_MEMBERS, COMMAND_BYTES = 1000, 1 << 19
"""Maximal number of members, and of their bytes, in one exported command such as HSET. A larger
value is exported as several commands."""
_PLACEHOLDER = b"deleted", b""
_DATABASES = {key_prefix(number): number for number in range(1, DATABASES)}
_PREFIX_BYTES = len(key_prefix(1))


class CommandFormatter:
    """Callable that turns the key records of one export into Redis commands, encoded in RESP. It
    remembers the selected database between calls."""

    def __init__(self) -> None:
        self._database: int | None = None

    def __call__(self, records: list[KeyRecord]) -> bytes:
        return encode_commands(command for record in records for command in self._commands(record))

    def _commands(self, record: KeyRecord) -> Iterator[Command]:
        database = _DATABASES.get(record.key[:_PREFIX_BYTES], 0)
        key = record.key[_PREFIX_BYTES:] if database else record.key
        if database != self._database:
            self._database = database
            yield b"SELECT", database
        at = record.expires_at
        if record.ttl and not at:
            at = time_ns() // 1_000_000 + round(record.ttl * 1000)
        if record.rows is None:
            yield b"SET", key, record.value, *((b"PXAT", at) if at else ())
            return
        yield b"DEL", key
        yield from _container_commands(key, record.kind, record.rows)
        if at:
            yield b"PEXPIREAT", key, at


def _container_commands(key: bytes, kind: str, rows: Rows) -> Iterator[Command]:
    if kind == "hash":
        return _in_parts((b"HSET", key), rows.items())
    if kind == "list":
        return _in_parts((b"RPUSH", key), zip(rows.values()))
    if kind == "set":
        return _in_parts((b"SADD", key), zip(rows))
    if kind == "zset":
        pairs = ((b"%r" % score, member) for member, score in scores(rows).items())
        return _in_parts((b"ZADD", key), pairs)
    return _stream_commands(key, rows)


def _in_parts(
    head: Command, members: Iterable[tuple[bytes, ...]], tail: Command = ()
) -> Iterator[Command]:
    """Yield commands of the form `head`, members, `tail`. The members are spread over as many
    commands as `COMMAND_MEMBERS` and `COMMAND_BYTES` require."""
    words: list[bytes] = []
    count = size = 0
    for member in members:
        member_bytes = sum(map(len, member))
        if count and (count == COMMAND_MEMBERS or size + member_bytes > COMMAND_BYTES):
            yield *head, *words, *tail
            words, count, size = [], 0, 0
        words += member
        count += 1
        size += member_bytes
    if count:
        yield *head, *words, *tail


def _id(row: bytes) -> bytes:
    return format_stream_id(row).encode()


def _stream_commands(key: bytes, rows: Rows) -> Iterator[Command]:
    """Yield the commands that recreate a stream with its consumer groups.

    XCLAIM cannot make an entry pending if it has been deleted. Such an entry is therefore added
    with placeholder fields, claimed, and deleted again.
    """
    last_id, added, deleted_id = STREAM_HEAD.unpack(rows[b""])
    entries = [row for row in rows if b"" < row < CONSUMER_ROWS]
    missing = {one.entry_id for one in pending_in(rows)} - rows.keys()
    for row in sorted([*entries, *missing]):
        yield b"XADD", key, _id(row), *(msgpack.unpackb(rows[row]) if row in rows else _PLACEHOLDER)
    if not entries and not missing:
        yield b"XADD", key, b"MAXLEN", 0, b"0-1", *_PLACEHOLDER
    yield from _group_commands(key, rows)
    # Remove leading placeholders by trimming. XDEL would raise the stream's greatest deleted ID,
    # and XSETID cannot set that back to 0-0.
    inner = sorted([row for row in missing if entries and row > entries[0]])
    yield from _in_parts((b"XDEL", key), zip(map(_id, inner)))
    if len(inner) < len(missing):
        yield b"XTRIM", key, b"MAXLEN", len(entries)
    yield b"XSETID", key, _id(last_id), b"ENTRIESADDED", added, b"MAXDELETEDID", _id(deleted_id)
    # Redis 8 lowers the number of entries read to that of the entries added so far.
    for name, delivered_id, read in groups_in(rows):
        yield b"XGROUP", b"SETID", key, name, _id(delivered_id), b"ENTRIESREAD", read


def _group_commands(key: bytes, rows: Rows) -> Iterator[Command]:
    for group in groups_in(rows):
        yield b"XGROUP", b"CREATE", key, group.name, _id(group.last_id)
    for consumer in consumers_in(rows):
        yield b"XGROUP", b"CREATECONSUMER", key, consumer.group, consumer.name
    runs = groupby(pending_in(rows), lambda one: (one[0], *one[2:]))
    for (name, delivered, deliveries, owner), pending in runs:
        options = b"TIME", delivered, b"RETRYCOUNT", deliveries, b"FORCE", b"JUSTID"
        ids = ((_id(one.entry_id),) for one in pending)
        yield from _in_parts((b"XCLAIM", key, name, owner, 0), ids, options)
