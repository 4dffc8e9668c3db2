"""Cursors of HSCAN, SSCAN and ZSCAN, which need no state on the server.

A cursor holds the position and a checksum of the member at which the scan continues. Insertions and
removals shift that member, so it is searched for around its old position.

If it is not found, there is no way to know how far the other members have shifted. The scan then
starts over, which can repeat members but misses none. Each restart uses larger pages, so the scan
ends however often the container changes.

For up to 16 million members, a cursor fits in 53 bits (the numbers are widths in bits)::

    cursor = rank restarts:2 checksum:27
"""

from __future__ import annotations

import re
import zlib

from engine.redis.datatypes.arguments import parse_integer, syntax_error
from engine.redis.datatypes.command import Args
from engine.redis.datatypes.keyspace import Container
from engine.redis.datatypes.patterns import check_pattern, glob_matches
from engine.redis.replies import CommandError

WHOLE_MAX = 128
"""A hash, set or sorted set with at most this many members is returned in a single reply, as in
Redis."""
PAGE_ROWS_MIN = (1, 512, 8192, 65536)
"""Minimal number of members per reply of HSCAN, SSCAN or ZSCAN, after the scan has had to start
over 0, 1, 2 and 3 times because its position was lost. The last value is also the maximal number.
"""
PAGE_BYTES_MAX = 8 << 20
DRIFT_MAX = 1024
"""How far the member at which a scan continues may have shifted and still be found: this many
positions plus one page, in either direction."""
_CHUNK_ROWS = 32
_CHECKSUM_BITS, _RESTART_BITS = 27, 2
_CHECKSUM_MASK = (1 << _CHECKSUM_BITS) - 1
_CURSOR = re.compile(rb"[+-]?0*([0-9]{1,20})|")


def parse_cursor(text: bytes) -> int:
    """Parse the cursor argument of a scan command. Raises CommandError unless it is an integer that
    fits into 64 bits."""
    match = _CURSOR.fullmatch(text)
    if match is None or (cursor := int(match[1] or 0)) >> 64:
        raise CommandError("ERR invalid cursor")
    return cursor


def parse_scan_options(options: Args) -> tuple[bytes, int]:
    """Parse the options that follow the cursor of HSCAN, SSCAN or ZSCAN, and return the values of
    MATCH and COUNT. Raises CommandError."""
    pattern, count = b"*", 10
    for index in range(0, len(options), 2):
        option = options[index].upper()
        if option not in (b"MATCH", b"COUNT") or index + 1 == len(options):
            raise syntax_error()
        if option == b"MATCH":
            pattern = check_pattern(options[index + 1])
        elif (count := parse_integer(options[index + 1])) < 1:
            raise syntax_error()
    return pattern, count


def scan_members(
    container: Container | None, cursor: int, options: Args
) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Run one step of HSCAN or SSCAN. Return the next cursor (b"0" at the end), and the (member,
    value) pairs of one page that match the option MATCH."""
    if container is None:
        return b"0", []
    pattern, count = parse_scan_options(options)
    cursor, rows, values = scan_rows(container, 0, len(container), cursor, count)
    page = zip(rows, values, strict=True)
    return b"%d" % cursor, [item for item in page if glob_matches(pattern, item[0])]


def scan_rows(
    container: Container, first: int, last: int, cursor: int, count: int
) -> tuple[int, list[bytes], list[bytes]]:
    """Scan one page of a container's rows, limited to the positions `first` up to, but excluding,
    `last`. Return the next cursor (0 at the end), the rows and their values."""
    if last - first <= WHOLE_MAX:
        return 0, *container.items(first, last)
    rank, restarts = divmod(cursor >> _CHECKSUM_BITS, 1 << _RESTART_BITS)
    start = first
    if cursor:
        reach = _page_rows(count, restarts) + DRIFT_MAX
        found = _find(container, range(first, last), first + rank, reach, cursor & _CHECKSUM_MASK)
        if found is None:
            restarts = min(restarts + 1, len(PAGE_ROWS_MIN) - 1)
        else:
            start = found
    end = min(start + _page_rows(count, restarts), last)
    rows: list[bytes] = []
    values: list[bytes] = []
    size = 0
    while start < end and size < PAGE_BYTES_MAX:
        more_rows, more_values = container.items(start, min(start + _CHUNK_ROWS, end))
        rows += more_rows
        values += more_values
        size += sum(map(len, more_rows)) + sum(map(len, more_values))
        start += len(more_rows)
    if start == last:
        return 0, rows, values
    (following,) = container.rows(start, start + 1)
    position = (start - first) << _RESTART_BITS | restarts
    return position << _CHECKSUM_BITS | zlib.crc32(following) & _CHECKSUM_MASK, rows, values


def _page_rows(count: int, restarts: int) -> int:
    return min(max(count, PAGE_ROWS_MIN[restarts]), PAGE_ROWS_MIN[-1])


def _find(container: Container, ranks: range, rank: int, reach: int, checksum: int) -> int | None:
    """Find the row at which a scan continues, by its `checksum`, within `reach` positions of its
    former position `rank`. Return its current position, or None if it is not found."""
    for distance in (0, 16, 256, reach):
        low, high = max(rank - distance, ranks.start), min(rank + distance + 1, ranks.stop)
        for found, row in enumerate(container.rows(low, high), low):
            if zlib.crc32(row) & _CHECKSUM_MASK == checksum:
                return found
    return None
