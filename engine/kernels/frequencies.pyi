"""The sorted table of a word count, and its text (`ext/table/frequencies.pyx`).

A *part* has lines `WORD COUNT DOCUMENTS`, ascending by the bytes of WORD, and each word is in one
part. With groups, a line `\\tGROUP` begins a group, groups ascend within a part, and each group
is in one part. Words and groups are UTF-8 without bytes below 0x20.

`sort_part` turns a part into *runs*, which have the same lines in the order of the table: by group,
then by count descending, then by the bytes of their words. A comparison is sorted by the absolute
log-likelihood instead. In a run, lines `= TOTAL 0` follow the line of each group. `Table` merges
the runs of all parts.

For collocations, the parts have words and pairs `FIRST SECOND`. `write_words` collects the words in
a *vocabulary*, and `sort_pairs` joins the pairs of a part with it. In its runs, the counts of both
words follow those words. Pairs are sorted by log-likelihood, taken as negative if they are rarer
than chance.

*Totals* are eight sums of counts. With `by_size` there is one for each number of spaces in a word;
otherwise only the first is used. They include the rows that `top`, `min_count` and
`min_documents` leave out.

All functions release the GIL, and raise OSError, also for a malformed file. Now and then they call
`report` with the number of rows that they have read or written since; its exception ends them.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, BinaryIO

from _typeshed import ReadableBuffer

class Texts:
    """A column of strings, in the two buffers of an Arrow array."""

    offsets: ReadableBuffer
    data: ReadableBuffer
    def __len__(self) -> int: ...
    def to_list(self) -> list[str]: ...

class Batch:
    """Consecutive rows of a table, by column."""

    groups: Texts | None
    """The groups that have rows in this batch."""
    group_indexes: ReadableBuffer
    """With groups, the index into `groups` of each row, as int32."""
    words: Texts
    numbers: list[ReadableBuffer]
    """Two columns of int64, then those of float64: count, documents, per million; or for a
    comparison both counts, both per million, log-likelihood and log ratio; or for collocations
    count, documents, log-likelihood, PMI and logDice."""
    def __len__(self) -> int: ...
    def row(self, at: int) -> tuple[Any, ...]:
        """Return the group, if there are groups, the word and the numbers. Raises IndexError."""

def add_up(part: str, by_size: bool, report: Callable[[int], object]) -> list[int]:
    """Return the totals of a part without groups."""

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
    """Write the runs of a part to a file; return them, and the totals of a part without groups.

    A run consists of blocks of `block_rows` rows, each of which can be read alone. It is returned
    as the keys of its blocks, the rows before them, and their offsets; the last two lists also have
    its end. A key is the first 256 bytes of a text that has the order of the table.

    A comparison needs the part of the other corpus that has the same words (`against`), and the
    totals of both corpora; `min_count` and `min_documents` apply to the sums over both. `top`
    limits the rows of each group. Rows beyond `memory` are sorted in files in `folder`.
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
    """Merge the single words of parts into a file, which is a part again.

    Returns the number of its rows, and the totals by size of the parts, which have no groups.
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
    """Write the runs of the collocations of a part to a file, and return them as `sort_part` does.

    The file `vocabulary` has both words of each pair within the limits, and may exceed `memory`.
    The first of the `totals` is the number of words in the corpus. `top` limits each run.
    """

class Table:
    """The merged rows of segments (path, start, end), each of which has whole blocks of a run.

    `other_totals` make it a comparison, and `collocations` reads the runs of `sort_pairs`. Groups
    need no `totals`. Each segment needs at least 4 KiB of memory, and its longest line.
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
        """Leave out the next rows."""
    def read(self, rows_max: int) -> Batch:
        """Return the next rows: fewer if their text exceeds 4 MiB, and none at the end."""

class LineWriter:
    """Writer of rows as lines of CSV or JSON; fractions have eight significant digits.

    `frame` has the text before each cell, and the end of a line. A cell of CSV is quoted if it has
    a quote or one of up to three bytes of `quoted`. A text that begins with a byte of `revised` is
    replaced by the result of `revise` first.
    """

    def __init__(
        self,
        frame: Iterable[bytes],
        *,
        is_json: bool = False,
        quoted: bytes = b"",
        revised: bytes = b"",
        revise: Callable[[str], str] | None = None,
    ) -> None: ...
    def text(self, batch: Batch) -> bytes:
        """Return the lines of a batch. GIL released."""
