"""Parquet: cuts a file into splits by its row groups, and reads their rows as dicts.

The rest of the engine describes a split as a range of bytes. For Parquet, these offsets are
proportional to row numbers: offset `n` means row `n * rows // size`.

A row group that is too large for memory is cut into several splits. It can only be decoded from its
beginning, so a reader keeps its position in the group for its next split, and decodes each group at
most once. If a file consists mostly of one large group, one worker decodes it and passes the rows
to the others.

The data of a block is an Arrow batch in the IPC format. If the job has `map_batch` and the block
stays in its worker, the data is the batch object itself.
"""

from __future__ import annotations

import os
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate
from typing import Any, BinaryIO

from engine.errors import UsageError
from engine.extras import install_advice
from engine.kernels.parquet_pages import PageReader
from engine.mapreduce.inputs.blocks import Block, Document, OnUnreadable, Reading
from engine.mapreduce.inputs.file_types import DamagedFile, UnreadableFile
from engine.mapreduce.inputs.records.field_reader import TEXT_TYPE, Extracted, FieldReader
from engine.mapreduce.inputs.records.field_types import check_columns
from engine.mapreduce.inputs.records.parquet_fields import (
    column_text,
    column_types,
    columns_for,
    has_column,
)
from engine.mapreduce.inputs.records.record_formats import PARQUET_MAGIC, format_advice
from engine.mapreduce.inputs.splits import SPLIT_BYTES_MIN
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.parquet_values import LostNanoseconds, ipc_bytes, rows_of

_BATCH_ROWS, _FIELD_BATCH_ROWS, _ARROW_BATCH_ROWS = 1024, 8192, 65536
_BATCH_BYTES = 1 << 20
_WHOLE_GROUP_BYTES = 128 << 20
_STREAM_BYTES_MIN, _STREAM_SHARE = 16 << 20, 0.75
"""One worker decodes a whole file for all others if a single row group has more than
`_STREAM_BYTES_MIN` uncompressed bytes, and more than `_STREAM_SHARE` of the file's data."""
_FOOTER_BYTES_MAX = 256 << 10
"""The planner looks for one dominant row group only in footers up to this size. A larger footer
means many row groups, and would take long to parse."""
_ROW_GROUPS, _TOTAL_BYTE_SIZE = 4, 2
"""The Thrift field numbers of `FileMetaData.row_groups` and `RowGroup.total_byte_size` in a Parquet
footer."""
_ARROW_STEPS, _ARROW_BYTES = 8, 48 << 20
"""For a job with `map_batch`, a Parquet row group is read by a single map task, unless it is larger
than `_ARROW_STEPS` times the usual input of a task, or decodes to more than `_ARROW_BYTES`."""
_SAMPLE_ROWS = 64
_BUFFER_BYTES = 64 << 10
"""Size of pyarrow's read buffer for each column. Without a buffer, it would read a column of a
whole row group into memory at once."""
_VALUE_BYTES = 8
"""Bytes that are added for each value when the decoded size of a row group is estimated."""
_ENCRYPTED_MAGIC = b"PARE"
"""First and last bytes of a file whose footer is encrypted."""
_DECRYPT = "decrypt it with the program that has its keys"


