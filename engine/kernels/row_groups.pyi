"""GROUP BY for Arrow batches: groups rows by key columns, and aggregates the numbers in each group
(`ext/shuffle/row_groups.pyx`)."""

from collections.abc import Iterable, Sequence
from typing import Any

class Column:
    """The raw buffers of one Arrow array, as an argument for `RowGroups`. Its methods raise
    ValueError if the buffers are too short for their rows."""

    def __init__(self, kind: str, width: int, buffers: Sequence[Any], offset: int) -> None:
        """Wrap the `buffers` of an array whose first row is at `offset`.

        `kind` is "integer" (with a `width` of 4, 8 or 16 bytes), "float" (8 bytes), or "text" (with
        offsets of 4 or 8 bytes).
        """

class RowGroups:
    """The assignment of a batch's rows to groups. At first all rows are in one group, and `divide`
    refines that by one key column at a time.

    Each result has one item for each group. Groups are in the order of their first rows.
    """

    def __init__(self, rows: int, limit: int) -> None: ...
    def divide(self, keys: Column) -> bool:
        """Split each group by the values in the column `keys`, and return True. If that would give
        more than `limit` groups, discard the grouping and return False."""
    def first_rows(self) -> bytearray:
        """Return the index of the first row of each group, as packed 32-bit integers."""
    def best_rows(self, numbers: Column, largest: bool) -> bytearray:
        """Return, for each group, the index of the first row with the largest number, or with the
        smallest unless `largest`. If a group has only nulls, its first row is used.

        The indexes are packed 32-bit integers.
        """
    def sizes(self) -> list[int]:
        """Return the number of rows in each group."""
    def gather(self, items: Iterable[Any]) -> list[list[Any]]:
        """Distribute `items`, which has one item for each row, and return the list of items of each
        group."""
    def sums(self, numbers: Column) -> list[list[Any]]:
        """Sum the column `numbers` in each group, without rounding.

        Returns one list for each group: the count of its non-null numbers, followed by partial sums
        that add up exactly to the group's total.
        """
