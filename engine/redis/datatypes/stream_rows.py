"""Storage of a stream's entries as ordered rows, and parsing of entry IDs in commands.

Here an ID is a single number: the milliseconds, shifted left by 64 bits, plus the sequence. Its
*row* is that number in 16 bytes.

The first row of a stream (rank 0) is its *head*, which holds the last ID and the counters. So a
stream still exists when it has no entries. The entries follow from rank 1 on, and the rows of
consumer groups come last.
"""

from __future__ import annotations

import re
import struct

import msgpack  # type: ignore[import-untyped]

from engine.kv.containers import CONSUMER_ROWS, STREAM_HEAD, STREAM_ID_BYTES
from engine.redis.datatypes.keyspace import Container
from engine.redis.replies import CommandError, Reply

PART_BITS = 64
PART_MAX, ID_MAX = (1 << PART_BITS) - 1, (1 << 2 * PART_BITS) - 1
ZERO_ROW = bytes(STREAM_ID_BYTES)
_HEAD = b""
_ID_PARTS = struct.Struct(">QQ")
_ID = re.compile(rb"\s*\+?([0-9]+)(?:-\s*\+?([0-9]+))?")
_ID_TEXT_MAX = 127


def parse_id(text: bytes, default_sequence: int = 0) -> int:
    """Parse an explicit entry ID, `MILLISECONDS-SEQUENCE` or only `MILLISECONDS`, and return it as
    one number. Raises CommandError."""
    if len(text) <= _ID_TEXT_MAX and (match := _ID.fullmatch(text)):
        milliseconds, sequence = int(match[1]), int(match[2] or default_sequence)
        if milliseconds <= PART_MAX and sequence <= PART_MAX:
            return milliseconds << PART_BITS | sequence
    raise CommandError("ERR Invalid stream ID specified as stream command argument")


def parse_row(text: bytes) -> bytes:
    """Parse an explicit entry ID such as `1700000000000-0`, and return it in its 16-byte stored
    form. Raises CommandError."""
    return row_of(parse_id(text))


def parse_bound(text: bytes, *, is_end: bool) -> int:
    """Parse the start or the end of a range of entry IDs, as in XRANGE, and return it as an
    inclusive ID. It may be `-`, `+`, an ID, or `(` and an ID to exclude. Raises CommandError."""
    if text in (b"-", b"+"):
        return 0 if text == b"-" else ID_MAX
    entry_id = parse_id(text.removeprefix(b"("), PART_MAX if is_end else 0)
    if text.startswith(b"("):  # the ID itself is excluded
        entry_id += -1 if is_end else 1
    if not 0 <= entry_id <= ID_MAX:
        raise CommandError(f"ERR invalid {'end' if is_end else 'start'} ID for the interval")
    return entry_id


def row_of(entry_id: int) -> bytes:
    return entry_id.to_bytes(STREAM_ID_BYTES)


def format_id(row: bytes) -> bytes:
    return b"%d-%d" % _ID_PARTS.unpack(row)


def format_entry(row: bytes, fields: bytes) -> Reply:
    return [format_id(row), msgpack.unpackb(fields)]


def read_head(stream: Container | None) -> tuple[bytes, int, bytes]:
    """Return the metadata of a stream: its last ID, the number of entries that were ever added, and
    the greatest ID that XDEL has removed."""
    head = None if stream is None else stream.get(_HEAD)
    return STREAM_HEAD.unpack(head or bytes(STREAM_HEAD.size))


def write_head(stream: Container, last: bytes, added: int, deleted: bytes) -> None:
    stream.set(_HEAD, STREAM_HEAD.pack(last, added, deleted))


def entry_count(stream: Container) -> int:
    return stream.rank(CONSUMER_ROWS) - 1


def entry_rank(stream: Container, entry_id: int) -> int:
    """Return the position of a stream's first entry whose ID is at least `entry_id`. If there is
    none, return the position after the last entry."""
    return stream.rank(CONSUMER_ROWS if entry_id > ID_MAX else row_of(entry_id))


def has_entry(stream: Container, row: bytes) -> bool:
    """Return whether an entry exists, without reading its fields."""
    return stream.rank(row + b"\0") > stream.rank(row)


def first_row(stream: Container) -> bytes:
    """Return the ID of a stream's first entry in its 16-byte form; 0-0 if the stream is empty."""
    return stream.rows(1, 2)[0] if entry_count(stream) else ZERO_ROW


def read_entries(stream: Container, first: int, last: int) -> list[Reply]:
    """Return a stream's entries at positions `first` up to, but excluding, `last`, formatted for a
    reply. The first entry has position 1."""
    return list(map(format_entry, *stream.items(first, last, is_reply=True)))
