"""Converts the columns that `map_batch` yields to pairs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, repeat
from typing import Any

from engine.kernels.fields import arrow_strings
from engine.kernels.shuffle_values import is_instance
from engine.mapreduce.outputs.parquet_values import rows_of, values_of

Pair = tuple[Any, Any]

_FORMATS = {"int64": "q", "int32": "i", "double": "d"}
"""Types of Arrow whose buffers a `memoryview` reads."""
_Column = tuple[int | None, Iterable[Any]]
"""(length, items); a constant has no length."""


def pairs_of_columns(yielded: Any) -> Iterator[Pair]:
    """Return the pairs of all (keys, values) that a call of `map_batch` yields."""
    if not isinstance(yielded, Iterator | list):
        what = type(yielded).__name__ if yielded is not None else "None"
        raise TypeError(f"it returned {what}; write `yield keys, values` instead")
    return chain.from_iterable(map(_zip_columns, yielded))


def _zip_columns(item: Any) -> Iterable[Pair]:
    if not isinstance(item, tuple) or len(item) != 2:
        raise TypeError(
            f"it yielded a {type(item).__name__}, not two columns; write `yield keys, values`, "
            "or `yield None, table` for rows without a key"
        )
    length, pairs = _zip([_column(item[0], is_key=True), _column(item[1], is_key=False)])
    return [item] if length is None else pairs


def _zip(columns: list[_Column]) -> _Column:
    lengths = [length for length, _ in columns if length is not None]
    if len(set(lengths)) > 1:
        found = " and ".join(map(str, lengths))
        raise ValueError(f"it yielded columns of {found} items; give all the same length")
    return (lengths[0] if lengths else None), zip(*(items for _, items in columns), strict=False)


def _column(data: Any, *, is_key: bool) -> _Column:
    """Return the items of a column. The rows of a table are tuples as keys, and else dicts."""
    if type(data) is list:
        return len(data), data
    if type(data) is tuple and data:
        return _zip([_column(part, is_key=is_key) for part in data])
    if isinstance(data, Mapping) and data and not is_key:
        length, rows = _zip([_column(part, is_key=False) for part in data.values()])
        return length, (dict(zip(data, row, strict=True)) for row in rows)
    if is_instance(data, "numpy", "ndarray") and data.ndim and data.dtype.kind not in "mM":
        return len(data), data.tolist()
    if (arrow := _to_arrow(data)) is None:
        return None, repeat(data)
    if not hasattr(arrow, "schema"):
        chunks = getattr(arrow, "chunks", [arrow])
        return len(arrow), chain.from_iterable(map(_items, chunks))
    if is_key:
        return _column(tuple(arrow.columns), is_key=True)
    batches = arrow.to_batches() if hasattr(arrow, "to_batches") else [arrow]
    return arrow.num_rows, chain.from_iterable(map(rows_of, batches))


def _to_arrow(data: Any) -> Any:
    """Return a column or table of pyarrow, Polars, pandas or NumPy in Arrow; else None."""
    import pyarrow

    if isinstance(data, (pyarrow.Array, pyarrow.ChunkedArray, pyarrow.RecordBatch, pyarrow.Table)):
        return data
    if isinstance(data, pyarrow.Scalar):
        raise TypeError("it yielded a scalar of pyarrow; convert it with .as_py()")
    if is_instance(data, "pandas", "DataFrame"):
        data = data.reset_index() if any(data.index.names) else data  # as after groupby
        return pyarrow.Table.from_pandas(data, preserve_index=False, nthreads=1)
    if any(is_instance(data, "polars", name) for name in ("Series", "DataFrame")):
        return data.to_arrow()
    return pyarrow.array(data) if getattr(data, "ndim", 0) == 1 else None


def _items(array: Any) -> Iterable[Any]:
    kind, start, length = str(array.type), array.offset, len(array)
    if array.null_count or not length:
        return values_of(array)
    if kind in _FORMATS:
        width = array.type.bit_width // 8
        numbers = memoryview(array.buffers()[1])[start * width : (start + length) * width]
        return numbers.cast("B").cast(_FORMATS[kind])  # type: ignore[call-overload,no-any-return]
    if kind in ("string", "large_string"):
        _, offsets, data = array.buffers()
        return arrow_strings(offsets, kind != "string", data, start, length)
    return values_of(array)
