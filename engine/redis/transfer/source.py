"""Reading from the Redis server that is being imported: checks of its role, and its databases, keys
and expiries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from engine.errors import RefusedError
from engine.kv.client.key_records import KeyRecord
from engine.kv.client.members import Rows
from engine.record import Record
from engine.redis.databases import DATABASES
from engine.redis.transfer import source_rows
from engine.redis.transfer.connection import Command, ErrorReply, RedisConnection, checked

PAGE_MEMBERS, PAGE_BYTES = 2000, 4 << 20
"""Size of one page of an import, in members and in bytes: about this much is requested from Redis
in one round trip. A string key counts as one member."""
_LENGTHS = {
    "string": b"STRLEN",
    "hash": b"HLEN",
    "list": b"LLEN",
    "set": b"SCARD",
    "zset": b"ZCARD",
    "stream": b"XLEN",
}
_ERRORS_OF_CHANGES = "WRONGTYPE", "NOGROUP", "no such key"


class KeyChanged(RefusedError):
    """Raised when a key changes in Redis while the import reads it with several commands."""


class KeyInfo(Record):
    """Description of a key in Redis: its type, its number of members, and its size in bytes. For
    types other than strings, the size is an estimate, or 0 if unknown. `problem` is the reason why
    the key cannot be imported, or ""."""

    key: bytes
    kind: str
    members: int = 0
    size: int = 0
    problem: str = ""

    @property
    def pages(self) -> float:
        return max(self.members / PAGE_MEMBERS, self.size / PAGE_BYTES)


class RedisSource:
    """Reader of the keys of a Redis server. The constructor raises RefusedError if the server may
    not have all keys: a Sentinel, a cluster node, or a replica that has lost its master."""

    def __init__(self, redis: RedisConnection) -> None:
        self._redis = redis
        self._info = self._read_info()
        self._check_role()
        self._has_expire_time = self._knows(b"PEXPIRETIME", b"key")
        self._has_field_expiry = self._knows(b"HPTTL", b"key", b"FIELDS", 1, b"field")

    def _read_info(self) -> dict[str, str]:
        lines = self._redis.call(b"INFO").decode(errors="replace").splitlines()
        return dict([line.split(":", 1) for line in lines if ":" in line])

    def _check_role(self) -> None:
        info, name = self._info, self._redis.name
        if "sentinel_masters" in info:
            raise RefusedError(
                f"{name} is a Sentinel, which has no keys: import from its master, whose address "
                "`SENTINEL get-master-addr-by-name` returns."
            )
        if info.get("cluster_enabled") == "1":
            raise RefusedError(
                f"{name} is a node of a Redis Cluster, and has only some of its keys: import from "
                "a plain redis-server on each file of `redis-cli --cluster backup`."
            )
        if info.get("master_link_status", "up") != "up":
            raise RefusedError(
                f"{name} is a replica without a link to its master, and may lack keys: import from "
                "the master."
            )

    def _knows(self, *command: bytes | int) -> bool:
        (reply,) = self._redis.pipeline([command])
        return not (isinstance(reply, ErrorReply) and "unknown command" in reply.reply)

    @property
    def function_libraries(self) -> int:
        return int(self._info.get("number_of_libraries", 0))

    def may_have_changed(self) -> bool:
        """Return whether the server may have been written to since the import began, according to
        its counter of changes. A save resets that counter, so it counts as a change too."""
        now, names = self._read_info(), ("rdb_changes_since_last_save", "rdb_last_save_time")
        return any(now.get(name) != self._info.get(name) for name in names)

    # --- keys -------------------------------------------------------------------------------------

    def databases(self) -> Iterator[int]:
        """Select each database to import in turn, and yield its number. Databases that INFO does
        not list are tried too, because the INFO of an engine store leaves out the keys of a group
        whose leader answers late."""
        listed = {int(name[2:]) for name in self._info if name[:2] == "db" and name[2:].isdigit()}
        if self._redis.database is None:
            numbers = sorted({*listed, *range(DATABASES)})
        else:
            numbers = [self._redis.database]
        for number in numbers:
            (reply,) = self._redis.pipeline([(b"SELECT", number)])
            if not number or not isinstance(reply, ErrorReply):  # a connection begins with 0
                yield number
            elif number in listed or number == self._redis.database:
                raise reply

    def count_keys(self) -> int:
        return int(self._redis.call(b"DBSIZE"))

    def scan(self) -> Iterator[list[bytes]]:
        return source_rows.scan_pages(self._redis, (b"SCAN",), PAGE_MEMBERS // 2)

    def describe(self, keys: Sequence[bytes]) -> list[KeyInfo]:
        """Return the type and the size of each of `keys` that still exists."""
        kinds = self._redis.pipeline([(b"TYPE", key) for key in keys])
        found, readable, commands = [], [], list[Command]()
        for key, reply in zip(keys, kinds, strict=True):
            if isinstance(reply, ErrorReply):
                found.append(KeyInfo(key, "", problem=f"Redis refuses TYPE ({reply.reply})"))
            elif (kind := reply.decode(errors="replace")) in _LENGTHS:
                readable.append((key, kind))
                commands.append((_LENGTHS[kind], key))
                if kind != "string":
                    commands.append((b"MEMORY", b"USAGE", key))
            elif kind != "none":
                found.append(KeyInfo(key, kind, problem=f"the store has no type {kind}"))
        # After an error here, reading the key shows whether it has changed or cannot be read.
        sizes = (one if type(one) is int else 0 for one in self._redis.pipeline(commands))
        for key, kind in readable:
            found.append(
                KeyInfo(key, kind, 1 if kind == "string" else next(sizes), next(sizes), "")
            )
        return found

    def read(self, keys: Sequence[KeyInfo]) -> list[KeyRecord | None]:
        """Read each key atomically, with its expiry, and return a record for each. The record is
        None if the key is gone or has changed its type, or if it is a stream with consumer groups.
        """
        blocks = [
            [*self._read_expiry(one.key), *source_rows.read_all(one.key, one.kind)] for one in keys
        ]
        results = self._redis.transactions(blocks)
        return [self._record(*pair) for pair in zip(keys, results, strict=True)]

    def _record(self, found: KeyInfo, replies: Any) -> KeyRecord | None:
        if _shows_change(replies):
            return None
        at, replies = self._split_expiry(checked(replies))
        if at is None:
            return None
        if found.kind == "string":
            return KeyRecord(found.key, replies[0], 0, 0.0, "string", None, at)
        rows = source_rows.all_rows(found.kind, replies)
        return KeyRecord(found.key, b"", 0, 0.0, found.kind, rows, at) if rows else None

    def _read_expiry(self, key: bytes) -> list[Command]:
        return [(b"PEXPIRETIME", key)] if self._has_expire_time else [(b"PTTL", key), (b"TIME",)]

    def _split_expiry(self, replies: list[Any]) -> tuple[int | None, list[Any]]:
        """Take a key's expiry from the first of `replies`, which answer the commands of
        `_read_expiry` and then others. Return the expiry and the remaining replies. The expiry is a
        Unix time in milliseconds, 0 if the key does not expire, or None if the key does not exist.
        """
        time, *others = replies
        start = 0 if self._has_expire_time else source_rows.unix_ms(others.pop(0))
        if time >= 0:
            return start + time, others
        if time == -1:  # the key has no expiry
            return 0, others
        return None, others

    def read_in_pages(self, found: KeyInfo) -> tuple[KeyRecord, Iterator[Rows]]:
        """Start to read a large hash, list or other collection from Redis. Return its record
        without members, and an iterator over pages of its members.

        Both this call and the iterator raise KeyChanged if the key changes meanwhile. For a stream,
        they do so only if the stream or one of its consumer groups is deleted.
        """
        key, kind = found.key, found.kind
        watch: list[Command] = [] if kind == "stream" else [(b"WATCH", key)]
        replies = self._redis.pipeline([*watch, *self._read_expiry(key), (_LENGTHS[kind], key)])
        if _shows_change(replies[-1]):
            raise KeyChanged
        at, (length,) = self._split_expiry(list(map(checked, replies))[len(watch) :])
        if at is None:
            raise KeyChanged
        return KeyRecord(key, b"", 0, 0.0, kind, {}, at), self._pages(found, length)

    def _pages(self, found: KeyInfo, length: int) -> Iterator[Rows]:
        step = max(1, int(found.members / found.pages)) if found.pages > 1 else PAGE_MEMBERS
        try:
            if found.kind == "stream":
                yield from source_rows.read_stream(self._redis, found.key, step)
                return
            yield from source_rows.read_pages(self._redis, found.key, found.kind, length, step)
        except ErrorReply as error:
            raise KeyChanged if _shows_change(error) else error from None
        if not checked(self._redis.transactions([[(b"EXISTS", found.key)]])[0]):
            raise KeyChanged

    def unwatch(self) -> None:
        """Stop watching the key of `read_in_pages`. Call this if its pages were not read to the
        end."""
        self._redis.pipeline([(b"UNWATCH",)])

    def count_expiring_fields(self, hashes: Sequence[tuple[bytes, Rows]]) -> list[int]:
        """Return, for each (key, fields) in `hashes`, how many of these fields have an expiry of
        their own. Only Redis 7.4 and later support that."""
        if not self._has_field_expiry:
            return [0] * len(hashes)
        commands: list[Command] = [
            (b"HPTTL", key, b"FIELDS", len(rows), *rows) for key, rows in hashes
        ]
        return [
            0 if _shows_change(reply) else sum([time != -1 for time in checked(reply)])
            for reply in self._redis.pipeline(commands)
        ]


def _shows_change(reply: Any) -> bool:
    return isinstance(reply, ErrorReply) and any(one in reply.reply for one in _ERRORS_OF_CHANGES)
