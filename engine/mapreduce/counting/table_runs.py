"""Finds where any range of a table's rows lies in its sorted files (runs), using only their
indexes."""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from engine.record import Record
from engine.static_typing import Sequence


class Run(Record):
    """Index of one sorted run of rows, which is in the file at the path or URL `place`.

    The run consists of blocks. Block i begins with the key `keys[i]`, at byte `offsets[i]`, and has
    `rows[i]` rows before it. `rows` and `offsets` have one more item, for the end of the run.
    """

    place: str
    keys: list[bytes]
    rows: list[int]
    offsets: list[int]


class RowRange(Record):
    """Says how to read a range of a table's rows: merge the `segments`, skip the first `skipped`
    rows, and take the next `rows`."""

    segments: list[tuple[str, int, int]]
    """The byte ranges to merge, each as (path or URL, start, end). There is one for each sorted run
    that has some of the rows."""
    skipped: int
    rows: int


class Runs:
    """The indexes of the sorted files that together hold a word table's rows. `find` uses them to
    locate a range of rows."""

    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = runs
        self._keys = sorted(key for run in runs for key in run.keys)
        self.rows = sum(run.rows[-1] for run in runs)

    def find(self, start: int, end: int) -> RowRange:
        """Return which bytes of the sorted files must be merged to get the table's rows from number
        `start` up to `end`. These bytes may also hold some rows before and after that range."""
        # All rows before the key `low` come before `start`, and none from `high` on before `end`.
        low = self._keys[bisect_right(self._keys, start, key=self._most_rows_before) - 1]
        above = bisect_left(self._keys, end, key=self._fewest_rows_before)
        high = self._keys[above] if above < len(self._keys) else None
        segments, left_out = [], 0
        for run in self._runs:
            first = _last_block_before(run, low)
            after = len(run.keys) if high is None else bisect_left(run.keys, high)
            left_out += run.rows[first]
            if first < after:
                segments.append((run.place, run.offsets[first], run.offsets[after]))
        return RowRange(segments, start - left_out, end - start)

    def _most_rows_before(self, key: bytes) -> int:
        return sum(run.rows[bisect_left(run.keys, key)] for run in self._runs)

    def _fewest_rows_before(self, key: bytes) -> int:
        return sum(run.rows[_last_block_before(run, key)] for run in self._runs)


def _last_block_before(run: Run, key: bytes) -> int:
    """Return the index of the last block of rows in the sorted file `run` that begins with a key
    below `key`, or 0 if there is no such block."""
    return max(0, bisect_left(run.keys, key) - 1)
