"""Converts the columns of Parquet, as pyarrow reads them, to plain Python values.

`to_pylist` alone would give maps as lists, and nanoseconds as objects of pandas if that is
installed.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice, pairwise, repeat
from typing import Any

from engine.kernels.shuffle_values import ParquetMap, ParquetStruct


def rows_of(batch: Any) -> list[dict[str, Any]]:
    """Return the rows of a batch. Raises ValueError or OverflowError for values beyond Python's."""
    return _zip_fields(dict, batch.schema.names, batch.columns, batch.num_rows)


def values_of(array: Any) -> list[Any]:
    """Return the values of an array."""
    import pyarrow
    from pyarrow import types

    kind = array.type
    if _is_plain(kind) or not len(array):
        values: list[Any] = array.to_pylist()
        return values
    if isinstance(kind, pyarrow.BaseExtensionType):
        return values_of(array.storage)
    if types.is_dictionary(kind):
        return values_of(array.dictionary_decode())
    if types.is_struct(kind):
        names = [field.name for field in kind]
        return _with_nulls(_zip_fields(ParquetStruct, names, array.flatten(), len(array)), array)
    if types.is_map(kind):
        return _maps_of(array)
    if kind.num_fields:
        return _lists_of(array)
    return values_of(_in_microseconds(array))


def _is_plain(kind: Any) -> bool:
    """Return whether a type has no struct, map or nanoseconds in it."""
    from pyarrow import types

    if (inner := getattr(kind, "storage_type", getattr(kind, "value_type", None))) is not None:
        return not types.is_map(kind) and _is_plain(inner)
    return not types.is_nested(kind) and getattr(kind, "unit", "") != "ns"


def _is_nested(kind: Any) -> bool:
    return bool(getattr(kind, "storage_type", kind).num_fields)


def _zip_fields(cls: type[Any], names: list[str], arrays: Sequence[Any], count: int) -> list[Any]:
    if len(set(names)) < len(names):
        names = _numbered(names)
    # Filling copies column by column takes half as long as `dict(zip(…))` for each row.
    rows = list(map(dict.copy if cls is dict else cls, repeat(dict.fromkeys(names), count)))
    for name, array in zip(names, arrays, strict=True):
        for row, value in zip(rows, values_of(array), strict=True):
            row[name] = value
    return rows


def _numbered(names: list[str]) -> list[str]:
    """Return the names with `a_2` for a second `a`, as in the header of CSV."""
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


def _maps_of(array: Any) -> list[Any]:
    first, *_, last = offsets = array.offsets.to_pylist()
    keys, items = array.values.slice(first, last - first).flatten()
    pairs = list(zip(values_of(keys), values_of(items), strict=True))
    make = list if _is_nested(keys.type) else ParquetMap  # such keys cannot be hashed
    maps = [make(pairs[start - first : end - first]) for start, end in pairwise(offsets)]
    return _with_nulls(maps, array)


def _lists_of(array: Any) -> list[Any]:
    from pyarrow import compute

    items, lengths = iter(values_of(array.flatten())), compute.list_value_length(array).to_pylist()
    return [None if length is None else list(islice(items, length)) for length in lengths]


def _in_microseconds(array: Any) -> Any:
    import pyarrow
    from pyarrow import compute, types

    if types.is_timestamp(kind := array.type):
        # A cast would round towards 1970, and turn the end of an earlier day into the next one.
        nanoseconds = array.view(pyarrow.int64())
        cut = compute.divide(nanoseconds, 1000)
        excess = compute.greater(compute.multiply(cut, 1000), nanoseconds).cast(pyarrow.int64())
        return compute.subtract(cut, excess).view(pyarrow.timestamp("us", kind.tz))
    coarser = pyarrow.duration("us") if types.is_duration(kind) else pyarrow.time64("us")
    return array.cast(coarser, safe=False)
