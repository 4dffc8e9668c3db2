"""Groups the rows of Arrow columns, and folds the numbers of each group
(`ext/shuffle/row_groups.pyx`)."""

from collections.abc import Iterable, Sequence
from typing import Any

class Column:
    """The buffers of an Arrow array. A method that gets too short ones raises ValueError."""

    def __init__(self, kind: str, width: int, buffers: Sequence[Any], offset: int) -> None:
        """`kind` is "integer" (4, 8 or 16 bytes), "float" (8) or "text" (offsets of 4 or 8)."""

class RowGroups:
    """Rows in groups, at first in one. Results have an item for each group, by their first rows."""

    def __init__(self, rows: int, limit: int) -> None: ...
    def divide(self, keys: Column) -> bool:
        """Divide the groups by a column. Beyond `limit` groups, drop all and return False."""
    def first_rows(self) -> bytearray:
        """Return the first rows, as numbers of 32 bits."""
    def best_rows(self, numbers: Column, largest: bool) -> bytearray:
        """Return the first rows with the largest or smallest number, or else with a null."""
    def sizes(self) -> list[int]:
        """Return the numbers of rows."""
    def gather(self, items: Iterable[Any]) -> list[list[Any]]:
        """Return the items of each group, given one for each row."""
    def sums(self, numbers: Column) -> list[list[Any]]:
        """Return the count of the numbers, followed by parts whose exact sum is theirs."""
