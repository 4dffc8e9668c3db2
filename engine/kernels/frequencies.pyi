r"""Sorts the result of `engine count` by frequency, and formats it as a table
(`ext/table/frequencies.pyx`).

The input is the word count's output files, called *parts*. A part has lines `WORD COUNT DOCUMENTS`
in the byte order of the words, and each word is in exactly one part. If words are counted by group,
a line `\tGROUP` begins each group. Groups ascend within a part, and each group is in exactly one
part. Words and groups are UTF-8 without bytes below 0x20.

`sort_part` turns a part into *runs*: the same lines in the order of the final table, which is by
group, then by descending count, then by the bytes of the word. A comparison of two corpora is
sorted by the absolute log-likelihood instead of the count. In a run, lines `= TOTAL 0` follow the
line of each group. `Table` merges the runs of all parts.

For collocations, the parts have both single words and pairs `FIRST SECOND`. `write_words` collects
the single words in a *vocabulary* file. `sort_pairs` looks up both words of each pair there, and
appends their counts to the pair in its runs. Pairs are sorted by log-likelihood, which is taken as
negative if a pair is rarer than chance.

*Totals* are a list of eight sums of counts. With `by_size`, n-grams of each length have their own
sum, indexed by their number of spaces. Otherwise only the first sum is used. The totals include the
rows that `top`, `min_count` and `min_documents` leave out.

All functions release the GIL, and raise OSError for a failed read or write, or a malformed file.
They regularly call `report` with the number of rows that they have read or written since the last
call. An exception in `report` aborts them.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, BinaryIO

from _typeshed import ReadableBuffer

class Texts:
    """A column of strings, stored as in an Arrow array: one buffer of offsets, and one of UTF-8
    data."""

    offsets: ReadableBuffer
    data: ReadableBuffer
    def __len__(self) -> int: ...
    def to_list(self) -> list[str]: ...

class Batch:
    """Consecutive rows of the table of word frequencies, stored column by column."""

    groups: Texts | None
    """The names of the groups that have rows in this batch, or None if words are not counted by
    group."""
    group_indexes: ReadableBuffer
    """For each row, the index of its group in `groups`, as int32. It is used only if words are
    counted by group."""
    words: Texts
    numbers: list[ReadableBuffer]
    """The numeric columns. The first two are int64, and the others float64.

    * For a plain count: count, documents, frequency per million.
    * For a comparison: both counts, both frequencies per million, log-likelihood, log ratio.
    * For collocations: count, documents, log-likelihood, PMI, logDice.
    """
    def __len__(self) -> int: ...
    def row(self, at: int) -> tuple[Any, ...]:
        """Return row number `at` as a tuple: its group (if the table has groups), its word, and its
        numbers. Raises IndexError."""

def add_up(part: str, by_size: bool, report: Callable[[int], object]) -> list[int]:
    """Return the sums of all counts in `part`, an output file of a word count without groups. With
    `by_size`, n-grams of each length are summed separately."""

def sort_part(
    part: str,
    file: BinaryIO,
    folder: str,
    memory: int,
    *,
    block_rows: int,
    report: Callable[[int], object],
    against: str | None = None,
    has_groups: bool = False,
    by_size: bool = False,
    totals: Sequence[int] | None = None,
    other_totals: Sequence[int] | None = None,
    min_count: int = 1,
    min_documents: int = 0,
    top: int | None = None,
) -> tuple[list[tuple[list[bytes], list[int], list[int]]], list[int]]:
    """Sort `part`, one output file of a word count, into the order of the final table, and write
    the result to `file` as sorted runs.

    Returns a list with an index of each run. The second result has the sums of the part's counts,
    provided that the part has no groups. A run consists of blocks of `block_rows` rows, each of
    which can be read alone. Its index has three lists: each block's sort key (its first 256 bytes),
    the number of rows before each block, and each block's offset. The last two lists have one more
    item, for the end of the run.

    To compare two corpora, pass the totals of both, and set `against` to the other corpus's output
    file for the same partition of the words. `min_count` and `min_documents` then apply to the sums
    over both corpora. `top` limits the number of rows in each group. Rows that exceed `memory` are
    sorted in temporary files in `folder`.
    """

def write_words(
    parts: Iterable[str],
    file: BinaryIO,
    memory: int,
    *,
    report: Callable[[int], object],
    min_count: int = 1,
    min_documents: int = 0,
) -> tuple[int, list[int]]:
    """Merge the single words of a word count's output files (`parts`), without the pairs of words,
    into one sorted `file` of the same format.

    Returns the number of rows written, and the sums of the counts for each length of n-gram. The
    parts must have no groups.
    """

def sort_pairs(
    part: str,
    file: BinaryIO,
    folder: str,
    memory: int,
    *,
    block_rows: int,
    report: Callable[[int], object],
    vocabulary: str,
    vocabulary_rows: int,
    totals: Sequence[int],
    min_count: int = 1,
    min_documents: int = 0,
    top: int | None = None,
) -> list[tuple[list[bytes], list[int], list[int]]]:
    """Score the pairs of words in `part` as collocations, and write them to `file` as runs sorted
    by that score. Return the index of each run, in the form that `sort_part` describes.

    The file `vocabulary` must have both words of every pair that passes `min_count` and
    `min_documents`. It may be larger than `memory`. `totals[0]` is the number of words in the
    corpus. `top` limits the number of rows in each run.
    """

class Table:
    """Reader of the final table of word frequencies. It merges the sorted runs of rows that
    `sort_part` or `sort_pairs` has written to files.

    Each of the `segments` is (path, start, end), and must cover whole blocks of one run. Each
    segment needs at least 4 KiB of `memory`, and room for its longest line. Pass `other_totals` for
    a comparison of two corpora, and `collocations` for runs from `sort_pairs`. If words are counted
    by group, `totals` is not needed.
    """

    def __init__(
        self,
        segments: Iterable[tuple[str, int, int]],
        memory: int,
        *,
        has_groups: bool = False,
        by_size: bool = False,
        totals: Sequence[int] | None = None,
        other_totals: Sequence[int] | None = None,
        collocations: bool = False,
    ) -> None: ...
    def skip(self, rows: int) -> None:
        """Skip the next `rows` rows of the table."""
    def read(self, rows_max: int) -> Batch:
        """Return the next `rows_max` rows. The batch has fewer if their text would exceed 4 MiB,
        and is empty at the end of the table."""

class LineWriter:
    """Formats the rows of a frequency table as lines of CSV or JSON. Fractions get eight
    significant digits.

    `frame` has the text to write before each cell, and finally the text that ends a line. A CSV
    cell is quoted if it contains a quote, or one of the up to three bytes in `quoted`. With
    `revise`, `revise(text)` is written in place of each text.
    """

    def __init__(
        self,
        frame: Iterable[bytes],
        *,
        is_json: bool = False,
        quoted: bytes = b"",
        revise: Callable[[str], str] | None = None,
    ) -> None: ...
    def text(self, batch: Batch) -> bytes:
        """Return all rows of a batch, formatted as lines. Releases the GIL."""
