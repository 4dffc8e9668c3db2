"""Parquet output: writes each file one row group at a time, and afterwards gives all files of a job
the same columns.

A file first gets the narrowest types that hold its own rows, but another file may need wider ones.
Widening a written file would make the result depend on the partitions: 6 could become 6.0 and then
"6.0". So if the original values cannot be read back from a file, its rows are also appended in
their intermediate (*plain*) form, until the final types are chosen::

    the Parquet file | the plain rows | size of the Parquet file (8 bytes) | "ROWS"

A file that is written from Arrow tables (`arrow_output`) has their schema instead, and is marked
with `_OF_TABLES` in its metadata. If a job has such a file with rows, `arrow_types` chooses the
columns of all its files.

pyarrow is imported only inside the functions that read or write files, so that a coordinator can
fork its workers before pyarrow starts threads.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from shutil import copyfileobj
from struct import Struct
from typing import Any, BinaryIO

from engine.errors import UsageError
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_rows import (
    BATCH_BYTES,
    DEFAULT_COLUMNS,
    JobOrClass,
    Row,
    check_column_count,
    declared_columns,
    read_batches,
    row_builder,
)
from engine.mapreduce.outputs.pair_files import decode_pairs, pair_encoder
from engine.mapreduce.outputs.parquet_types import (
    FIXED_KINDS,
    Kind,
    Misfit,
    Nested,
    Profile,
    arrow_type,
    converter,
    declared_kinds,
    describe,
    kind_of_arrow_type,
    to_cell,
    to_declared_cell,
    writes_structs,
)
from engine.mapreduce.outputs.parquet_values import LostNanoseconds, rows_of

Columns = tuple[tuple[str, Any], ...]
"""The columns of a Parquet file, as (name, type). The type is a `parquet_types.Kind`, or in a file
written from Arrow tables the serialized Arrow field."""

ROW_GROUP_BYTES = 16 << 20
"""Size of the values that are kept in memory until they are written as one row group."""
READ_BATCH_ROWS = 1024
_TRAILER, _ROWS_MARK = Struct("<Q4s"), b"ROWS"
_OF_TABLES = {b"engine.types": b"arrow"}
_SAMPLE_ROWS = 8192
_CHUNK_BYTES = 512
"""Estimated memory overhead of each column of an Arrow table, apart from its values."""


def row_function(job: JobOrClass) -> Callable[[Any, Any], bytes]:
    """Return a function that encodes a pair as one line of the reduce task's intermediate file: a
    dict with the value of each cell by column."""
    build_row, encode_pair = row_builder(job), pair_encoder()
    declared, structs = declared_kinds(job), writes_structs(job)

    def encode_row(key: Any, value: Any) -> bytes:
        row = build_row(key, value)
        for name, cell in row.items():
            if name in declared:
                try:
                    row[name] = to_declared_cell(cell, declared[name])
                except Misfit as misfit:
                    raise TypeError(
                        f"{cell!r:.80} does not fit the column {name!r}, which is declared as "
                        f"{describe(declared[name]):.200}{misfit}; convert it, or change "
                        "output_columns"
                    ) from None
            elif type(cell) not in FIXED_KINDS:
                row[name] = to_cell(cell, structs)
        return encode_pair(None, row)

    return encode_row


def write_table(job: Job, path: str, target: BinaryIO, compression: str) -> None:
    """Convert the reduce task's intermediate file at `path` to Parquet, and write that to `target`.

    If Parquet would not give the original values back exactly, a copy of the intermediate file is
    written after the Parquet data. `rewrite` needs these values if it has to change the column
    types.
    """
    declared = declared_kinds(job)
    profiles = defaultdict(Profile, {name: Profile() for name in declared_columns(job)})
    for name, kind in declared.items():
        profiles[name].add_kind(kind)
    for batch in read_batches(path):
        _add_rows(profiles, batch)
    _write(read_batches(path), target, _columns_of(profiles), compression)
    open_ended = (one for name, one in profiles.items() if name not in declared)
    if not all(one.is_reversible() or one.kind() == "str" for one in open_ended):
        size = target.tell()
        with open(path, "rb") as rows:
            copyfileobj(rows, target)
        target.write(_TRAILER.pack(size, _ROWS_MARK))


def _add_rows(profiles: dict[str, Profile], rows: list[Row]) -> None:
    names = {name: None for row in rows for name in row}
    check_column_count(len(names.keys() | profiles.keys()))
    for name in names:
        profiles[name].add([row.get(name) for row in rows])


def table_of(rows: list[Row]) -> Any:
    """Convert rows, given as dicts, to an Arrow table whose columns have the narrowest types that
    hold the values."""
    _add_rows(profiles := defaultdict[str, Profile](Profile), rows)
    return _to_table(rows, _columns_of(profiles))


def write_tables(tables: Iterable[Any], target: BinaryIO, schema: Any, compression: str) -> None:
    """Write Arrow tables that all have this `schema` to `target`, as one Parquet file."""
    groups = chain.from_iterable(map(_with_one_dictionary, _row_groups(tables, _CHUNK_BYTES)))
    first = next(groups, None)
    with _writer(target, schema.with_metadata(_OF_TABLES), compression, _encodings(first)) as file:
        if first:
            for group in chain([first], groups):
                file.write_table(group)


def _with_one_dictionary(group: Any) -> list[Any]:
    """Return the Arrow tables to write as Parquet row groups for the table `group`.

    Normally that is one table, in which all chunks of a dictionary column share one dictionary. If
    the dictionaries cannot be merged, as when they have too many values for the type of the index,
    each batch becomes a table of its own.
    """
    import pyarrow

    try:
        return [group.unify_dictionaries()]
    except pyarrow.ArrowInvalid, pyarrow.ArrowNotImplementedError:
        return [pyarrow.Table.from_batches([batch]) for batch in group.to_batches()]


def _encodings(group: Any) -> dict[str, Any]:
    """Choose options for the Parquet writer by looking at the file's first row group, which is None
    for an empty file.

    Dictionary encoding is only used for columns whose values repeat, since otherwise it costs time
    and space. Small decimals are stored as integers, as Spark and DuckDB do, which is faster too.
    """
    from pyarrow import __version__, types

    def has_repeats(column: Any) -> bool:
        try:
            return len(column[:_SAMPLE_ROWS].unique()) < 0.9 * _SAMPLE_ROWS
        except NotImplementedError:
            return True

    if not group or len(group) < _SAMPLE_ROWS:
        return {}
    if any(types.is_nested(kind) or types.is_dictionary(kind) for kind in group.schema.types):
        return {}
    repeated = [name for name in group.schema.names if has_repeats(group[name])]
    decimals = {"store_decimal_as_integer": True} if int(__version__.split(".")[0]) >= 18 else {}
    return {"use_dictionary": repeated, **decimals}


def has_schema(columns: Columns) -> bool:
    """Return whether these columns are those of a file written from Arrow tables, whose types were
    given and not inferred from values."""
    return isinstance(columns[0][1], bytes)


def read_layout(path: str) -> tuple[Columns, bool, bool]:
    """Return three things about a Parquet output file: its columns, whether it has rows, and
    whether it is final.

    A file is not final if `write_table` has put a temporary copy of the original rows after the
    Parquet data, for use if the column types have to change.
    """
    file = _File(path)
    return *file.layout(), not file.rows_bytes


def rewrite(path: str, copy: str, columns: Columns, compression: str) -> None:
    """Write a copy of the Parquet output file at `path` that has these `columns`.

    The copy is pure Parquet: it lacks the temporary copy of the original rows that `write_table`
    may have put after the Parquet data.
    """
    file, columns = _File(path), _restored(columns)
    with open(copy, "wb") as target:
        if file.layout()[0] == columns:
            file.copy_table(target)
        elif has_schema(columns):
            from engine.mapreduce.outputs.arrow_types import conform

            schema = _schema_of(columns)
            tables = (conform(table, schema) for table in file.tables())
            write_tables(tables, target, schema, compression)
        else:
            _write(file.batches(), target, columns, compression)


def _restored(columns: Columns) -> Columns:
    """Rebuild the `Nested` types in a list of columns. They arrive as plain tuples if the columns
    were sent in a message."""
    return tuple(
        (name, kind if isinstance(kind, str | bytes) else Nested(kind[0], _restored(kind[1])))
        for name, kind in columns
    )


def read_rows(source: BinaryIO) -> Iterator[Row]:
    """Yield the rows of a finished Parquet file. Raises UsageError for a time that Python cannot
    represent."""
    try:
        for batch in _read_batches(source):
            yield from batch
    except LostNanoseconds as error:
        raise UsageError(f"The output cannot be read as values of Python: {error}.") from error


class _File:
    """Reader of a Parquet output file that is not published yet. The Parquet data may be followed
    by a temporary copy of the original rows, which this class can read too."""

    def __init__(self, path: str) -> None:
        self._path = path
        with open(path, "rb") as file:
            end = file.seek(-_TRAILER.size, os.SEEK_END)
            size, mark = _TRAILER.unpack(file.read())
        self._table_bytes = size if mark == _ROWS_MARK else end + _TRAILER.size
        self.rows_bytes = max(0, end - self._table_bytes)

    @contextmanager
    def _open(self) -> Iterator[Any]:
        import pyarrow
        from pyarrow import parquet

        with pyarrow.OSFile(os.fsencode(self._path)) as source:
            if self.rows_bytes:
                with pyarrow.memory_map(os.fsencode(self._path)) as mapped:
                    source = pyarrow.BufferReader(mapped.read_buffer(self._table_bytes))
            yield parquet.ParquetFile(source, pre_buffer=False)

    def layout(self) -> tuple[Columns, bool]:
        """Return the columns, and whether there are rows."""
        with self._open() as file:
            schema, has_rows = file.schema_arrow, file.metadata.num_rows > 0
        if schema.metadata == _OF_TABLES:
            return _serialized(schema), has_rows
        return tuple((one.name, kind_of_arrow_type(one.type)) for one in schema), has_rows

    def tables(self) -> Iterator[Any]:
        """Yield the row groups."""
        with self._open() as file:
            for group in range(file.num_row_groups):
                yield file.read_row_group(group, use_threads=False)

    def batches(self, names: list[str] | None = None) -> Iterator[list[Row]]:
        """Yield lists of the file's rows, with the values that they had before they were converted
        to Parquet. If `names` is given, other columns may be missing."""
        with open(self._path, "rb") as file:
            if not self.rows_bytes:
                yield from _read_batches(file, names)
                return
            end = file.seek(self._table_bytes) + self.rows_bytes
            while data := file.read(min(BATCH_BYTES, end - file.tell())):
                lines = data if data.endswith(b"\n") else data + file.readline()
                yield [row for _, row in decode_pairs(lines)]

    def copy_table(self, target: BinaryIO) -> None:
        """Copy the file's Parquet data to `target`, without the temporary copy of the original rows
        that may follow it."""
        with open(self._path, "rb") as file:
            while data := file.read(min(BATCH_BYTES, self._table_bytes - file.tell())):
                target.write(data)


def common_columns(layouts: dict[int, Columns], fetch: Callable[[int], str]) -> Columns:
    """Return the columns that a single Parquet file would have if it held the rows of all these
    files.

    `fetch(index)` returns the path of a file whose values must be inspected. Raises JobFailed.
    """
    if any(map(has_schema, layouts.values())):
        from engine.mapreduce.outputs.arrow_types import common_schema

        return _serialized(common_schema(_schema_of(_restored(one)) for one in layouts.values()))
    profiles: dict[str, Profile] = defaultdict(Profile)
    kinds: dict[str, set[Kind]] = defaultdict(set)
    for columns in layouts.values():
        for name, kind in _restored(columns):
            profiles[name].add_kind(kind)
            kinds[name].add(kind)
        check_column_count(len(kinds))
    # Kinds alone do not show whether a double holds the integers of another file.
    mixed = [name for name, some in kinds.items() if len(some - {"null"}) > 1 and "str" not in some]
    if not mixed:
        return _columns_of(profiles)
    for index in layouts:
        for batch in _File(fetch(index)).batches(mixed):
            for name in mixed:
                profiles[name].add([row.get(name) for row in batch])
    return _columns_of(profiles)


def _columns_of(profiles: dict[str, Profile]) -> Columns:
    columns = tuple((name, profile.kind()) for name, profile in profiles.items())
    return columns or tuple((name, "null") for name in DEFAULT_COLUMNS)


def _read_batches(source: BinaryIO, names: list[str] | None = None) -> Iterator[list[Row]]:
    from pyarrow import parquet

    file = parquet.ParquetFile(source, pre_buffer=False)
    for group in range(file.num_row_groups):  # a batch within one group has a limited size
        yield from map(rows_of, file.iter_batches(READ_BATCH_ROWS, [group], names, False))


def _serialized(schema: Any) -> Columns:
    import pyarrow

    return tuple((one.name, pyarrow.schema([one]).serialize().to_pybytes()) for one in schema)


def _schema_of(columns: Columns) -> Any:
    import pyarrow

    from engine.mapreduce.outputs.arrow_types import parse_schema

    if has_schema(columns):
        return pyarrow.schema([parse_schema(field)[0] for _, field in columns])
    return pyarrow.schema([(name, arrow_type(kind)) for name, kind in columns])


def _to_table(rows: list[Row], columns: Columns) -> Any:
    import pyarrow

    def array_of(name: str, kind: Kind) -> Any:
        cells, convert = [row.get(name) for row in rows], converter(kind)
        return pyarrow.array(list(map(convert, cells)) if convert else cells, arrow_type(kind))

    return pyarrow.table({name: array_of(name, kind) for name, kind in columns})


def _write(
    batches: Iterable[list[Row]], target: BinaryIO, columns: Columns, compression: str
) -> None:
    with _writer(target, _schema_of(columns), compression, {}) as file:
        for group in _row_groups((_to_table(batch, columns) for batch in batches), 0):
            file.write_table(group)


def _writer(target: BinaryIO, schema: Any, compression: str, options: dict[str, Any]) -> Any:
    from pyarrow import parquet

    return parquet.ParquetWriter(target, schema, compression=compression or "snappy", **options)


def _row_groups(tables: Iterable[Any], chunk_bytes: int) -> Iterator[Any]:
    import pyarrow

    group, size = [], 0
    for table in tables:
        group.append(table)
        size += table.nbytes + chunk_bytes * table.num_columns
        if size >= ROW_GROUP_BYTES:
            yield pyarrow.concat_tables(group)
            group, size = [], 0
    if group:
        yield pyarrow.concat_tables(group)