class ParquetReader(FieldReader):
    """Reader of `records = "parquet"`. It reads only the columns that `--field` or
    `parquet_columns` names, or all columns if neither is set."""

    counts_lines = False
    needs_file = True
    record_kind = "Parquet row"

    def __init__(self, reading: Reading) -> None:
        super().__init__(reading)
        self.columns: dict[str, None] = {}
        """The names of all columns, including nested ones, of the files opened so far. They are
        collected only if the job sets `parquet_columns`, to check that setting."""
        self._selected = list(reading.parquet_columns) or None
        self._cursor: _Cursor | None = None
        """The open file of the last task, and the row at which that task has ended. The next task
        can continue from there, even in the middle of a row group."""

    def prefers_stream(self, file: BinaryIO, size: int) -> bool:
        """Return whether one worker should decode the whole Parquet file for all tasks. That is so
        if a single row group has most of the file's data, and more than `_STREAM_BYTES_MIN`
        uncompressed bytes."""
        sizes = _group_sizes(file, size)
        return max(sizes, default=0) > max(_STREAM_BYTES_MIN, _STREAM_SHARE * sum(sizes))

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Cut a file into byte ranges for separate map tasks, and return their end offsets. Each
        range covers about `step` bytes of the file.

        Unless the job has `--field`, the ranges follow the row groups, and a range is shorter if
        its data would decode to more than about `Reading.split_bytes`. For a job with `map_batch`,
        a range may also be longer, to keep a row group whole.
        """
        if self.reading.field:  # then the planner need not import pyarrow: see `group_boundary`
            if self.reading.selection.skips_unreadable:  # a task with a range cannot skip its file
                with _explain_errors(path):
                    self._new_cursor(Document(path, "", "", "parquet"), file)
            return super().split_ends(path, file, size, step)
        with _explain_errors(path):
            table = _open(path, file)
            if not any(group.num_rows for group in _row_groups(table)):
                return [size]
            # The metadata has the size of values in their encoding, which stores equal ones once.
            first = next(table.iter_batches(_SAMPLE_ROWS, None, self._selected, use_threads=False))
            sizes = _decoded_sizes(table, self._selected, first.nbytes / first.num_rows)
            limits = piece = (step, self.reading.split_bytes)
            if self.reading.batches and step > SPLIT_BYTES_MIN and limits[1] == Job.split_bytes:
                piece = (_ARROW_STEPS * step, _ARROW_BYTES)
            return _cut_groups(list(sizes), size, limits, piece)

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield blocks with the rows that correspond to bytes [start, end). Byte offsets are
        converted to row numbers in proportion to the file's size."""
        cursor, self._cursor = self._cursor, None
        with _explain_errors(document.path):
            if cursor is None or cursor.document != document:
                cursor = self._new_cursor(document, file)
            yield from self._read(cursor, start, end, is_one_block=self.reading.batches)
        self._cursor = cursor

    def read_file(self, document: Document, file: BinaryIO, block_bytes: int) -> Iterator[Block]:
        """Yield all rows of a document."""
        with _explain_errors(document.path):
            cursor = self._new_cursor(document, file)
            yield from self._read(cursor, 0, cursor.size)

    def _new_cursor(self, document: Document, file: BinaryIO) -> _Cursor:
        batch_rows = _FIELD_BATCH_ROWS if self.reading.field else _BATCH_ROWS
        batch_rows = _ARROW_BATCH_ROWS if self.reading.batches else batch_rows
        cursor = _Cursor(document, file, self._selected, batch_rows)
        if self.reading.field:
            cursor.select_fields(self.wanted)
            if cursor.rows:
                has = partial(has_column, cursor.schema)
                check_columns(self.reading, document.path, has, dict(cursor.layout))
        if self.reading.parquet_columns:
            self.columns |= dict.fromkeys(_column_paths(cursor.schema))
        return cursor

    def _read(
        self, cursor: _Cursor, start: int, end: int, *, is_one_block: bool = False
    ) -> Iterator[Block]:
        import pyarrow

        size, rows = cursor.size, cursor.rows
        row, last = start * rows // size, end * rows // size
        if self.reading.field:
            row, last = cursor.group_boundary(row), cursor.group_boundary(last)
        document = cursor.document._replace(layout=cursor.layout)
        batches: Iterable[Any] = self._filled(cursor.read(row, last, is_one_block))
        if is_one_block and (batches := list(batches)):  # their sizes depend on earlier ranges
            with suppress(pyarrow.ArrowInvalid):  # more categories than their index can have
                batches = pyarrow.Table.from_batches(batches).combine_chunks().to_batches()
        for batch in batches:
            share = (row + batch.num_rows) * size // rows - row * size // rows
            yield Block(document, batch if is_one_block else ipc_bytes(batch), row, share, 0)
            row += batch.num_rows

    def _filled(self, batches: Iterable[Any]) -> Iterator[Any]:
        for batch in batches:
            self.reading.beat()
            if batch.num_rows:
                yield batch

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the rows as dicts, with None for the `parquet_columns` that their file lacks."""
        batch = batch_of(block)
        records = readable_rows(batch, on_unreadable)
        if not self._selected:
            return records
        names = dict.fromkeys(_top_column(name, block.document.layout) for name in self._selected)
        if list(names) == batch.schema.names:
            return records
        return [names | record if isinstance(record, dict) else record for record in records]

    def extract(self, block: Block, name: str, separator: bytes, as_label: bool) -> Extracted:
        """Extract the text of the field `name` from every row of a block."""
        return column_text(batch_of(block), name, separator, as_label)

    def field_types(self, block: Block, position: int) -> dict[str, str]:
        """Return the type of each column, for error messages. A requested text column is reported
        as "null" if the row at `position` has no value in it."""
        types, batch = dict(block.document.layout), batch_of(block).slice(position, 1)
        for name in self.wanted:
            if types.get(name) == TEXT_TYPE and column_text(batch, name, b"\n", False)[2]:
                types[name] = "null"
        return types

    def position(self, block: Block, index: int) -> int:
        """Return `index` unchanged: positions in a Parquet block count rows, and not bytes."""
        return index

    def place(self, block: Block, position: int) -> str:
        """Describe a position in a block for an error message, such as "row 7" of the file."""
        return f"row {block.offset + position + 1}"


def _group_sizes(file: BinaryIO, size: int) -> list[int]:
    """Return the uncompressed size of each row group, read from the footer without importing
    pyarrow. The list is empty if the footer is invalid or too large."""
    tail = os.pread(file.fileno(), 8, max(0, size - 8))
    length = int.from_bytes(tail[:4], "little")
    if tail[4:] != PARQUET_MAGIC or length > min(_FOOTER_BYTES_MAX, size - 8):
        return []
    footer = PageReader(memoryview(os.pread(file.fileno(), length, size - 8 - length)))
    try:
        return [int(group[_TOTAL_BYTE_SIZE]) for group in footer.fields()[_ROW_GROUPS]]
    except ValueError, LookupError, TypeError:  # pyarrow will describe the damage
        return []


def _row_groups(table: Any) -> list[Any]:
    """Return the metadata of each row group of a `ParquetFile`. Rows are counted from these,
    because some writers leave the file's total at 0."""
    metadata = table.metadata
    return list(map(metadata.row_group, range(metadata.num_row_groups)))


