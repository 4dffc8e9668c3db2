"""`Totals`: the total numbers of words and n-grams to which the frequencies in a table refer."""

from __future__ import annotations

from engine.record import Record
from engine.static_typing import Sequence


class Totals(Record):
    """The total numbers of words and n-grams in one corpus, by which counts are divided for the
    column `per_million`."""

    by_size: dict[int, int] | None
    """The total for each size of n-grams; None if each group has totals of its own."""
    lacks_stop_words: bool

    def describe(self) -> str:
        """Return a phrase such as `15 words and 12 2-grams`."""
        if self.by_size is None:
            return "each group, whose total is count / per million * 1,000,000"
        *others, last = (f"{total:,} {_unit(size, total)}" for size, total in self.by_size.items())
        listed = f"{', '.join(others)} and {last}" if others else last
        return f"{listed} without stop words" if self.lacks_stop_words else listed


def totals_by_size(ngram: str, sums: Sequence[int]) -> dict[int, int]:
    """Return a dict from each n-gram size that `--ngram` asked for to its total.

    `sums` has one total for each size from 1 on if `ngram` is a range, and otherwise only one.
    """
    shortest, is_range, longest = ngram.partition("-")
    if not is_range:
        return {int(ngram): sums[0]}
    return {size: sums[size - 1] for size in range(int(shortest), int(longest) + 1)}


def _unit(size: int, total: int) -> str:
    name = "word" if size == 1 else f"{size}-gram"
    return name if total == 1 else f"{name}s"
