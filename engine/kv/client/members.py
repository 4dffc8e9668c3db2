"""Reads the members of a container page by page: the I/O-free logic that `Store`, `AsyncStore` and
the command line share.

The store keeps no old versions of members, so a read starts again if the key changes between two
pages. With a busy queue that would never end, so the last attempts continue despite changes. A
member keeps its position in the stored order, except near an element that LINSERT adds. The result
therefore has each member that existed throughout exactly once, and perhaps members that came or
went.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.kinds import WrongKind, key_text, with_kind
from engine.kv.client.operations import KeyValue, PreparedRequest, Text, as_bytes
from engine.kv.client.reads import Steps
from engine.kv.client.response_errors import unwrap
from engine.kv.commands import Answer
from engine.kv.containers import (
    BY_MEMBER,
    CONSUMER_ROWS,
    FIRST_POSITION,
    POSITION_STEP,
    unpack_score,
)
from engine.kv.messages import LOCAL, READ
from engine.record import Record

ATTEMPTS = 3
"""Number of attempts to read a container in a consistent state. An attempt fails if the container
changes between two pages."""
REPLACEMENTS_MAX = 5
"""Number of further attempts to read a container after `ATTEMPTS`. These tolerate changed members,
and start over only if the whole container was replaced."""
STREAM_ID = struct.Struct(">QQ")

Rows = dict[bytes, bytes]
"""Members of a Redis container (hash, list, …) as they are stored, {row key: value} in order;
`engine.kv.containers` has the encoding. Rows that are only an index of others (`BY_SCORE` and
`OWNED_ROWS`) are left out."""


class Content(Record):
    """A Redis container (hash, list, …) as read from the store: `row` is the `KeyValue` of its key,
    and `rows` has all its members or one page of them."""

    row: KeyValue
    container: bytes
    remaining: int
    expires_at: int
    """Expiry of the key: `remaining` is the time left and `expires_at` the Unix deadline, both in
    milliseconds. Each is 0 if the key has none."""
    rows: Rows
    more: bool
    is_consistent: bool = True
    """False if the container changed while its pages were read."""


def page_of(key: bytes, first: bytes, limit: int = 0, *, local: bool = False) -> PreparedRequest:
    """Build a request for up to `limit` members of the Redis container (hash, list, …) at `key`,
    from the stored row key `first` on. Its result is a `Content`, or None if the key is missing or
    holds a string."""

    def decode(answer: Answer, attempts: int) -> Content | None:
        if answer[0] in (commands.NOT_FOUND, commands.WRONG_KIND):
            return None
        _, container, *head, remaining, at, more, rows, values = unwrap(answer, attempts)
        row = KeyValue(*with_kind((key, b"", *head), 1, 4))
        return Content(row, container, remaining, at, dict(zip(rows, values, strict=True)), more)

    command = commands.MEMBERS, key, first, limit | commands.WITH_GROUPS
    return PreparedRequest(LOCAL if local else READ, command, False, decode)


def read_content(key: bytes, *, local: bool = False) -> Steps[Content | None]:
    """Read all rows of the container at `key`, page by page. The result is None if the key no
    longer holds a container."""
    for attempt in range(ATTEMPTS + REPLACEMENTS_MAX):
        (page,) = yield [page_of(key, b"", local=local)]
        first, rows = page, {}
        while page is not None and page.container == first.container:
            is_consistent = page.row.modified == first.row.modified
            if not is_consistent and attempt < ATTEMPTS:
                break
            rows.update(page.rows)
            if not page.more:
                content: Content = page._replace(rows=rows, is_consistent=is_consistent)
                return content
            (page,) = yield [page_of(key, commands.next_key(next(reversed(rows))), local=local)]
        if page is None:
            return None
    raise RefusedError(f"The key {key_text(key)} is replaced faster than it can be read: retry.")


def read_key(key: bytes, *, local: bool) -> Steps[KeyValue | Content | None]:
    """Read a key of any kind. The result is a `KeyValue` for a string, a `Content` for a container,
    or None if the key is missing."""
    while True:
        (found,) = yield [operations.get_or_kind(key, local=local)]
        if not isinstance(found, WrongKind):
            row: KeyValue | None = found
            return row
        if content := (yield from read_content(key, local=local)):
            return content


def read_members(key: Text, *, local: bool, consistent: bool) -> Steps[Any]:
    """Read a container and convert it to a Python dict, list or set, for `Store.members`."""
    found = yield from read_key(as_bytes(key), local=local)
    if found is None:
        return None
    if isinstance(found, KeyValue):
        raise WrongKind(found.key, found.kind)
    if consistent and not found.is_consistent:
        raise RefusedError(
            f"The {found.row.kind} {key_text(found.row.key)} changes faster than it can be read at "
            "one moment: pass consistent=False."
        )
    return _AS_PYTHON[found.row.kind](found.rows)


def scores(rows: Rows) -> dict[bytes, float]:
    """Return the members of a sorted set with their scores, the lowest first."""
    ordered = sorted(zip(rows.values(), rows, strict=True))
    return {row[len(BY_MEMBER) :]: unpack_score(score) for score, row in ordered}


def stream_entries(rows: Rows) -> list[tuple[str, list[bytes]]]:
    """Return the entries of a stream, each as (ID, [field, value, field, value, …])."""
    entries = (row for row in rows if b"" < row < CONSUMER_ROWS)
    return [(format_stream_id(row), msgpack.unpackb(rows[row])) for row in entries]


def format_stream_id(packed: bytes) -> str:
    return "{}-{}".format(*STREAM_ID.unpack(packed))


def list_row(index: int) -> bytes:
    """Return the row key under which the element at `index` of a newly created list is stored."""
    return (FIRST_POSITION + index * POSITION_STEP).to_bytes(8)


_AS_PYTHON: Mapping[str, Callable[[Rows], Any]] = {
    "hash": lambda rows: rows,
    "list": lambda rows: list(rows.values()),
    "set": set,
    "zset": scores,
    "stream": lambda rows: [
        (name, dict(zip(fields[::2], fields[1::2], strict=True)))
        for name, fields in stream_entries(rows)
    ],
}
