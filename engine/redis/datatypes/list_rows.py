"""Rows of a list: where a new element goes, and how one is found.

A row is a position and at most 8 bytes of a fraction, together a number of 128 bits. An element
that is inserted gets the number halfway between its neighbours. If there is none, the rows around
that place are spread out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from engine.kv.containers import FIRST_POSITION, POSITION_STEP
from engine.redis.datatypes.keyspace import Container

POSITION_BYTES, ROW_BYTES_MAX = 8, 16
_STEP = POSITION_STEP << 8 * (ROW_BYTES_MAX - POSITION_BYTES)
_FIRST_PAGE_ROWS, _PAGE_ROWS_MAX = 16, 1 << 16


def push(elements: Container, values: Sequence[bytes], *, right: bool) -> None:
    """Add values to one end, one after the other."""
    edge = elements.edge(last=right)
    position = FIRST_POSITION if edge is None else int.from_bytes(edge[:POSITION_BYTES])
    step = POSITION_STEP if right else -POSITION_STEP
    for value in values:
        position += step
        elements.set(position.to_bytes(POSITION_BYTES), value)


def insert(elements: Container, index: int, value: bytes) -> None:
    """Add a value, which gets this index."""
    length = len(elements)
    if index in (0, length):
        push(elements, (value,), right=index > 0)
        return
    low, high = map(_number, elements.rows(index - 1, index + 1))
    if high - low > 1:
        elements.set(_row((low + high) // 2), value)
        return
    first, last, low, step = _find_room(elements, index)
    rows, values = elements.items(first, last)
    for row in rows:
        elements.remove(row)
    values.insert(index - first, value)
    for count, moved in enumerate(values, 1):
        elements.set(_row(low + count * step), moved)


def _find_room(elements: Container, index: int) -> tuple[int, int, int, int]:
    """Return the ranks of the rows to spread out, the number below them, and their new distance.

    The more rows move, the greater that distance must be, so that many move only rarely.
    """
    length, reach = len(elements), 2
    while True:
        first, last = max(index - reach, 0), min(index + reach, length)
        gaps = last - first + 2
        low = _number(elements.rows(max(first - 1, 0), max(first, 1))[0])
        high = _number(elements.rows(min(last, length - 1), min(last + 1, length))[0])
        if first == 0:
            low -= gaps * _STEP
        if last == length:
            high += gaps * _STEP
        if (step := (high - low) // gaps) >= gaps**2:
            return first, last, low, step
        reach *= 2


def _number(row: bytes) -> int:
    return int.from_bytes(row.ljust(ROW_BYTES_MAX, b"\0"))


def _row(number: int) -> bytes:
    return number.to_bytes(ROW_BYTES_MAX).rstrip(b"\0").ljust(POSITION_BYTES, b"\0")


def find(elements: Container, value: bytes, *, from_right: bool, limit: int = 0) -> Iterator[int]:
    """Yield the index of each element with this value; with a limit, among that many.

    Pages grow, so the work is proportional to the distance from the end at which the search begins.
    """
    length, done, size = len(elements), 0, _FIRST_PAGE_ROWS
    limit = min(limit or length, length)
    while done < limit:
        size = min(size, limit - done)
        first = length - done - size if from_right else done
        found = elements.find(first, first + size, value)
        yield from reversed(found) if from_right else found
        done, size = done + size, min(size * 2, _PAGE_ROWS_MAX)
