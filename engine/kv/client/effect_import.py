"""Imports keys with the EFFECTS operation (`engine.kv.state.effects`). It is needed for Redis
containers, and for strings with an expiry that does not count as an ordinary lease.

A container that is too large for one request is built under a temporary key in the same slot, and
the last request renames it. So clients see either the old key or the whole new one. If the import
is interrupted, the temporary key expires.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, islice
from time import time_ns
from typing import Any

from engine.errors import RefusedError
from engine.kernels.request_frames import slot_of
from engine.kv import commands
from engine.kv.client.consumer_groups import owned_rows
from engine.kv.client.key_records import PART_BYTES, KeyRecord, split_rows
from engine.kv.client.kinds import key_text
from engine.kv.client.members import Rows
from engine.kv.client.operations import CheckedRequest, PreparedRequest
from engine.kv.client.response_errors import CompareFailed, unwrap
from engine.kv.client.store import Store
from engine.kv.containers import (
    BY_MEMBER,
    BY_SCORE,
    ID_BYTES,
    ID_MIN,
    KIND_NAMES,
    STRING,
    pack_rows,
)
from engine.kv.messages import WRITE
from engine.kv.sharding import shard_of
from engine.kv.state.key_table import HEAD_BYTES_MAX
from engine.kv.state.leases import TTL_MS_MAX

TEMPORARY_PREFIX = b"_import/"
TEMPORARY_MS = 300_000
"""Time to live of the temporary key under which a large container is built. Each request that adds
members renews it."""

Write = tuple[Any, ...]


class EffectImport:
    """Writes imported records to a store with EFFECTS requests. New containers get consecutive IDs
    from a random start, so that they do not collide with IDs in the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._ids = count(ID_MIN + secrets.randbits(62))

    def write(self, records: Iterable[KeyRecord]) -> None:
        """Write records, whose keys must all differ. Small records of the same shard share a
        request."""
        by_shard: dict[int, list[Write]] = {}
        shard_count = self._store.shard_count()
        for record in records:
            writes = by_shard.setdefault(shard_of(record.key, shard_count), [])
            if record.rows is None:
                writes.append(_last_write(record, record.value, {}))
            else:
                writes += self._write_if_large(record, [record.rows])
        self._store.run_all([one for writes in by_shard.values() for one in _requests(writes)])

    def write_pages(self, record: KeyRecord, pages: Iterable[Rows]) -> None:
        """Write the Redis container (hash, list, …) of `record`, whose members arrive in `pages`.
        If that iterator raises RefusedError, the key stays unchanged."""
        self._store.run_all(list(_requests(self._write_if_large(record, pages))))

    def _write_if_large(self, record: KeyRecord, pages: Iterable[Rows]) -> list[Write]:
        """Write the Redis container (hash, list, …) of `record` now and return [], if its members
        in `pages` need several requests. Otherwise return a list with its single write, for the
        caller to send."""
        parts = split_rows(item for rows in pages for item in _all_rows(record.kind, rows).items())
        first = list(islice(parts, 2))
        if len(first) > 1:
            self._write_parts(record, chain(first, parts))
            return []
        return [self._whole_write(record, rows) for rows in first]

    def _whole_write(self, record: KeyRecord, rows: Rows) -> Write:
        if packed := pack_rows(rows):
            return _last_write(record, packed, {})
        return _last_write(record, next(self._ids).to_bytes(ID_BYTES), rows)

    def _write_parts(self, record: KeyRecord, parts: Iterable[Rows]) -> None:
        container = next(self._ids).to_bytes(ID_BYTES)
        temporary, revision = _temporary_key(record.key, container), 0
        try:
            for rows in parts:
                write = _write(temporary, record.kind, container, TEMPORARY_MS, 0, rows)
                revision = self._store.run(_effects({temporary: revision}, [write], _size(write)))
            write = _last_write(record, container, {})
            deletion = temporary, STRING, None, 0, 0, (), ()
            self._store.run(_effects({temporary: revision}, [write, deletion], _size(write)))
        except CompareFailed:
            raise RefusedError(
                f"The first parts of the {record.kind} {key_text(record.key)} were deleted, or "
                "have expired, before the last one was written."
            ) from None
        except RefusedError:
            self._store.delete(temporary)  # the store may be full because of it
            raise


def remaining_ms(record: KeyRecord) -> int:
    """Return the milliseconds until a record's key expires: 0 if it never expires, and -1 if it has
    expired already."""
    if record.expires_at:
        return min(max(0, record.expires_at - time_ns() // 1_000_000), TTL_MS_MAX) or -1
    return max(1, round(record.ttl * 1000)) if record.ttl else 0


def _all_rows(kind: str, rows: Rows) -> Rows:
    if kind == "zset":
        return rows | {BY_SCORE + score + row[len(BY_MEMBER) :]: b"" for row, score in rows.items()}
    return rows | owned_rows(rows) if kind == "stream" else rows


def _temporary_key(key: bytes, container: bytes) -> bytes:
    slot, prefix = slot_of(key), b"%b%b-" % (TEMPORARY_PREFIX, container.hex().encode())
    names = (b"%b%d" % (prefix, number) for number in count())
    return next(name for name in names if slot_of(name) == slot)


def _last_write(record: KeyRecord, value: bytes, rows: Rows) -> Write:
    ttl = abs(remaining_ms(record))  # a key whose time has come meanwhile expires at once
    return _write(record.key, record.kind, value, ttl, record.expires_at, rows)


def _write(key: bytes, kind: str, value: bytes, ttl: int, at: int, rows: Rows) -> Write:
    return key, KIND_NAMES.index(kind), value, ttl, at, tuple(rows), tuple(rows.values())


def _size(write: Write) -> int:
    key, _, value, _, _, rows, values = write
    return HEAD_BYTES_MAX + ID_BYTES * len(rows) + sum(map(len, (key, value, *rows, *values)))


def _requests(writes: list[Write]) -> Iterator[PreparedRequest]:
    """Pack `writes`, which all belong to one shard, into EFFECTS requests of about `PART_BYTES` at
    most. A larger write gets a request of its own."""
    first = growth = 0
    for position, size in enumerate(map(_size, writes)):
        if growth and growth + size > PART_BYTES:
            yield _effects({}, writes[first:position], growth)
            first, growth = position, 0
        growth += size
    if writes:
        yield _effects({}, writes[first:], growth)


def _effects(guards: dict[bytes, int], writes: Sequence[Write], growth: int) -> PreparedRequest:
    """Build an EFFECTS request with `writes` to one shard. It applies only if each key in `guards`
    still has the given revision. Its result is the new revision."""
    guarded = tuple(guards), tuple(guards.values())
    command = commands.EFFECTS, guarded, (), tuple(writes), (), (), growth
    return CheckedRequest(WRITE, command, True, lambda *answer: unwrap(*answer)[0], writes[0][0])
