"""Rows of CSV, JSON lines and Parquet outputs: the columns of a pair, and its values as text.

`docs/jobs/outputs.md` and `Job.output_columns` state the rules. Functions that are called for a
pair raise TypeError or ValueError if it does not fit, so that the executor can name its key or skip
it.
"""

from __future__ import annotations

import json
from binascii import b2a_base64
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from math import isfinite
from typing import Any, get_origin

from engine.errors import JobFailed, UsageError
from engine.kernels.numpy_values import (
    array_items,
    is_array,
    nanoseconds_of,
    python_scalar,
    time_text,
)
from engine.kernels.shuffle import plain_json
from engine.kernels.shuffle_values import ParquetMap, dataclass_layout, is_instance
from engine.mapreduce.job import Job
from engine.mapreduce.outputs import output_notes as notes
from engine.mapreduce.outputs.pair_files import decode_pairs

Row = dict[str, Any]
JobOrClass = Job | type[Job]

DEFAULT_COLUMNS = ("key", "value")
COLUMNS_MAX = 2000
"""Maximum number of columns that CSV and Parquet take from the fields of values."""
BATCH_BYTES = 1 << 18
_AS_ONE_VALUE = 'to write it as one value, set output_columns = {"key": str, "value": dict}'
_JSON_TYPES = frozenset((str, int, bool, type(None)))
_SCALAR_TYPES = _JSON_TYPES | {float, bytes}
_PLAIN_TYPES = _SCALAR_TYPES | {date, datetime, time, timedelta, Decimal}
_encode_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


# --- columns -------------------------------------------------------------------------------------


def class_name(job: JobOrClass) -> str:
    """Return the name of a job's class, for errors."""
    return (job if isinstance(job, type) else type(job)).__name__


def declared_columns(job: JobOrClass) -> tuple[str, ...]:
    """Return the names in `output_columns`. Raises UsageError if it is invalid."""
    given: Any = job.output_columns
    names = tuple(given) if isinstance(given, list | tuple | Mapping) else (None,)
    if not all(type(name) is str and name for name in names) or len(set(names)) < len(names):
        raise UsageError(
            f"{class_name(job)}: output_columns must be different names, such as "
            f'("word", "count") or {{"word": str, "count": int}}, not {given!r:.80}.'
        )
    return names


def row_builder(job: JobOrClass) -> Callable[[Any, Any], Row]:
    """Return a function that converts a job's (key, value) pair to an output row: a dict with the
    cell of each column."""
    columns = declared_columns(job)
    return _Layout(job, columns).build_row if columns else _default_row


