"""`SortedTable`: plans the tasks that sort the output files (*parts*) of a word count and write
them as one table.

Each part is sorted by a task of its own. The indexes of the sorted files then locate any range of
the table's rows, so further tasks can merge, format and compress one range each. They write
*pieces* of exactly `PIECE_ROWS` rows, except for the last. So the table's bytes do not depend on
the number of parts or tasks.

A comparison of two corpora is ordered by a score that needs the totals of both. Collocations need
the counts of all single words. Tasks before the sort compute these.
"""

from __future__ import annotations

from engine.kernels.frequencies import Batch
from engine.mapreduce.counting.table_formats import TableFormat
from engine.mapreduce.counting.table_runs import RowRange, Run, Runs
from engine.mapreduce.counting.table_storage import TaskFiles
from engine.mapreduce.counting.table_tasks import Phase, Task, open_range, read_batches
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, Iterable, Iterator, Sequence

if TYPE_CHECKING:
    from collections.abc import Generator

    from engine.mapreduce.counting.table_tasks import Runner

PIECE_ROWS = 1 << 17
"""Number of rows that are compressed together as one stream, or that form one row group of
Parquet."""
BLOCK_ROWS_MIN = 1024
_BLOCKS_MAX = 1 << 17
"""Limit for the total number of blocks of rows in the files into which a word table is sorted,
since this process holds an index entry for each block in memory."""


class TableSource(Record):
    """Describes a table to build: the output files (`parts`) of the word count, and which rows to
    keep. `frequencies.sort_part` explains the settings."""

    parts: tuple[str, ...]
    other_parts: tuple[str, ...]
    """Output files for the corpus to compare with, if there is one. A word is in the file with the
    same number in both corpora."""
    rows: int
    """Number of rows in `parts` and `other_parts` together."""
    has_groups: bool
    by_size: bool
    min_count: int
    top: int | None
    min_documents: int = 1
    collocations: bool = False
    """True if the table ranks pairs of words by their collocation scores. The files in `parts` then
    hold both single words and pairs."""
    stop_words: int = 0
    """Number of stop words that were left out of the count. Collocation scores add it to the total
    of all words."""


