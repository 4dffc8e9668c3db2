"""Writes the containers of an import as effects (`engine.kv.state.effects`).

A container that is too large for one request is built under a temporary key in the same slot, and
the last request renames it. So clients see the old key or the whole new one, and what an
interrupted import has left expires.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from itertools import count
from time import time_ns
from typing import Any

from engine.errors import RefusedError
from engine.kernels.request_frames import slot_of
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.key_records import KeyRecord, split_rows
from engine.kv.client.kinds import key_text
from engine.kv.client.members import Rows
from engine.kv.client.operations import PreparedRequest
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
from engine.kv.format_level import refusal
from engine.kv.messages import WRITE
from engine.kv.state.key_table import HEAD_BYTES_MAX
from engine.kv.state.leases import TTL_MS_MAX

TEMPORARY_PREFIX = b"_import/"
TEMPORARY_MS = 300_000
"""Time after its last part for which an incomplete container is kept."""


def check_level(store: Store, keys: Iterable[bytes], name: str) -> None:
    """Raise RefusedError unless the shards of these keys can hold containers."""
    flags = commands.COUNT_ONLY | commands.WITH_LEVEL
    reads = [operations.page(key, None, flags=flags) for key in keys]
    answers = store.run_all([read._replace(decode=unwrap) for read in reads])
    if not all(level for _, _, _, _, *level in answers):
        what = (
            f"{name} has hashes, lists, sets, sorted sets or streams, and format level 3 for them"
        )
        raise RefusedError(f"{refusal(what)}.")


class ContainerImport:
    """Writer of containers. Their IDs follow a random one, and so differ from all in the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._ids = count(ID_MIN + secrets.randbits(62))

    def write(self, records: Iterable[KeyRecord]) -> int:
        """Write containers with different keys, and return how many had expired instead."""
        small, expired = [], 0
        for record in records:
            container = next(self._ids).to_bytes(ID_BYTES)
            *parts, last = split_rows(_all_rows(record))
            if _ttl(record) < 0:
                expired += 1
            elif not parts and (packed := pack_rows(last)):
                small.append(_effects({}, [_last_write(record, packed, {})]))
            elif parts:
                self._write_in_parts(record, container, parts, last)
            else:
                small.append(_effects({}, [_last_write(record, container, last)]))
        self._store.run_all(small)
        return expired

    def _write_in_parts(
        self, record: KeyRecord, container: bytes, parts: list[Rows], last: Rows
    ) -> None:
        temporary, revision = _temporary_key(record.key, container), 0
        try:
            for rows in parts:
                write = _write(temporary, record.kind, container, TEMPORARY_MS, 0, rows)
                revision = self._store.run(_effects({temporary: revision}, [write]))
            deletion = temporary, STRING, None, 0, 0, (), ()
            writes = [_last_write(record, container, last), deletion]
            self._store.run(_effects({temporary: revision}, writes))
        except CompareFailed:
            raise RefusedError(
                f"The first parts of the {record.kind} {key_text(record.key)} were deleted, or "
                "have expired, before the last one was written."
            ) from None
        except RefusedError:
            self._store.delete(temporary)  # the store may be full because of it
            raise


def _all_rows(record: KeyRecord) -> Rows:
    rows = record.rows or {}
    if record.kind != "zset":
        return rows
    return rows | {BY_SCORE + score + row[len(BY_MEMBER) :]: b"" for row, score in rows.items()}


def _ttl(record: KeyRecord) -> int:
    """Return the milliseconds that are left of a key: 0 if it is permanent, -1 if none."""
    if record.expires_at:
        return min(max(0, record.expires_at - time_ns() // 1_000_000), TTL_MS_MAX) or -1
    return max(1, round(record.ttl * 1000)) if record.ttl else 0


def _temporary_key(key: bytes, container: bytes) -> bytes:
    slot, prefix = slot_of(key), b"%b%b-" % (TEMPORARY_PREFIX, container.hex().encode())
    names = (b"%b%d" % (prefix, number) for number in count())
    return next(name for name in names if slot_of(name) == slot)


def _last_write(record: KeyRecord, container: bytes, rows: Rows) -> tuple[Any, ...]:
    ttl = abs(_ttl(record))  # a key whose time has come meanwhile expires at once
    return _write(record.key, record.kind, container, ttl, record.expires_at, rows)


def _write(
    key: bytes, kind: str, container: bytes, ttl: int, at: int, rows: Rows
) -> tuple[Any, ...]:
    return key, KIND_NAMES.index(kind), container, ttl, at, tuple(rows), tuple(rows.values())


def _effects(guards: dict[bytes, int], writes: Sequence[tuple[Any, ...]]) -> PreparedRequest:
    """Return the request for these writes, of which only the first adds data. Its result is the
    revision."""
    key, _, value, *_, rows, values = writes[0]
    growth = HEAD_BYTES_MAX + ID_BYTES * len(rows) + sum(map(len, (key, value, *rows, *values)))
    guarded = tuple(guards), tuple(guards.values())
    command = commands.EFFECTS, guarded, (), tuple(writes), (), (), growth
    return PreparedRequest(WRITE, command, True, lambda *answer: unwrap(*answer)[0], key)