def _int96_columns(table: Any) -> list[str]:
    """Return the paths of the INT96 columns of a `ParquetFile`, unless Spark has written it: its
    times have only microseconds."""
    if b"org.apache.spark.version" in (table.metadata.metadata or ()):
        return []
    return [column.path for column in table.schema if column.physical_type == "INT96"]


def _column_paths(fields: Any, prefix: str = "") -> Iterator[str]:
    """Yield the names of the columns, and `a.b` for the field `b` of a struct `a`."""
    from pyarrow.types import is_struct

    for field in fields:
        yield prefix + field.name
        if is_struct(field.type):
            yield from _column_paths(field.type, f"{prefix}{field.name}.")


def _top_column(path: str, names: Sequence[str]) -> str:
    """Return the top-level column among `names` that contains the nested column `path`, such as "a"
    for "a.b". If there is none, return `path`."""
    if path in names:
        return path
    return next((name for name in names if path.startswith(f"{name}.")), path)


def _decoded_sizes(
    table: Any, selected: list[str] | None, row_bytes: float
) -> Iterator[tuple[int, float]]:
    """Yield (number of rows, estimated bytes when decoded) for each row group."""
    prefixes = tuple(f"{name}." for name in selected) if selected else ""
    paths = (".".join(path) + "." for path in table.reader.column_paths)
    numbers = [number for number, path in enumerate(paths) if path.startswith(prefixes)]
    for group in _row_groups(table):
        columns = list(map(group.column, numbers))
        encoded = group.total_byte_size
        if selected:
            encoded = sum(column.total_uncompressed_size for column in columns)
        values = sum(column.num_values for column in columns) or group.num_rows
        yield group.num_rows, max(encoded, group.num_rows * row_bytes) + values * _VALUE_BYTES


