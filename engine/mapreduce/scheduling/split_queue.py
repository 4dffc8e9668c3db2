"""Queue of free splits: chooses the next split for each worker, with locality.

A worker that reads neighboring splits in ascending order writes few sections (one per range) and
reads files sequentially. So a worker gets the split after its last one while that is free.
Otherwise it starts a range of its own: at the beginning of the largest free interval if no other
worker is about to read there, else in its middle.

Free splits are stored as disjoint intervals. Their number is about that of workers plus losses,
whatever the size of the input.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from itertools import pairwise


class SplitQueue:
    """A set of integers 0 … count - 1 as sorted intervals [low, high).

    Invariants (`check`): intervals are not empty, ascend, and neither touch nor overlap; `size` is
    the sum of their lengths.
    """

    def __init__(self, count: int) -> None:
        self._lows: list[int] = [0] if count else []
        self._highs: list[int] = [count] if count else []
        self.size = count

    def __contains__(self, item: int) -> bool:
        at = bisect_left(self._lows, item + 1) - 1
        return at >= 0 and item < self._highs[at]

    def add(self, item: int) -> None:
        """Add `item`, which must not be in the queue."""
        assert item not in self, f"{item} is free already"
        lows, highs = self._lows, self._highs
        at = bisect_left(lows, item)
        joins_left = at > 0 and highs[at - 1] == item
        joins_right = at < len(lows) and lows[at] == item + 1
        low = lows[at - 1] if joins_left else item
        high = highs[at] if joins_right else item + 1
        joined = slice(at - joins_left, at + joins_right)
        lows[joined], highs[joined] = [low], [high]
        self.size += 1

    def remove(self, item: int) -> None:
        """Remove `item`, which must be in the queue."""
        at = bisect_left(self._lows, item + 1) - 1
        assert item in self, f"{item} is not free"
        low, high = self._lows[at], self._highs[at]
        remaining = [(a, b) for a, b in ((low, item), (item + 1, high)) if a < b]
        self._lows[at : at + 1] = [a for a, _ in remaining]
        self._highs[at : at + 1] = [b for _, b in remaining]
        self.size -= 1

    def next_split(self, preferred: int, preferred_by_others: Collection[int]) -> int | None:
        """Remove and return the next split for a worker; None if no split is free.

        `preferred` is the split after the worker's last one. `preferred_by_others` has those of the
        other workers: an interval that begins with one of them is being read from its beginning.
        """
        if not self.size:
            return None
        item = preferred
        if preferred not in self:
            widths = [high - low for low, high in zip(self._lows, self._highs, strict=True)]
            at = widths.index(max(widths))
            item = self._lows[at]
            if item in preferred_by_others:
                item += widths[at] // 2
        self.remove(item)
        return item

    def check(self) -> None:
        """Assert the invariants."""
        bounds = list(zip(self._lows, self._highs, strict=True))
        assert all(low < high for low, high in bounds), bounds
        assert all(a[1] < b[0] for a, b in pairwise(bounds)), bounds
        assert self.size == sum(high - low for low, high in bounds), (self.size, bounds)
