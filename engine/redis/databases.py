"""Mapping of Redis' numbered databases to keys of the store.

Database 0 has no prefix, so it shares its keys with native clients. The keys of the other databases
have a prefix: the byte 0xff, `redis-db-`, two digits and a colon. A hash tag in a key works in
every database.
"""

from __future__ import annotations

from engine.kv.commands import prefix_end
from engine.kv.state.leases import DATABASE_MARK

DATABASES = 16
_PREFIXES = [b"", *[b"%b%02d:" % (DATABASE_MARK, number) for number in range(1, DATABASES)]]


def key_prefix(database: int) -> bytes:
    return _PREFIXES[database]


def key_ranges(database: int, start: bytes = b"", end: bytes = b"") -> list[tuple[bytes, bytes]]:
    """Return the key ranges in the store that hold the keys of a Redis database from `start` up to,
    but excluding, `end`. An `end` of b"" means no upper limit."""
    if prefix := key_prefix(database):
        return [(prefix + start, prefix + end if end else prefix_end(prefix))]
    ranges, after = [], prefix_end(DATABASE_MARK)
    if start < DATABASE_MARK:
        ranges.append((start, min(end or DATABASE_MARK, DATABASE_MARK)))
    if not end or end > after:
        ranges.append((max(start, after), end))
    return ranges
