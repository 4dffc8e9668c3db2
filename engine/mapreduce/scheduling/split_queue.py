"""Queue of free splits: chooses the next split for each worker, with locality.

A worker that reads neighboring splits in ascending order reads files sequentially, and writes fewer
sorted sections (one for each consecutive range). So a worker gets the split after its last one if
that is free. Otherwise it starts a range of its own in the largest free interval: at its beginning
if no other worker is about to read there, and otherwise in its middle.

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
        joined = slice(at - 1 if joins_left else at, at + 1 if joins_right else at)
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

    def remove_range(self, first: int, end: int) -> list[int]:
        """Remove and return the items in [first, end)."""
        removed: list[int] = []
        kept: list[tuple[int, int]] = []
        for low, high in self.intervals():
            removed += range(max(low, first), min(high, end))
            parts = (
                ((low, min(high, first)), (max(low, end), high)) if first < end else [(low, high)]
            )
            kept += [(a, b) for a, b in parts if a < b]
        self._lows, self._highs = [low for low, _ in kept], [high for _, high in kept]
        self.size -= len(removed)
        return removed

    def intervals(self) -> list[tuple[int, int]]:
        """Return the intervals [low, high) in their order."""
        return list(zip(self._lows, self._highs, strict=True))

    def first_from(self, item: int) -> int | None:
        """Return the least item in the queue that is not below `item`."""
        at = bisect_left(self._highs, item + 1)
        return max(item, self._lows[at]) if at < len(self._lows) else None

    def choose(self, preferred: int, preferred_by_others: Collection[int]) -> int | None:
        """Return the next split for a worker; None if the queue is empty.

        `preferred` is the split after the worker's last one, and is chosen if it is in the queue.
        Otherwise the result is from the longest range of waiting splits. It is that range's first
        split, or its middle if the first is in `preferred_by_others`, the splits that other workers
        will read next.
        """
        if not self.size:
            return None
        if preferred in self:
            return preferred
        low, high = max(self.intervals(), key=lambda interval: interval[1] - interval[0])
        return (low + high) // 2 if low in preferred_by_others else low

    def check(self) -> None:
        """Assert the invariants."""
        bounds = self.intervals()
        assert all(low < high for low, high in bounds), bounds
        assert all(a[1] < b[0] for a, b in pairwise(bounds)), bounds
        assert self.size == sum(high - low for low, high in bounds), (self.size, bounds)
