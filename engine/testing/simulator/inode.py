"""File of a simulated disk: its cached content, its durable content, and the effects of a power
loss.

`engine.testing.simulator.disk` uses it.
"""

from __future__ import annotations

from itertools import pairwise
from random import Random

SECTOR = 512
"""Sector size in bytes: a power loss leaves a sector either old or new, never mixed."""


class Inode:
    """Content of a file. `pending` holds (number, offset, bytes) of writes that no finished sync
    covers."""

    __slots__ = ("data", "dropped", "durable", "pending", "sync_requested")

    def __init__(self, data: bytes | bytearray = b"") -> None:
        self.data = bytearray(data)
        self.durable = bytearray(data)
        self.pending: list[tuple[int, int, bytes]] = []
        self.dropped: list[tuple[int, int]] = []
        """(offset, end) of ranges that a failed sync marked clean."""
        self.sync_requested = 0
        """Number of the last write that a started sync covers."""

    def mark_synced(self, number: int) -> None:
        """Make all writes up to this number durable."""
        done = 0
        for written, offset, data in self.pending:
            if written > number:
                break
            _write_at(self.durable, offset, data)
            done += 1
        del self.pending[:done]

    def drop_dirty_pages(self) -> None:
        """Apply a failed sync: the writes that no earlier sync covers stay readable, but will never
        become durable."""
        dropped = [write for write in self.pending if write[0] > self.sync_requested]
        self.pending = [write for write in self.pending if write[0] <= self.sync_requested]
        self.dropped += [(offset, offset + len(data)) for _, offset, data in dropped]

    def after_power_loss(self, rng: Random) -> Inode:
        """Return the file that a power loss leaves, with a random part of the pending writes."""
        content = bytearray(self.durable)
        for (_, offset, data), probability in zip(
            self.pending, survival_odds(rng, len(self.pending)), strict=True
        ):
            if 0 < probability < 1 and rng.random() < 0.25:
                _tear(rng, offset, data, content)
            elif rng.random() < probability:
                _write_at(content, offset, data)
        return Inode(content)

    def flip_bit(self, bit: int) -> None:
        """Flip a bit in the cache and on the disk; bits are numbered from the start of the file."""
        byte, mask = bit // 8, 1 << bit % 8
        self.data[byte] ^= mask
        if byte < len(self.durable):
            self.durable[byte] ^= mask
        for position, (number, offset, data) in enumerate(self.pending):
            if offset <= byte < offset + len(data):
                flipped = bytearray(data)
                flipped[byte - offset] ^= mask
                self.pending[position] = number, offset, bytes(flipped)

    def durable_ranges(self, start: int, end: int | None) -> list[tuple[int, int]]:
        """Return (first, end) of the bytes in this range that a power loss would leave as they are
        in the cache."""
        size = min(len(self.durable), len(self.data))
        end = size if end is None else min(end, size)
        written = [(offset, offset + len(data)) for _, offset, data in self.pending]
        ranges = []
        for first, stop in sorted(written + self.dropped):
            if start < min(first, end):
                ranges.append((start, min(first, end)))
            start = max(start, stop)
        return [*ranges, (start, end)] if start < end else ranges


def survival_odds(rng: Random, count: int) -> list[float]:
    """Return, for each of `count` unsynced changes, the probability that it survives a power loss.

    The probabilities follow a random pattern: all 0.5, all 1, all 0, or 1 for the first few changes
    only. With 0.5 alone, the other three outcomes would hardly ever occur.
    """
    pattern = rng.randrange(5)
    if pattern < 2:
        return [0.5] * count
    if pattern == 2:
        first = rng.randint(0, count)
        # The change at the boundary may be torn.
        return ([1.0] * first + [0.5] + [0.0] * count)[:count]
    return [1.0 if pattern == 3 else 0.0] * count


def _tear(rng: Random, offset: int, data: bytes, content: bytearray) -> None:
    """Apply a write to `content` only in part: random sectors of it, or its first sectors, or its
    first sectors followed by zeros."""
    sectors = split_by_sector(offset, len(data))
    kind, first = rng.randrange(3), rng.randrange(len(sectors))
    for position, (start, end) in enumerate(sectors):
        survives = rng.random() < 0.5 if kind == 0 else position < first
        if survives:
            _write_at(content, start, data[start - offset : end - offset])
        elif kind == 2:
            _write_at(content, start, bytes(end - start))


def _write_at(content: bytearray, offset: int, data: bytes) -> None:
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def split_by_sector(offset: int, size: int) -> list[tuple[int, int]]:
    """Split a range of a file at sector boundaries; return (start, end) of each part."""
    end = offset + size
    first = offset // SECTOR * SECTOR + SECTOR
    return list(pairwise([offset, *range(first, end, SECTOR), end]))
