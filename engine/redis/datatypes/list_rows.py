"""Storage of a Redis list as ordered rows: where a new element goes, and how an element is found.

The row of an element is a 128-bit sort key: a position of 8 bytes, followed by up to 8 bytes of a
fraction. An inserted element gets the number halfway between those of its neighbours. If no such
number is left, the nearby elements are renumbered with wider gaps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from engine.kv.containers import FIRST_POSITION, POSITION_STEP
from engine.redis.datatypes.keyspace import Container

POSITION_BYTES, ROW_BYTES_MAX = 8, 16
_STEP = POSITION_STEP << 8 * (ROW_BYTES_MAX - POSITION_BYTES)
_FIRST_PAGE_ROWS, _PAGE_ROWS_MAX = 16, 1 << 16


def push(elements: Container, values: Sequence[bytes], *, right: bool) -> None:
    """Add values to the right or left end of a list, one after the other."""
    edge = elements.edge(last=right)
    position = FIRST_POSITION if edge is None else int.from_bytes(edge[:POSITION_BYTES])
    step = POSITION_STEP if right else -POSITION_STEP
    for value in values:
        position += step
        elements.set(position.to_bytes(POSITION_BYTES), value)


def insert(elements: Container, index: int, value: bytes) -> None:
    """Insert a value into a list, so that it becomes the element at `index`."""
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
    """Choose which elements around `index` to renumber, to make room for an insertion.

    Return the range of their indexes (first, last), the sort key just below them, and the new gap
    between sort keys. The more elements are renumbered, the wider the gap must be, so that large
    renumberings stay rare.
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
    """Yield the index of each element that equals `value`, searching from one end of the list. With
    a `limit`, examine only that many elements.

    The list is searched in pages of growing size, so the work is proportional to the distance from
    that end.
    """
    length, done, size = len(elements), 0, _FIRST_PAGE_ROWS
    limit = min(limit or length, length)
    while done < limit:
        size = min(size, limit - done)
        first = length - done - size if from_right else done
        found = elements.find(first, first + size, value)
        yield from reversed(found) if from_right else found
        done, size = done + size, min(size * 2, _PAGE_ROWS_MAX)
