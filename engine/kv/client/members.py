"""Reads the members of a container page by page: the I/O-free logic that `Store`, `AsyncStore` and
the command line share.

If the key changes between two pages, the read starts again in a scan (`engine.kv.client.scans`),
for which the store keeps the old members.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.kinds import WrongKind, with_kind
from engine.kv.client.operations import KeyValue, PreparedRequest, Text, as_bytes
from engine.kv.client.reads import Steps
from engine.kv.client.response_errors import unwrap
from engine.kv.client.scans import Hold, state_lost
from engine.kv.client.shard_operations import revision_of_key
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


def page_of(
    key: bytes, first: bytes, limit: int = 0, *, local: bool = False, revision: int | None = None
) -> PreparedRequest:
    """Build a request for up to `limit` members of the Redis container (hash, list, …) at `key`,
    from the stored row key `first` on. Its result is a `Content`, or None if the key is missing or
    holds a string.

    With `revision`, it reads from the open scan of that revision, and raises Compacted if there is
    none. A string then gives a `Content` without rows, for its expiry.
    """

    def decode(answer: Answer, attempts: int) -> Content | None:
        if answer[0] in (commands.NOT_FOUND, commands.WRONG_KIND):
            return None
        # The previous release refuses the operation.
        if revision is not None and answer[0] in (commands.COMPACTED, commands.REFUSED):
            raise state_lost(answer[-1] if answer[0] == commands.COMPACTED else revision)
        _, container, *head, remaining, at, more, rows, values = unwrap(answer, attempts)
        row = KeyValue(*with_kind((key, b"", *head), 1, 4))
        return Content(row, container, remaining, at, dict(zip(rows, values, strict=True)), more)

    command: commands.Command = commands.MEMBERS, key, first, limit | commands.WITH_GROUPS
    if revision is not None:
        command = commands.MEMBERS_AT, *command[1:], revision_of_key(revision, key)
    return PreparedRequest(LOCAL if local else READ, command, False, decode)


def read_rest(
    first: Content, *, local: bool = False, revision: int | None = None, consistent: bool = True
) -> Steps[Content | None]:
    """Read the pages that follow `first`, as `page_of` does, and return the whole container.

    The result is None if the key has changed; without `consistent`, only if it was replaced. A
    member keeps its position in the stored order, except near an element that LINSERT adds, so each
    member that existed throughout is then read exactly once.
    """
    page, rows = first, dict(first.rows)
    while page.more:
        start = commands.next_key(next(reversed(rows)))
        (page,) = yield [page_of(first.row.key, start, local=local, revision=revision)]
        if page is None or page.container != first.container:
            return None
        if consistent and page.row.modified != first.row.modified:
            return None
        rows.update(page.rows)
    return page._replace(rows=rows)


def read_in_scan(key: bytes, revision: int, *, local: bool = False) -> Steps[Content | None]:
    """Read all rows of a key from the open scan of a revision. Raises Compacted."""
    (first,) = yield [page_of(key, b"", local=local, revision=revision)]
    return first and (yield from read_rest(first, local=local, revision=revision))


def read_content(key: bytes, *, local: bool, consistent: bool) -> Steps[Content | None]:
    """Read all rows of the container at `key`, page by page. The result is None if the key no
    longer holds a container."""
    (first,) = yield [page_of(key, b"", local=local)]
    if first is None:
        return None
    if content := (yield from read_rest(first, local=local, consistent=consistent)):
        return content
    hold = Hold(local=local, key=key)
    held = yield from hold.open(key, commands.next_key(key), commands.WITH_MEMBERS)
    content = yield from read_in_scan(key, held.revision, local=hold.is_local)
    yield from hold.close()
    return content if content is not None and content.row.kind != "string" else None


def read_key(
    key: bytes, *, local: bool, consistent: bool = True
) -> Steps[KeyValue | Content | None]:
    """Read a key of any kind. The result is a `KeyValue` for a string, a `Content` for a container,
    or None if the key is missing."""
    while True:
        (found,) = yield [operations.get_or_kind(key, local=local)]
        if not isinstance(found, WrongKind):
            row: KeyValue | None = found
            return row
        if content := (yield from read_content(key, local=local, consistent=consistent)):
            return content


def read_members(key: Text, *, local: bool, consistent: bool) -> Steps[Any]:
    """Read a container and convert it to a Python dict, list or set, for `Store.members`."""
    found = yield from read_key(as_bytes(key), local=local, consistent=consistent)
    if found is None:
        return None
    if isinstance(found, KeyValue):
        raise WrongKind(found.key, found.kind)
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
