"""Converts the consumer groups of a Redis stream between their stored rows and records, for reading
and importing streams.

The index of pending entries by consumer (`OWNED_ROWS`) is not read from the store; an import
derives it from the other rows.
"""

from __future__ import annotations

from collections.abc import Iterator

from engine.kv import containers
from engine.kv.client.kinds import key_text
from engine.kv.client.members import Rows
from engine.kv.containers import (
    CONSUMER_ROWS,
    CONSUMER_VALUE,
    GROUP_ROWS,
    GROUP_VALUE,
    PENDING_ROWS,
)
from engine.record import Record


class Group(Record):
    """Consumer group with the last ID that it has delivered."""

    name: bytes
    last_id: bytes
    entries_read: int

    def row(self) -> tuple[bytes, bytes]:
        return containers.group_row(self.name), GROUP_VALUE.pack(self.last_id, self.entries_read)


class Consumer(Record):
    """Member of a consumer group of a stream. `seen` is when it was last seen, in Unix
    milliseconds."""

    group: bytes
    name: bytes
    seen: int

    def row(self) -> tuple[bytes, bytes]:
        return containers.consumer_row(self.group, self.name), CONSUMER_VALUE.pack(self.seen)


class Pending(Record):
    """Stream entry that was delivered to a consumer but is not acknowledged yet.

    `delivered` is the time of the last delivery, in Unix milliseconds.
    """

    group: bytes
    entry_id: bytes
    delivered: int
    deliveries: int
    consumer: bytes

    def row(self) -> tuple[bytes, bytes]:
        value = containers.pack_pending(self.delivered, self.deliveries, self.consumer)
        return containers.pending_row(self.group, self.entry_id), value


def _with_prefix(rows: Rows, prefix: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yield (group name, remainder of the row key, value) for each of a stream's rows whose key has
    this prefix."""
    for row, value in rows.items():
        if row.startswith(prefix):
            _, group, rest = containers.split_group_row(row)
            yield group, rest, value


def groups_in(rows: Rows) -> Iterator[Group]:
    for name, _, value in _with_prefix(rows, GROUP_ROWS):
        yield Group(name, *GROUP_VALUE.unpack(value))


def consumers_in(rows: Rows) -> Iterator[Consumer]:
    for group, name, value in _with_prefix(rows, CONSUMER_ROWS):
        yield Consumer(group, name, *CONSUMER_VALUE.unpack(value))


def pending_in(rows: Rows) -> Iterator[Pending]:
    for group, entry_id, value in _with_prefix(rows, PENDING_ROWS):
        yield Pending(group, entry_id, *containers.unpack_pending(value))


def owned_rows(rows: Rows) -> Rows:
    """Derive, from a stream's pending entries, the index rows that list those entries by
    consumer."""
    pending = pending_in(rows)
    return {containers.owned_row(one.group, one.consumer, one.entry_id): b"" for one in pending}


def check_references(rows: Rows) -> None:
    """Raise ValueError if a stream's rows have a consumer whose group is missing, or a pending
    entry whose consumer is missing."""
    for consumer in consumers_in(rows):
        if containers.group_row(consumer.group) not in rows:
            raise ValueError(f'"groups" lacks {key_text(consumer.group)}, which has a consumer')
    for one in pending_in(rows):
        if containers.consumer_row(one.group, one.consumer) not in rows:
            raise ValueError(
                f'"consumers" lacks {key_text(one.consumer)} of the group {key_text(one.group)}, '
                "which has a pending entry"
            )
