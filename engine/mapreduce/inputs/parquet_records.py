"""Parquet inputs: cuts a file into splits by its row groups, and reads their rows as dicts.

Splits are byte ranges, so the rows are spread evenly over the bytes of the file: offset `n` stands
for row `n * rows // size`. A row group that is too large for the memory is cut into several splits.
It can only be decoded from its beginning, so a worker keeps its position in the group for its next
split, and decodes each group at most once.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.record_types import type_advice

_BATCH_ROWS = 1024
_SAMPLE_ROWS = 64
_BUFFER_BYTES = 64 << 10
"""Buffer for each column; without one, a column of a whole row group is read at once."""
_VALUE_BYTES = 8
"""A value counts as this many bytes of a text, in addition to its data."""

_cursors: dict[tuple[Any, ...], _Cursor] = {}
"""The cursor that this process has left inside a row group, if any, by process and file."""


def cut_parquet(path: str, size: int, step: int, split_bytes: int) -> list[int]:
    """Return the ends of the splits of a file. Raises UsageError or JobFailed.

    A split has about `step` bytes of the file at most, and `split_bytes` of decoded data.
    """
    with _explain_errors(path), _open(path) as file:
        metadata = file.metadata
        rows = metadata.num_rows
        if not rows:
            return [size]
        # The metadata has the size of values in their encoding, which stores equal ones once.
        first = next(file.iter_batches(_SAMPLE_ROWS, use_threads=False))
        row_bytes = first.nbytes / first.num_rows
    cuts, row, filled = [], 0, 0.0
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        count = group.num_rows
        values = sum(group.column(number).num_values for number in range(group.num_columns))
        decoded = max(group.total_byte_size, count * row_bytes) + values * _VALUE_BYTES
        share = max(decoded / split_bytes, count * size / rows / step)
        if filled + share > 1:
            pieces = min(int(share) + 1, count)
            cuts += [row + count * piece // pieces for piece in range(pieces)]
            filled = 0.0
        row += count
        filled += share
    return sorted({-(-cut * size // rows) for cut in cuts if cut} | {size})


def first_row(path: str, start: int) -> int:
    """Return the number of the first row of a split, counted from 0."""
    with _explain_errors(path), _open(path) as file:
        return int(start * file.metadata.num_rows // os.path.getsize(path))


def read_rows(
    path: str,
    start: int,
    end: int,
    on_progress: Callable[[int], None] | None,
    on_unreadable: Callable[[int, str], None],
) -> list[Any]:
    """Return the rows of a split as dicts. Raises JobFailed if the file is damaged."""
    status = os.stat(path)
    key = (os.getpid(), path, status.st_size, status.st_mtime_ns, status.st_ino)
    records: list[Any] = []
    with _explain_errors(path):
        cursor = _cursors.pop(key, None) or _Cursor(path)
        _cursors.clear()
        first, last = (offset * cursor.rows // status.st_size for offset in (start, end))
        for batch in cursor.read(first, last):
            if on_progress is not None:
                on_progress(start)
            _append_rows(records, batch, on_unreadable)
    if cursor.is_inside_group:
        _cursors[key] = cursor
    return records


class _Cursor:
    """Position in an open Parquet file."""

    def __init__(self, path: str) -> None:
        self._file = _open(path)
        self.rows: int = self._file.metadata.num_rows
        self._row = self._group_end = 0
        self._batches: Iterator[Any] = iter(())
        self._rest: Any = None
        """Rows from `_row` on that have been decoded."""

    @property
    def is_inside_group(self) -> bool:
        """Return whether rows of the current group are left."""
        return self._row < self._group_end

    def read(self, first: int, last: int) -> Iterator[Any]:
        """Yield the rows [first, last) in batches, and an empty batch for each skipped one."""
        while first < last:
            if not self._row <= first < self._group_end:
                self._open_group(first, min(_BATCH_ROWS, last - first))
            batch = self._rest or next(self._batches, None)
            if batch is None:
                raise ValueError("a row group has fewer rows than its metadata says")
            used = min(batch.num_rows, last - self._row)
            skipped = min(first - self._row, used)
            self._rest = batch.slice(used)
            self._row += used
            first = max(first, self._row)
            yield batch.slice(skipped, used - skipped)

    def _open_group(self, row: int, batch_rows: int) -> None:
        number, self._group_end = -1, 0
        while self._group_end <= row:
            number += 1
            self._row = self._group_end
            self._group_end += self._file.metadata.row_group(number).num_rows
        self._batches = self._file.iter_batches(batch_rows, [number], use_threads=False)
        self._rest = None


def _append_rows(records: list[Any], batch: Any, on_unreadable: Callable[[int, str], None]) -> None:
    import pyarrow

    schema = pyarrow.schema(map(_in_microseconds, batch.schema))
    if schema != batch.schema:
        batch = pyarrow.Table.from_batches([batch]).cast(schema, safe=False)
    try:
        records += batch.to_pylist()
    except (ValueError, OverflowError):  # such as a date after the year 9999
        for number in range(batch.num_rows):
            try:
                records += batch.slice(number, 1).to_pylist()
            except (ValueError, OverflowError) as error:
                on_unreadable(len(records), f"Python cannot represent one of its values ({error})")
                records.append("")


def _in_microseconds(field: Any) -> Any:
    """Return a field with microseconds for nanoseconds, which only the types of pandas have."""
    import pyarrow

    kind, types = field.type, pyarrow.types
    if types.is_struct(kind):
        kind = pyarrow.struct(map(_in_microseconds, kind))
    elif types.is_list(kind):
        kind = pyarrow.list_(_in_microseconds(kind.value_field))
    elif getattr(kind, "unit", "") == "ns":
        if types.is_timestamp(kind):
            kind = pyarrow.timestamp("us", kind.tz)
        else:
            kind = pyarrow.duration("us") if types.is_duration(kind) else pyarrow.time64("us")
    return field.with_type(kind)


def _open(path: str) -> Any:
    try:
        import pyarrow.parquet
    except ImportError as error:
        raise UsageError(
            f"{path} cannot be read as Parquet without engine[parquet]; install it."
        ) from error
    with open(path, "rb") as file:
        if file.read(4) != b"PAR1":
            raise UsageError(
                f"{path} is not a Parquet file{type_advice(path, 'parquet')}; leave it out, or "
                'read files of several types with records = "auto".'
            )
    return pyarrow.parquet.ParquetFile(
        pyarrow.OSFile(os.fsencode(path)),
        buffer_size=_BUFFER_BYTES,
        pre_buffer=False,
        page_checksum_verification=True,
    )


@contextmanager
def _explain_errors(path: str) -> Iterator[None]:
    """Convert the errors of pyarrow for damaged data to a `JobFailed` that names the file."""
    try:
        yield
    except (ValueError, OSError, NotImplementedError, IndexError, StopIteration) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise
        reason = " ".join(str(error).split()).rstrip(".")
        raise JobFailed(
            f"{path}: the Parquet file is damaged or incomplete ({reason:.200}); copy it again."
        ) from error
