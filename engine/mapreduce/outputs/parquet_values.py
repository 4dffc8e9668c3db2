"""Converts the columns of Parquet, as pyarrow reads them, to plain Python values.

`to_pylist` alone would give maps as lists, and would drop the nanoseconds of some times. Here a
time becomes an object of pandas if it has nanoseconds, and only then.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from importlib.util import find_spec
from io import BytesIO
from itertools import islice, pairwise, repeat
from typing import Any

from engine.kernels.numpy_values import add_nanoseconds
from engine.kernels.shuffle_values import ParquetMap, ParquetStruct
from engine.mapreduce.outputs.output_rows import exact_seconds


class LostNanoseconds(ValueError):
    """Raised if a time has nanoseconds that no Python value can hold: it is a time of day, or
    pandas is not installed."""


def ipc_bytes(table: Any) -> bytes:
    """Return a table or a batch as an IPC stream."""
    import pyarrow

    with pyarrow.ipc.new_stream(sink := BytesIO(), table.schema) as writer:
        writer.write(table)
    return sink.getvalue()


def rows_of(batch: Any) -> list[dict[str, Any]]:
    """Convert an Arrow batch to a list of dicts. Raises ValueError or OverflowError for values that
    Python's types cannot hold, such as the year 10000."""
    return _zip_fields(dict, batch.schema.names, batch.columns, batch.num_rows, False)


def values_of(array: Any, for_text: bool = False) -> list[Any]:
    """Convert an Arrow array to a list of Python values.

    With `for_text`, times that have nanoseconds are returned in the form in which JSON output shows
    them, so that no digit is lost.
    """
    import pyarrow
    from pyarrow import types

    kind = array.type
    if _is_plain(kind) or not len(array):
        values: list[Any] = array.to_pylist()
        return values
    if isinstance(kind, pyarrow.BaseExtensionType):
        return values_of(array.storage, for_text)
    if types.is_dictionary(kind):
        return values_of(array.dictionary_decode(), for_text)
    if types.is_run_end_encoded(kind):
        from pyarrow import compute

        return values_of(compute.run_end_decode(array), for_text)
    if types.is_union(kind):
        return list(array.to_pylist())
    if types.is_struct(kind):
        names = [field.name for field in kind]
        structs = _zip_fields(ParquetStruct, names, array.flatten(), len(array), for_text)
        return _with_nulls(structs, array)
    if types.is_map(kind):
        return _maps_of(array, for_text)
    if kind.num_fields:
        return _lists_of(array, for_text)
    return _times_of(array, for_text)


def _is_plain(kind: Any) -> bool:
    """Return whether a type has no struct, map or nanoseconds in it."""
    from pyarrow import types

    if (inner := getattr(kind, "storage_type", getattr(kind, "value_type", None))) is not None:
        return not types.is_map(kind) and _is_plain(inner)
    return not types.is_nested(kind) and getattr(kind, "unit", "") != "ns"


def _is_nested(kind: Any) -> bool:
    return bool(getattr(kind, "storage_type", kind).num_fields)


def _zip_fields(
    cls: type[Any], names: list[str], arrays: Sequence[Any], count: int, for_text: bool
) -> list[Any]:
    if len(set(names)) < len(names):
        names = numbered(names)
    # Filling copies column by column takes half as long as `dict(zip(…))` for each row.
    rows = list(map(dict.copy if cls is dict else cls, repeat(dict.fromkeys(names), count)))
    for name, array in zip(names, arrays, strict=True):
        for row, value in zip(rows, values_of(array, for_text), strict=True):
            row[name] = value
    return rows


def numbered(names: list[str]) -> list[str]:
    """Make column names unique: a second `a` becomes `a_2`, as in the header of a CSV input."""
    result: dict[str, None] = {}
    for name in names:
        unique, number = name, 1
        while unique in result or (number > 1 and unique in names):
            unique = f"{name}_{(number := number + 1)}"
        result[unique] = None
    return list(result)


def _with_nulls(values: list[Any], array: Any) -> list[Any]:
    if not array.null_count:
        return values
    nulls = array.is_null().to_pylist()
    return [None if is_null else value for value, is_null in zip(values, nulls, strict=True)]


def _maps_of(array: Any, for_text: bool) -> list[Any]:
    first, *_, last = offsets = array.offsets.to_pylist()
    keys, items = array.values.slice(first, last - first).flatten()
    pairs = list(zip(values_of(keys, for_text), values_of(items, for_text), strict=True))
    make = list if _is_nested(keys.type) else ParquetMap  # such keys cannot be hashed
    maps = [make(pairs[start - first : end - first]) for start, end in pairwise(offsets)]
    return _with_nulls(maps, array)


def _lists_of(array: Any, for_text: bool) -> list[Any]:
    from pyarrow import compute

    items = iter(values_of(array.flatten(), for_text))
    lengths = compute.list_value_length(array).to_pylist()
    return [None if length is None else list(islice(items, length)) for length in lengths]


def _times_of(array: Any, for_text: bool) -> list[Any]:
    """Convert an Arrow array of timestamps, times or durations in nanoseconds to a list of Python
    values."""
    from pyarrow import ArrowInvalid

    with suppress(ArrowInvalid):  # the cast refuses to drop nanoseconds
        return values_of(array.cast(_coarser(array.type)))
    values, counts = values_of(_in_microseconds(array)), array.view("int64").to_pylist()
    if for_text:
        return list(map(_with_nanoseconds, values, counts))
    is_time_of_day = str(array.type).startswith("time64")
    if is_time_of_day or not find_spec("pandas"):
        advice = "" if is_time_of_day else "install pandas, "
        raise LostNanoseconds(
            f"a column of {array.type} would lose its nanoseconds; {advice}leave the column out, "
            "or cast it in map_batch"
        )
    return list(map(_exact_time, values, counts))


def _exact_time(value: Any, count: int | None) -> Any:
    if count is None:
        return None
    whole, rest = divmod(count, 1000)
    return add_nanoseconds(timedelta(0, 0, whole) if type(value) is timedelta else value, rest)


def _with_nanoseconds(value: Any, count: int | None) -> Any:
    if count is None or not count % 1000:
        return value
    if isinstance(value, timedelta):
        return exact_seconds(count)
    seconds, _, rest = value.isoformat(timespec="microseconds").partition(".")
    return f"{seconds}.{count % 10**9:09}{rest[6:]}"


def _in_microseconds(array: Any) -> Any:
    import pyarrow
    from pyarrow import compute, types

    if types.is_timestamp(kind := array.type):
        # A cast would round towards 1970, and turn the end of an earlier day into the next one.
        nanoseconds = array.view(pyarrow.int64())
        cut = compute.divide(nanoseconds, 1000)
        excess = compute.greater(compute.multiply(cut, 1000), nanoseconds).cast(pyarrow.int64())
        return compute.subtract(cut, excess).view(_coarser(kind))
    return array.cast(_coarser(kind), safe=False)


def _coarser(kind: Any) -> Any:
    """Return the type in microseconds for an Arrow type in nanoseconds."""
    import pyarrow

    if pyarrow.types.is_timestamp(kind):
        return pyarrow.timestamp("us", kind.tz)
    return pyarrow.duration("us") if pyarrow.types.is_duration(kind) else pyarrow.time64("us")