def _cut_groups(
    groups: list[tuple[int, float]], size: int, joined: tuple[int, int], whole: tuple[int, int]
) -> list[int]:
    """Divide a Parquet file of `size` bytes into ranges for map tasks, and return their end
    offsets, which are proportional to row numbers. `groups` has the number of rows and the decoded
    size of each row group.

    `joined` and `whole` are size limits, each as (bytes in the file, decoded bytes). Consecutive
    small groups share a range as long as it stays within `joined`. A group that exceeds `whole` is
    cut into several ranges.
    """
    rows = sum(count for count, _ in groups)
    cuts, row, filled = [], 0, 0.0
    for count, decoded in groups:
        share, excess = (max(count * size / rows / a, decoded / b) for a, b in (joined, whole))
        if filled + share > 1:
            pieces = min(int(excess) + 1, count)
            cuts += [row + count * piece // pieces for piece in range(pieces)]
            filled = 0.0
        row += count
        filled += share
    return sorted({-(-cut * size // rows) for cut in cuts if cut} | {size})


class _Cursor:
    """Reader of an open Parquet file that remembers its position, so that the next range of rows
    can continue in the middle of a row group."""

    def __init__(
        self, document: Document, file: BinaryIO, columns: list[str] | None, batch_rows: int
    ) -> None:
        self.document, self.size = document, file.seek(0, os.SEEK_END)
        self._file = _open(document.path, file, document.location)
        counts = [group.num_rows for group in _row_groups(self._file)]
        if min(counts, default=0) < 0:
            raise ValueError("a row group has a negative number of rows")
        self._starts = list(accumulate(counts, initial=0))
        self.rows: int = self._starts[-1]
        self.schema = self._file.schema_arrow
        self._int96 = _int96_columns(self._file)
        if self._int96:
            self._in_nanoseconds = _open(document.path, file, document.location, "ns")
        self.layout: tuple[Any, ...] = tuple(self.schema.names)
        """The value for `Document.layout`: the names of the file's columns or, if the job has
        `--field`, (path, type) of each column."""
        self._columns, self._batch_rows = columns, batch_rows
        self._row = self._group_end = 0
        self._batches: Iterator[Any] = iter(())
        self._rest: Any = None
        """The rows that were already decoded but not yet returned, as an Arrow batch that starts at
        `_row`, or None."""

    def select_fields(self, names: list[str]) -> None:
        """Restrict reading to the columns that hold the fields `names`."""
        self.layout = tuple(column_types(self.schema))
        self._columns = columns_for(self.schema, self._file.reader.column_paths, names)

    def group_boundary(self, row: int) -> int:
        """Round `row` up to the next boundary between row groups, so that the group which contains
        it is read by a single task. A row inside a very large group is returned unchanged.

        Decoding a column takes about as long as counting its words, so it rarely pays for two tasks
        to decode the same group.
        """
        number = bisect_left(self._starts, row)
        if self._starts[number] == row:
            return row
        is_large = self._file.metadata.row_group(number - 1).total_byte_size > _WHOLE_GROUP_BYTES
        return row if is_large else self._starts[number]

    def read(self, first: int, last: int, at_once: bool) -> Iterator[Any]:
        """Yield the rows [first, last) in Arrow batches. With `at_once`, the wanted rows of each
        row group normally come in a single batch.

        To reach `first` inside a row group, the rows before it must be decoded and dropped. Empty
        batches are yielded meanwhile, so that the caller can show that its worker does not hang.
        """
        while first < last:
            if not self._row <= first < self._group_end:
                self._open_group(first, last - first, at_once)
            batch = self._rest or next(self._batches, None)
            if batch is None:
                raise ValueError("a row group has fewer rows than its metadata says")
            used = min(batch.num_rows, last - self._row)
            skipped = min(first - self._row, used)
            self._rest = batch.slice(used) if used < batch.num_rows else None
            self._row += used
            first = max(first, self._row)
            if self._row == self._group_end:
                self._batches = iter(())  # which frees its buffers
            yield batch.slice(skipped, used - skipped)

    def _open_group(self, row: int, wanted: int, at_once: bool) -> None:
        number = bisect_right(self._starts, row) - 1
        group = self._file.metadata.row_group(number)
        self._row, self._group_end = self._starts[number : number + 2]
        fitting = max(1, _BATCH_BYTES * group.num_rows // max(1, group.total_byte_size))
        rows = min(wanted, fitting, self._batch_rows)
        if at_once:
            # A dictionary has the values up to the end of its batch, and may reach the output.
            has_dictionary = any("dictionary<" in str(kind) for kind in self.schema.types)
            rows = min(fitting, _FIELD_BATCH_ROWS) if has_dictionary else wanted
        if self._has_int96_nanoseconds(number):
            self._batches = self._in_nanoseconds.iter_batches(rows, [number], self._columns, False)
        elif at_once and (location := self.document.location):
            from engine.mapreduce.inputs.records.parquet_chunks import read_group

            self._batches = read_group(self._file, location, number, self._columns, rows)
        else:
            self._batches = self._file.iter_batches(rows, [number], self._columns, False)
        self._rest = None

    def _has_int96_nanoseconds(self, number: int) -> bool:
        """Return whether the INT96 timestamps of a row group must be read in nanoseconds.

        They are otherwise read in microseconds, since nanoseconds overflow outside the years 1677
        to 2262. Raises UsageError if neither unit holds them.
        """
        import pyarrow

        selected = tuple(f"{name}." for name in self._columns) if self._columns is not None else ""
        if not (names := [path for path in self._int96 if f"{path}.".startswith(selected)]):
            return False
        coarse, fine = (
            file.read_row_group(number, names, use_threads=False)
            for file in (self._file, self._in_nanoseconds)
        )
        if coarse.cast(fine.schema, safe=False).equals(fine):  # both overflow in the same way
            return False
        try:
            coarse.cast(fine.schema)
        except pyarrow.ArrowInvalid:
            raise UsageError(
                f"{self.document.path} has INT96 times with nanoseconds and others outside the "
                "years 1677 to 2262, and no type holds both; leave one kind out, or round them."
            ) from None
        return True


def batch_of(block: Block) -> Any:
    """Return the `RecordBatch` of a block."""
    import pyarrow

    if isinstance(block.data, pyarrow.RecordBatch):
        return block.data
    return pyarrow.ipc.open_stream(block.data).read_next_batch()


def readable_rows(batch: Any, on_unreadable: OnUnreadable) -> list[Any]:
    """Convert the rows of an Arrow batch to dicts. A row with a value that Python cannot represent
    is reported to `on_unreadable`, and replaced by ""."""
    try:
        return rows_of(batch)
    except ValueError, OverflowError:  # such as a date after the year 9999
        records: list[Any] = []
    for number in range(batch.num_rows):
        try:
            records += rows_of(batch.slice(number, 1))
        except (ValueError, OverflowError) as error:
            reason = f"Python cannot represent one of its values ({error})"
            on_unreadable(number, str(error) if type(error) is LostNanoseconds else reason)
            records.append("")
    return records


def _open(path: str, file: BinaryIO, location: str = "", int96_unit: str = "us") -> Any:
    """Open `file` as a `pyarrow.parquet.ParquetFile`. If its local path is given as `location`,
    pyarrow opens that itself, so the result stays usable after `file` is closed."""
    try:
        import pyarrow.parquet
    except ImportError as error:
        advice = install_advice("parquet")
        raise UsageError(f"{path} cannot be read as Parquet without pyarrow; {advice}") from error
    file.seek(0)
    if (magic := file.read(len(PARQUET_MAGIC))) == _ENCRYPTED_MAGIC:
        file.seek(-len(magic), os.SEEK_END)
        if file.read(len(magic)) == magic:
            raise UnreadableFile(f"{path} is an encrypted Parquet file; {_DECRYPT}.", "encrypted")
    if magic != PARQUET_MAGIC:
        raise UnreadableFile(
            f"{path} is not a Parquet file{format_advice(path, 'parquet')}; leave it out, or "
            'read files of several types with records = "auto".'
        )
    return pyarrow.parquet.ParquetFile(
        pyarrow.OSFile(os.fsencode(location)) if location else file,
        buffer_size=_BUFFER_BYTES,
        pre_buffer=False,
        page_checksum_verification=True,
        coerce_int96_timestamp_unit=int96_unit,
    )


@contextmanager
def _explain_errors(path: str) -> Iterator[None]:
    """Convert the errors of pyarrow for damaged or encrypted data to ones that name the file."""
    try:
        yield
    except (ValueError, OSError, NotImplementedError, IndexError, StopIteration) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise
        reason = " ".join(str(error).split()).rstrip(".")
        if re.search("(?i)(en|de)crypt", reason):  # pyarrow shows encrypted columns in no other way
            raise UnreadableFile(
                f"{path} is an encrypted Parquet file with a plain footer; {_DECRYPT}, or name "
                "only its plain columns in parquet_columns.",
                "encrypted",
            ) from error
        raise DamagedFile(
            f"{path}: the Parquet file is damaged or incomplete ({reason:.200}); copy it again, "
            "or update pyarrow if other programs can read it."
        ) from error