class SortedTable:
    """The sorted rows of a word count, kept as sorted files in `folder`.

    The constructor does the sorting, with tasks that `run` executes. Each task that writes the
    table later gets at least `task_rows` rows. All methods may raise OSError.
    """

    def __init__(self, source: TableSource, folder: str, run: Runner, task_rows: int = 0) -> None:
        self._source, self._folder, self._run = source, folder, run
        self._measures: dict[str, Any] = {
            "has_groups": source.has_groups,
            "by_size": source.by_size,
        }
        self._limits: dict[str, Any] = {
            "min_count": source.min_count,
            "min_documents": source.min_documents,
        }
        if source.other_parts:
            self._add_up_both()
        block_rows = max(BLOCK_ROWS_MIN, source.rows // _BLOCKS_MAX)
        of_parts = (self._sort_pairs if source.collocations else self._sort)(block_rows)
        runs = [Run(self._runs_place(n), *run) for n, found in enumerate(of_parts) for run in found]
        self._runs = Runs(runs)
        self.rows = self._runs.rows
        if source.top is not None and not source.has_groups:
            self.rows = min(self.rows, source.top)
        # A task skips up to a block of each run before its first row, which must cost little.
        task_rows = max(task_rows, 2 * block_rows * max(len(runs), 2 * len(source.parts)))
        self._task_rows = -(-task_rows // PIECE_ROWS) * PIECE_ROWS

    @property
    def totals(self) -> list[Sequence[int]]:
        """Return the total counts of the corpus, followed by those of the corpus to compare with,
        if any. They are meaningless for a table with groups (`--by`)."""
        return [
            self._measures[name] for name in ("totals", "other_totals") if name in self._measures
        ]

    def _add_up_both(self) -> None:
        """Compute the total word counts of the two compared corpora. They are needed before
        sorting, since the rows are ordered by a score that depends on them."""
        source = self._source
        tasks = [
            self._task("add_up", part=part, by_size=source.by_size)
            for part in source.parts + source.other_parts
        ]
        totals = list(self._run(Phase("totals", tasks, source.rows)))
        self._measures["totals"] = _sums(totals[: len(source.parts)])
        self._measures["other_totals"] = _sums(totals[len(source.parts) :])

    def _sort(self, block_rows: int) -> list[Sequence[Any]]:
        """Sort each output file of the count in a task, and return for each the indexes of its
        sorted runs."""
        source = self._source
        settings = self._measures | self._limits | {"top": source.top, "block_rows": block_rows}
        tasks = [
            self._task(
                "sort",
                part=part,
                against=source.other_parts[number] if source.other_parts else None,
                settings=settings,
                place=self._runs_place(number),
            )
            for number, part in enumerate(source.parts)
        ]
        results = self._run_sort(tasks)
        self._measures.setdefault("totals", _sums(totals for _, totals in results))
        return [runs for runs, _ in results]

    def _sort_pairs(self, block_rows: int) -> list[Sequence[Any]]:
        """Score and sort the word pairs of each output file in a task, and return for each the
        indexes of its sorted runs."""
        source, vocabulary = self._source, f"{self._folder}/vocabulary"
        settings = self._limits | {"top": source.top, "block_rows": block_rows}
        settings["vocabulary_rows"] = self._write_vocabulary(vocabulary)
        settings["totals"] = self._measures["totals"]
        tasks = [
            self._task(
                "sort_pairs",
                part=part,
                vocabulary=vocabulary,
                settings=settings,
                place=self._runs_place(number),
            )
            for number, part in enumerate(source.parts)
        ]
        return self._run_sort(tasks)

    def _write_vocabulary(self, place: str) -> int:
        """Write each single word with its count to the path or URL `place`, for scoring pairs of
        words, and return the number of words written. Also compute the corpus's total counts.

        A word that does not reach `min_count` or `min_documents` is left out, since no pair with
        that word can reach them either.
        """
        source = self._source
        tasks = [
            self._task("write_words", parts=[part], limits=self._limits, place=f"{place}-{number}")
            for number, part in enumerate(source.parts)
        ]
        results = list(self._run(Phase("totals", tasks, source.rows)))
        totals = _sums(totals for _, totals in results)
        totals[0] += source.stop_words
        self._measures |= {"collocations": True, "totals": totals}
        places, rows = [task["place"] for task in tasks], sum(rows for rows, _ in results)
        merge = self._task("write_words", parts=places, limits=self._limits, place=place)
        list(self._run(Phase("totals", [merge], rows)))
        return rows

    def _runs_place(self, number: int) -> str:
        return f"{self._folder}/runs-{number}"

    def _run_sort(self, tasks: list[Task]) -> list[Any]:
        source = self._source
        is_whole = source.top is None and source.min_count == source.min_documents == 1
        return list(self._run(Phase("sort", tasks, source.rows * (2 if is_whole else 1))))

    def _task(self, step: str, **arguments: object) -> Task:
        return {"step": step, "folder": self._folder, **arguments}

    def _ranges(self) -> Iterator[RowRange]:
        for start in range(0, self.rows, self._task_rows):
            yield self._runs.find(start, min(start + self._task_rows, self.rows))

    def batches(self, batch_rows: int, memory: int) -> Iterator[Batch]:
        """Yield all rows of the table in order, in batches. The sorted files are merged in the
        calling thread."""
        for segments, skipped, rows in self._ranges():
            with TaskFiles(self._folder) as files:
                table = open_range(files, segments, skipped, memory, self._measures)
                yield from read_batches(table, rows, batch_rows)

    def write(self, table_format: TableFormat) -> Generator[tuple[str, dict[str, Any]]]:
        """Run the tasks that format ranges of the table's rows. Yield the path or URL of each
        task's file and its result, in the order of the table."""
        tasks = [
            self._task(
                "write",
                row_range=tuple(row_range),
                measures=self._measures,
                table_format=tuple(table_format),
                piece_rows=PIECE_ROWS,
                is_first=not number,
                place=f"{self._folder}/pieces-{number}",
            )
            for number, row_range in enumerate(list(self._ranges()) or [RowRange([], 0, 0)])
        ]
        results = self._run(Phase("write", tasks, self.rows))
        try:
            for task, result in zip(tasks, results, strict=True):
                yield task["place"], result
        finally:
            results.close()


def _sums(totals: Iterable[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip(*totals, strict=True)]
