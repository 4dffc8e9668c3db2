"""Parquet output: the types of the columns, and files that are written one row group at a time.

A column's type is called its *kind* here: a key of `_arrow_types`, or "list " followed by the kind
of the items. It is declared in `output_columns`, or is the narrowest one that holds all values
(`_join`). Every value fits into "str", so a column of mixed values becomes text.

Only functions that read or write files import pyarrow, so a coordinator forks its workers without.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, reduce
from types import NoneType, UnionType
from typing import Any, BinaryIO, Union, get_args, get_origin

from engine.errors import UsageError
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_rows import (
    DEFAULT_COLUMNS,
    JobOrClass,
    Row,
    cell_text,
    check_column_count,
    class_name,
    declared_columns,
    read_batches,
    row_builder,
    sorted_items,
    to_builtin,
)
from engine.mapreduce.outputs.pair_files import pair_encoder

Columns = tuple[tuple[str, str], ...]
"""Name and kind of each column."""

ROW_GROUP_BYTES = 16 << 20
"""Size of the values that are kept in memory until they are written as one row group."""
READ_BATCH_ROWS = 1024
DECIMAL_DIGITS, DECIMAL_SCALE = 38, 18
"""Precision of decimals, which is the one that Spark gives to those of Python."""

_LIST = "list "
_NUMBERS = ("int", "Decimal", "float")
"""Each can take the values of those before it."""
_FIXED_KINDS: dict[type, str] = {
    NoneType: "null",
    bool: "bool",
    float: "float",
    str: "str",
    bytes: "bytes",
    date: "date",
    timedelta: "timedelta",
}
"""Types whose values all have one kind."""
_DECLARED_KINDS = _FIXED_KINDS | {
    int: "int",
    Decimal: "Decimal",
    datetime: "datetime",
    time: "time",
    dict: "str",
}


# --- kinds ---------------------------------------------------------------------------------------


@cache
def _arrow_types() -> dict[str, Any]:
    import pyarrow

    return {
        "null": pyarrow.null(),
        "bool": pyarrow.bool_(),
        "int": pyarrow.int64(),
        "Decimal": pyarrow.decimal128(DECIMAL_DIGITS, DECIMAL_SCALE),
        "float": pyarrow.float64(),
        "str": pyarrow.string(),
        "bytes": pyarrow.binary(),
        "date": pyarrow.date32(),
        "datetime": pyarrow.timestamp("us"),
        "datetime in UTC": pyarrow.timestamp("us", "UTC"),
        "time": pyarrow.time64("us"),
        "timedelta": pyarrow.duration("us"),
    }


def _arrow_type(kind: str) -> Any:
    import pyarrow

    if kind.startswith(_LIST):
        return pyarrow.list_(_arrow_type(kind.removeprefix(_LIST)))
    return _arrow_types()[kind]


def _kind_of_arrow_type(found: Any) -> str:
    import pyarrow

    if pyarrow.types.is_list(found):
        return _LIST + _kind_of_arrow_type(found.value_type)
    return next(kind for kind, known in _arrow_types().items() if known == found)


def _declared_kinds(job: JobOrClass) -> dict[str, str]:
    """Return the kinds in `output_columns`, by name. Raises UsageError for an unknown type."""
    if not isinstance(job.output_columns, Mapping):
        return {}

    def kind_of(name: str, declared: Any) -> str:
        origin = get_origin(declared) or declared
        inner = [one for one in get_args(declared) if one not in (NoneType, ...)]
        if origin in (Union, UnionType) and len(inner) == 1:
            return kind_of(name, inner[0])
        if origin in (list, set, frozenset, tuple) and len(inner) == 1:
            return _LIST + kind_of(name, inner[0])
        if isinstance(origin, type):
            if origin.__name__ == "UUID" or hasattr(origin, "__dataclass_fields__"):
                return "str"
            if origin in _DECLARED_KINDS:
                return _DECLARED_KINDS[origin]
        raise UsageError(
            f"{class_name(job)}: the column {name!r} of output_columns cannot have the type "
            f"{declared!r:.80}; give str, int, float, bool, bytes, Decimal, UUID, date, datetime, "
            "time, timedelta, dict, or list[…] of one of these."
        )

    return {name: kind_of(name, declared) for name, declared in job.output_columns.items()}


def _kind_of(cell: Any) -> str:
    """Return the narrowest kind that holds a result of `_to_cell`."""
    if (kind := _FIXED_KINDS.get(type(cell))) is not None:
        return kind
    if type(cell) is int and -(1 << 63) <= cell < 1 << 63:
        return "int"
    if isinstance(cell, int | Decimal):
        number = Decimal(cell)
        _, digits, exponent = number.as_tuple()
        fits = (
            isinstance(exponent, int)
            and number.adjusted() < DECIMAL_DIGITS - DECIMAL_SCALE
            and (exponent >= -DECIMAL_SCALE or not any(digits[exponent + DECIMAL_SCALE :]))
        )
        return "Decimal" if fits else "str"
    if isinstance(cell, list):
        return _LIST + _kind_of_all(cell)
    if isinstance(cell, datetime):
        return "datetime" if cell.utcoffset() is None else "datetime in UTC"
    if isinstance(cell, time):
        return "time" if cell.tzinfo is None else "str"
    return "date" if isinstance(cell, date) else "timedelta"


def _kind_of_all(cells: list[Any]) -> str:
    kinds = {_FIXED_KINDS.get(cls, "") for cls in set(map(type, cells))}
    return reduce(_join, set(map(_kind_of, cells)) if "" in kinds else kinds, "null")


def _join(first: str, second: str) -> str:
    """Return the narrowest kind that holds the values of two kinds."""
    if first == second or "null" in (first, second):
        return second if first == "null" else first
    if first in _NUMBERS and second in _NUMBERS:
        return max(first, second, key=_NUMBERS.index)
    if first.startswith("datetime") and second.startswith("datetime"):
        return "datetime in UTC"
    if first.startswith(_LIST) and second.startswith(_LIST):
        return _LIST + _join(first.removeprefix(_LIST), second.removeprefix(_LIST))
    return "str"


def merge_columns(tables: Iterable[Columns]) -> Columns:
    """Return the columns that hold the rows of all tables. Raises JobFailed."""
    kinds: dict[str, str] = {}
    for columns in tables:
        for name, kind in columns:
            kinds[name] = _join(kinds.get(name, "null"), kind)
        check_column_count(len(kinds))
    return tuple(kinds.items()) or tuple((name, "null") for name in DEFAULT_COLUMNS)


# --- values --------------------------------------------------------------------------------------


def row_function(job: JobOrClass) -> Callable[[Any, Any], bytes]:
    """Return the function that makes the plain row of a pair: its values by column."""
    build_row, encode_pair = row_builder(job), pair_encoder()
    declared = _declared_kinds(job)

    def encode_row(key: Any, value: Any) -> bytes:
        row = build_row(key, value)
        for name, cell in row.items():
            if declared.get(name) == "str" and cell is not None:
                row[name] = cell_text(cell)
            elif type(cell) not in _FIXED_KINDS:
                row[name] = _to_cell(cell)
        for name, kind in declared.items():
            if _join(kind, _kind_of(row[name])).removesuffix(" in UTC") != kind:
                raise TypeError(
                    f"{row[name]!r:.80} does not fit the column {name!r}, which is declared as "
                    f"{kind}; convert it, or change output_columns"
                )
        return encode_pair(None, row)

    return encode_row


def _to_cell(value: Any) -> Any:
    """Return a value as a built-in one or a list of such; dicts and dataclasses become JSON."""
    if type(value) is int:
        return value
    if isinstance(value, set | frozenset):
        value = sorted_items(value)
    if isinstance(value, dict) or hasattr(type(value), "__dataclass_fields__"):
        return cell_text(value)
    if isinstance(value, list | tuple):
        return [_to_cell(item) for item in value]
    return to_builtin(value)


def _widen(cells: list[Any], kind: str) -> list[Any]:
    """Return the values as pyarrow accepts them for a column of this kind."""
    if kind.startswith(_LIST):
        inner = kind.removeprefix(_LIST)
        return [None if cell is None else _widen(cell, inner) for cell in cells]
    convert = _CONVERSIONS.get(kind)
    if convert is None:
        return cells
    return [None if cell is None else convert(cell) for cell in cells]


def _to_decimal(cell: int | Decimal) -> Decimal:
    """Return the number with the scale of the column, since pyarrow refuses surplus zeros."""
    return Decimal(f"{Decimal(cell):.{DECIMAL_SCALE}f}")


_CONVERSIONS: dict[str, Callable[[Any], Any]] = {
    "str": cell_text,
    "float": float,
    "Decimal": _to_decimal,
}


# --- files ---------------------------------------------------------------------------------------


def write_table(job: Job, path: str, target: BinaryIO, compression: str) -> None:
    """Write the rows of a plain file as Parquet."""
    declared = _declared_kinds(job)

    def tables() -> Iterator[Columns]:
        yield tuple((name, declared.get(name, "null")) for name in declared_columns(job))
        for batch in read_batches(path):
            names = {name: None for row in batch for name in row}
            check_column_count(len(names))
            yield tuple((name, _kind_of_all([row.get(name) for row in batch])) for name in names)

    _write(read_batches(path), target, merge_columns(tables()), compression)


def align(paths: Sequence[str], copies: Sequence[str], compression: str) -> list[int]:
    """Give the files of a job the same columns; see `OutputFormat.align`."""
    layouts = []
    for path in paths:
        with open(path, "rb") as source:
            layouts.append(read_layout(source))
    common = merge_columns([columns for columns, filled in layouts if filled] or [layouts[0][0]])
    changed = [index for index, (columns, _) in enumerate(layouts) if columns != common]
    for index in changed:
        with open(paths[index], "rb") as source, open(copies[index], "wb") as target:
            copy_table(source, target, common, compression)
    return changed


def read_layout(source: BinaryIO) -> tuple[Columns, bool]:
    """Return the columns of a Parquet file, and whether it has rows."""
    from pyarrow import parquet

    file = parquet.ParquetFile(source)
    columns = tuple((field.name, _kind_of_arrow_type(field.type)) for field in file.schema_arrow)
    return columns, file.metadata.num_rows > 0


def copy_table(source: BinaryIO, target: BinaryIO, columns: Columns, compression: str) -> None:
    """Copy a Parquet file with more or wider columns."""
    _write(_read_batches(source), target, columns, compression)


def read_rows(source: BinaryIO) -> Iterator[Row]:
    """Yield the rows of a Parquet file."""
    for batch in _read_batches(source):
        yield from batch


def _read_batches(source: BinaryIO) -> Iterator[list[Row]]:
    from pyarrow import parquet

    file = parquet.ParquetFile(source, pre_buffer=False)
    for group in range(file.num_row_groups):  # a batch within one group has a limited size
        for batch in file.iter_batches(READ_BATCH_ROWS, [group], use_threads=False):
            yield batch.to_pylist()


def _write(
    batches: Iterable[list[Row]], target: BinaryIO, columns: Columns, compression: str
) -> None:
    import pyarrow
    from pyarrow import parquet

    schema = pyarrow.schema([(name, _arrow_type(kind)) for name, kind in columns])
    with parquet.ParquetWriter(target, schema, compression=compression or "snappy") as writer:
        group, size = [], 0
        for batch in batches:
            arrays = [
                pyarrow.array(_widen([row.get(name) for row in batch], kind), _arrow_type(kind))
                for name, kind in columns
            ]
            group.append(pyarrow.table(arrays, schema=schema))
            size += group[-1].nbytes
            if size >= ROW_GROUP_BYTES:
                writer.write_table(pyarrow.concat_tables(group))
                group, size = [], 0
        if group:
            writer.write_table(pyarrow.concat_tables(group))
