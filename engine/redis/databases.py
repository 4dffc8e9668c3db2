"""Numbered databases. The keys of database 0 are those of native clients, and those of the others
have a prefix: the byte 0xff, `redis-db-`, two digits and a colon. A hash tag keeps its effect."""

from __future__ import annotations

from engine.kv.commands import prefix_end
from engine.kv.state.leases import DATABASE_MARK

DATABASES = 16
_PREFIXES = [b"", *[b"%b%02d:" % (DATABASE_MARK, number) for number in range(1, DATABASES)]]


def key_prefix(database: int) -> bytes:
    return _PREFIXES[database]


def key_ranges(database: int, start: bytes = b"", end: bytes = b"") -> list[tuple[bytes, bytes]]:
    """Return the ranges of the store that hold a range of a database; the end b"" is past the last
    key."""
    if prefix := key_prefix(database):
        return [(prefix + start, prefix + end if end else prefix_end(prefix))]
    ranges, after = [], prefix_end(DATABASE_MARK)
    if start < DATABASE_MARK:
        ranges.append((start, min(end or DATABASE_MARK, DATABASE_MARK)))
    if not end or end > after:
        ranges.append((max(start, after), end))
    return ranges
