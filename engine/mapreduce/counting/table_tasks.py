"""The tasks that turn the output files of a word count into one sorted table. Any thread or
computer can run them.

A task is a dict with the name of a function in `_STEPS` and that function's arguments. Tasks and
results are plain values, and a task that runs twice writes the same file.
"""

from __future__ import annotations

from engine.kernels import frequencies
from engine.mapreduce.counting.table_formats import PieceWriter, TableFormat
from engine.mapreduce.counting.table_storage import TaskFiles
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, Callable, Iterator, Sequence

if TYPE_CHECKING:
    from collections.abc import Generator

Task = dict[str, Any]
Report = Callable[[int], object]
"""Progress callback of a task. It gets the number of rows that the task has read or written since
the last call."""

FIRST_ROWS = 10
BATCH_ROWS = 1 << 12
"""Rows that are formatted at a time: few enough to stay in the processor's cache."""


class Phase(Record):
    """A set of tasks that can run at the same time. `rows` estimates how many rows they will
    process, for the progress line."""

    name: str
    tasks: Sequence[Task]
    rows: int


if TYPE_CHECKING:
    Runner = Callable[[Phase], Generator[Any]]
    """A function that runs the tasks of a `Phase` and yields their results in order. Once its
    generator is closed, no task is running."""


def run_task(task: Task, memory: int, report: Report) -> Any:
    """Run one of the tasks that build a word table, and return its result. Raises OSError, and any
    exception of the progress callback `report`."""
    arguments = dict(task)
    step = _STEPS[arguments.pop("step")]
    with TaskFiles(arguments.pop("folder")) as files:
        return step(files, memory, report, **arguments)


def _add_up(files: TaskFiles, memory: int, report: Report, *, part: str, by_size: bool) -> Any:
    return frequencies.add_up(files.fetch(part), by_size, report)


def _sort(
    files: TaskFiles,
    memory: int,
    report: Report,
    *,
    part: str,
    against: str | None,
    settings: dict[str, Any],
    place: str,
) -> Any:
    with open(files.draft_path, "wb") as file:
        result = frequencies.sort_part(
            files.fetch(part),
            file,
            files.path,
            memory,
            report=report,
            against=None if against is None else files.fetch(against),
            **settings,
        )
    files.store(place)
    return result


def _write_words(
    files: TaskFiles,
    memory: int,
    report: Report,
    *,
    parts: Sequence[str],
    limits: dict[str, int],
    place: str,
) -> Any:
    with open(files.draft_path, "wb") as file:
        paths = list(map(files.fetch, parts))
        result = frequencies.write_words(paths, file, memory, report=report, **limits)
    files.store(place)
    return result


def _sort_pairs(
    files: TaskFiles,
    memory: int,
    report: Report,
    *,
    part: str,
    vocabulary: str,
    settings: dict[str, Any],
    place: str,
) -> Any:
    with open(files.draft_path, "wb") as file:
        runs = frequencies.sort_pairs(
            files.fetch(part),
            file,
            files.path,
            memory,
            report=report,
            vocabulary=files.fetch(vocabulary),
            **settings,
        )
    files.store(place)
    return runs


def _write(
    files: TaskFiles,
    memory: int,
    report: Report,
    *,
    row_range: Sequence[Any],
    measures: dict[str, Any],
    table_format: Sequence[Any],
    piece_rows: int,
    is_first: bool,
    place: str,
) -> dict[str, Any]:
    """Format a range of a word table's rows, and write it to the path or URL `place`, in separately
    compressed pieces of `piece_rows` rows.

    Returns a dict. "sizes" has the bytes of each piece. "first_rows" has the first few rows if
    `is_first` is true.
    """
    segments, skipped, rows = row_range
    table = open_range(files, segments, skipped, memory, measures) if rows else None
    writer = PieceWriter(TableFormat(*table_format))
    batch_rows = piece_rows if writer.format.name == "parquet" else BATCH_ROWS
    first_rows: list[tuple[Any, ...]] = []

    def batches(count: int) -> Iterator[frequencies.Batch]:
        if not table:
            return
        for batch in read_batches(table, count, batch_rows):
            if is_first:
                wanted = min(len(batch), FIRST_ROWS - len(first_rows))
                first_rows.extend(map(batch.row, range(wanted)))
            yield batch
            report(len(batch))

    sizes = []
    with open(files.draft_path, "wb") as file:
        for done in range(0, max(rows, 1), piece_rows):  # an empty table has a header too
            start = file.tell()
            writer.write(file, batches(min(piece_rows, rows - done)), is_first and not done)
            sizes.append(file.tell() - start)
    files.store(place)
    return {"sizes": sizes, "first_rows": first_rows}


def open_range(
    files: TaskFiles, segments: Sequence[Any], skipped: int, memory: int, measures: dict[str, Any]
) -> frequencies.Table:
    """Open a reader that merges `segments`, byte ranges of a word table's sorted files, and advance
    it past the first `skipped` rows."""
    local = [files.fetch_segment(*segment) for segment in segments]
    table = frequencies.Table(local, memory // 4, **measures)
    table.skip(skipped)
    return table


def read_batches(
    table: frequencies.Table, rows: int, batch_rows: int
) -> Iterator[frequencies.Batch]:
    """Yield exactly the next `rows` rows of a table."""
    while rows:
        batch = table.read(min(rows, batch_rows))
        if not batch:
            raise OSError(f"the sorted files lack {rows:,} rows")
        rows -= len(batch)
        yield batch


_STEPS: dict[str, Callable[..., Any]] = {
    "add_up": _add_up,
    "write_words": _write_words,
    "sort": _sort,
    "sort_pairs": _sort_pairs,
    "write": _write,
}