class _Layout:
    """Turns each pair into a row with the job's `output_columns`.

    Where a pair could fill the columns in several ways, it guesses, and records the guess
    (`output_notes`). If guesses conflict, the reduce tasks run again, so that all rows end up
    alike.
    """

    def __init__(self, job: JobOrClass, columns: tuple[str, ...]) -> None:
        self._columns, self._known, self._is_pair = columns, frozenset(columns), len(columns) == 2
        last = job.output_columns[columns[-1]] if isinstance(job.output_columns, Mapping) else None
        last = get_origin(last) or last
        self._keeps_dict = last is dict
        self._may_be_whole = last is dict or hasattr(last, "__dataclass_fields__")
        self._notes, shown = notes.notes_of(job), notes.shown_layout(job)
        width = notes.key_width_max(shown)
        self._is_named, self._is_keyed = width is not None, notes.KEYED in shown
        self._key_columns = columns[:width]
        widths = range(len(columns) + 1)
        self._named = [f"{notes.NAMED}{width}" for width in widths]
        self._key_widths = [f"{notes.KEY_WIDTH}{width}" for width in widths]

    def build_row(self, key: Any, value: Any) -> Row:
        fields = None if type(value) in _SCALAR_TYPES else _fields_of(value)
        if fields is None or (self._is_pair and self._keeps_dict):
            return self._row_by_position(key, value)
        if fields.keys() <= self._known and (fields or self._is_named or not self._is_pair):
            return self._row_by_names(key, fields)
        try:
            row = self._row_by_position(key, value)
        except ValueError:
            raise self._unknown_fields(fields) from None
        if row[self._columns[-1]] is value:
            self._check_whole(key, fields, row)
        else:
            self._check_places(value, len(self._columns) - len(value))
        return row

    def _row_by_names(self, key: Any, fields: Mapping[str, Any]) -> Row:
        """Build a row in which `fields`, those of a pair's value, go to the columns with their
        names.

        The key fills the columns before the first of these, if there are any: a tuple key item by
        item if it fits, and otherwise as one cell. A field that only repeats the key, or its item
        for that column, counts as one of the key's columns.
        """
        columns = self._columns
        parts = key if isinstance(key, tuple) else (key,)
        free = 0
        for name in self._key_columns:
            if name in fields and (free >= len(parts) or fields[name] != parts[free]):
                if not free and fields[name] == key:
                    free = 1
                break
            free += 1
        if len(parts) > free:
            parts = (key,)[:free]
        elif type(parts) is not tuple:
            self._check_places(parts, 0)
        if fields:
            self._notes[self._named[free]] = 1
        if key is not None:
            self._notes[self._key_widths[len(parts)]] = 1
        row: Row = dict.fromkeys(columns)
        row.update(zip(columns, parts, strict=False))
        row.update(fields)
        return row

    def _row_by_position(self, key: Any, value: Any) -> Row:
        columns = self._columns
        if self._is_pair:
            if isinstance(value, tuple) and len(value) == 2:
                if key is None and not self._is_keyed:
                    self._notes[notes.KEYLESS] = 1
                    return dict(zip(columns, value, strict=True))
                self._notes[notes.KEYED] = 1
            if key is not None or self._is_keyed:
                return {columns[0]: key, columns[1]: value}
        keys = key if isinstance(key, tuple) else (key,)
        values = value if isinstance(value, tuple) else (value,)
        choices = [(*keys, *values), (*keys, value), (key, *values)]
        if key is None:
            choices.insert(0, values)
        if value is None:
            choices.append(keys)
        for cells in choices:
            if len(cells) == len(columns):
                if type(keys) is not tuple and cells[0] is not key:
                    self._check_places(keys, 0)
                return dict(zip(columns, cells, strict=True))
        raise ValueError(
            f"the value {value!r:.80} and its key do not fit output_columns "
            f"({', '.join(columns)}); yield one item for each column, or fields with these names"
        )

    def _check_whole(self, key: Any, fields: Mapping[Any, Any], row: Row) -> None:
        """Check a dict or similar value whose `fields` do not all match columns, and which is
        therefore about to be written as one cell in the last column.

        Raises ValueError if the fields were evidently meant as columns, so that the unmatched ones
        are a mistake.
        """
        last = self._columns[-1]
        if self._is_named:
            raise self._unknown_fields(fields)
        if last not in fields or self._may_be_whole:
            self._notes[notes.WHOLE] = 1
        elif key is None or _repeats_key(fields, row):
            raise self._unknown_fields(fields)
        else:
            self._notes[notes.WHOLE_WITH_FIELD + last] = 1

    def _check_places(self, items: Any, start: int) -> None:
        """Check a named tuple whose items fill the columns by position, beginning at column
        `start`. Raise ValueError if one of its fields has the name of a different column."""
        for name, column in zip(getattr(items, "_fields", ()), self._columns[start:], strict=False):
            if name != column and name in self._known:
                raise ValueError(
                    f"the field {name!r} of {items!r:.80} would be written to the column "
                    f"{column!r}; give output_columns the order of the fields"
                )

    def _unknown_fields(self, fields: Mapping[Any, Any]) -> ValueError:
        unknown = ", ".join(repr(name) for name in fields if name not in self._known)
        last = self._columns[-1]
        whole = f"declare {last!r} as dict" if self._is_pair else f"yield {{{last!r}: value}}"
        return ValueError(
            f"the fields of the value do not fit output_columns ({', '.join(self._columns)}), "
            f"which lacks {unknown:.200}; name all fields there, leave the others out, or {whole} "
            "to write the value as one cell"
        )


def _repeats_key(fields: Mapping[Any, Any], row: Row) -> bool:
    return any(name in fields and fields[name] == row[name] for name in list(row)[:-1])


