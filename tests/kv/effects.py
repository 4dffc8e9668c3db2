"""Builders of EFFECTS, and containers of all kinds for tests that have no Redis port."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from engine.kv import commands as c
from engine.kv.client import Store
from engine.kv.client.key_import import KeyImport
from engine.kv.client.key_records import parse_records
from engine.kv.containers import HASH, ID_MIN, STRING

SAMPLES: dict[str, dict[str, Any]] = {
    "hash": {"members": [["", "empty"], ["a", {"base64": "/w=="}]]},
    "list": {"members": ["b", "", "b"]},
    "set": {"members": ["", "é"]},
    "zset": {"members": [["z", "-inf"], ["a", 1.5], ["b", 2.0]]},
    "stream": {
        "stream": {"last_id": "7-1", "entries_added": 3, "max_deleted_id": "7-1"},
        "members": [["1-0", ["f", "v"]], ["7-0", ["f", "w", "g", ""]]],
    },
}
"""Fields of a line of an export, for each kind."""
GROUPS = {
    "groups": [["g", "7-0", 2], ["new", "0-0", None]],
    "consumers": [["g", "a", 5], ["g", {"base64": "/w=="}, 6]],
    "pending": [["g", "1-0", "a", 4, 2], ["g", "7-0", "a", 5, 1]],
}
"""Consumer groups for the stream of `SAMPLES`."""
AS_PYTHON = {
    "hash": {b"": b"empty", b"a": b"\xff"},
    "list": [b"b", b"", b"b"],
    "set": {b"", "é".encode()},
    "zset": {b"z": float("-inf"), b"a": 1.5, b"b": 2.0},
    "stream": [("1-0", {b"f": b"v"}), ("7-0", {b"f": b"w", b"g": b""})],
}


def sample(key: Any, kind: str, **fields: Any) -> dict[str, Any]:
    return {"key": key, "kind": kind, **SAMPLES[kind], **fields}


def import_records(store: Store, *records: Mapping[str, Any]) -> None:
    """Write lines of an export."""
    parsed, keys = list(parse_records(map(json.dumps, records), "test")), KeyImport(store, "test")
    keys.check(parsed)
    keys.write(parsed)


def container_id(number: int) -> bytes:
    return (ID_MIN + number).to_bytes(8)


def numbered_rows(count: int, value: bytes = b"") -> dict[bytes, bytes]:
    return {b"%06d" % number: value for number in range(count)}


def write_rows(
    key: bytes,
    number: int,
    rows: Mapping[bytes, bytes | None],
    kind: int = HASH,
    ttl: int = 0,
    at: int = 0,
) -> tuple[Any, ...]:
    return key, kind, container_id(number), ttl, at, tuple(rows), tuple(rows.values())


def write_string(key: bytes, value: bytes | None, ttl: int = 0, at: int = 0) -> tuple[Any, ...]:
    return key, STRING, value, ttl, at, (), ()


def effects(
    *writes: tuple[Any, ...],
    guards: Mapping[bytes, int] | None = None,
    counts: Any = (),
    answers: Any = (),
    messages: Any = (),
    growth: int = 0,
) -> c.Command:
    guarded = tuple(guards or ()), tuple((guards or {}).values())
    return c.EFFECTS, guarded, counts, writes, answers, messages, growth