def _fields_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a dict, a dataclass or a named tuple; None for other values."""
    cls: type = type(value)
    if cls in _SCALAR_TYPES:
        return None
    if isinstance(value, dict):
        return None if isinstance(value, ParquetMap) else value  # the keys of a map are data
    if hasattr(cls, "__dataclass_fields__"):
        return {name: getattr(value, name) for name in dataclass_layout(cls)[1]}
    if isinstance(value, tuple) and hasattr(cls, "_fields"):
        return dict(zip(cls._fields, value, strict=True))
    return None


def _default_row(key: Any, value: Any) -> Row:
    fields = _fields_of(value)
    if fields is None or not all(type(name) is str for name in fields):
        return {"key": key, "value": value}
    if key is None:
        return dict(fields)
    if "key" in fields and fields["key"] != key:
        raise ValueError(f'the value has a field "key" that is not its key; {_AS_ONE_VALUE}')
    return {"key": key, **fields}


def check_column_count(count: int) -> None:
    """Raise JobFailed if an output would have more than `COLUMNS_MAX` columns, as happens if the
    keys of dicts are data."""
    if count > COLUMNS_MAX:
        raise JobFailed(
            f"The output would have at least {count:,} columns, one for each key of a dict, and "
            f"the limit is {COLUMNS_MAX:,}; {_AS_ONE_VALUE}."
        )


def read_batches(path: str) -> Iterator[list[Row]]:
    """Yield lists of the rows in a reduce task's intermediate file for CSV or Parquet. Each line of
    that file is an encoded pair (None, row)."""
    with open(path, "rb") as file:
        while data := file.read(BATCH_BYTES):
            lines = data if data.endswith(b"\n") else data + file.readline()
            yield [row for _, row in decode_pairs(lines)]


# --- values --------------------------------------------------------------------------------------


def json_row_function(job: JobOrClass) -> Callable[[Any, Any], bytes]:
    """Return the function that formats a (key, value) pair as one line of JSON."""
    build_row = row_builder(job)
    if job.output_columns:
        return lambda key, value: json_bytes(build_row(key, value))

    def encode_row(key: Any, value: Any) -> bytes:
        if key is None and type(value) is dict and (line := plain_json(value)):
            return line
        return json_bytes(build_row(key, value))

    return encode_row


def json_bytes(value: Any) -> bytes:
    """Return a value as JSON in UTF-8."""
    if (data := plain_json(value)) is not None:
        return data
    plain = to_json(value)
    try:
        return _encode_json(plain).encode()
    except UnicodeEncodeError:  # lone surrogates can only be written as escapes
        return json.dumps(plain, separators=(",", ":")).encode()


def cell_text(value: Any) -> str:
    """Return a value as text: its JSON, but without quotes around a string, and "" for None."""
    if type(value) is str:
        return value
    if type(value) is int:
        return str(value)
    plain = to_json(value)
    if type(plain) is str:
        return plain
    return "" if plain is None else _encode_json(plain)


def to_json(value: Any) -> Any:
    """Convert a value to the types that JSON has, for example a date to text and a set to a sorted
    list. The result is the same in every process."""
    if type(value) in _JSON_TYPES:
        return value
    if type(value) in _PLAIN_TYPES:
        return _scalar_to_json(value)
    if (fields := value if isinstance(value, dict) else _fields_of(value)) is not None:
        members = {cell_text(name): to_json(item) for name, item in fields.items()}
        if len(members) < len(fields):
            raise ValueError(f"two keys of {value!r:.80} are the same text; use keys of one type")
        return members
    if isinstance(value, list | tuple):
        return [to_json(item) for item in value]
    if isinstance(value, set | frozenset):
        return [to_json(item) for item in sorted_items(value)]
    return to_json(array_items(value)) if is_array(value) else _scalar_to_json(to_builtin(value))


def _scalar_to_json(value: Any) -> Any:
    if type(value) is float:
        return value if isfinite(value) else _encode_json(value)  # "NaN", "Infinity"
    if type(value) is bytes:
        return b2a_base64(value, newline=False).decode()
    if isinstance(value, datetime) and nanoseconds_of(value):
        return time_text(value, "T")
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        duration: Any = value
        value = exact_seconds(duration.value) if nanoseconds_of(value) else value.total_seconds()
    return str(value) if isinstance(value, Decimal) else value


def exact_seconds(nanoseconds: int) -> float | Decimal:
    """Convert nanoseconds to seconds: a float if that loses no digit, and otherwise a `Decimal`."""
    exact = Decimal(f"{nanoseconds}e-9")
    return float(exact) if Decimal(repr(float(exact))) == exact else exact


def to_builtin(value: Any) -> Any:
    """Convert a single value, such as a NumPy number or a UUID, to a built-in type: None, bool,
    int, float, str, bytes, Decimal, or a date, time or timedelta. Raises TypeError if there is no
    such conversion."""
    value = python_scalar(value)
    if type(value) in _SCALAR_TYPES or isinstance(value, date | time | timedelta | Decimal):
        return value
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    if is_instance(value, "uuid", "UUID"):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not a type of the output; convert it in `reduce`")


def sorted_items(items: set[Any] | frozenset[Any]) -> list[Any]:
    """Return the items of a set in an order that does not depend on their hashes."""
    if all(type(item) is str for item in items) or all(
        type(item) in (int, float) and item == item for item in items
    ):
        return sorted(items)
    return sorted(items, key=json_bytes)
