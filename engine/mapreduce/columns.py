"""Converts the columns that `map_batch` yields, from pyarrow, pandas, Polars or NumPy, to one form.

That form is called a *tree*: a `Column`, or a tuple or dict of trees.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain, repeat
from typing import Any

import pyarrow as pa

from engine.kernels.fields import arrow_strings
from engine.kernels.numpy_values import array_items, is_array
from engine.kernels.shuffle_values import is_instance
from engine.mapreduce.outputs.arrow_arrays import column_of, has_times
from engine.mapreduce.outputs.parquet_values import rows_of, values_of
from engine.record import Record

_FORMATS = {"int64": "q", "int32": "i", "double": "d"}
"""The Arrow types whose buffers a `memoryview` can read directly, with the format code of each."""


class Column(Record):
    """One column that `map_batch` has yielded.

    `data` is a list, an Arrow array or an Arrow table. It can also be a constant that is the same
    in each row; then `length` is None.
    """

    data: Any
    length: int | None


def tree_of(data: Any, *, is_key: bool) -> Any:
    """Convert the keys or the values that `map_batch` has yielded to a `Column`, or to a tuple or
    dict of columns. A table of keys becomes a tuple of its columns."""
    if type(data) is list:
        return Column(data, len(data))
    if type(data) is tuple and data:
        return tuple(tree_of(part, is_key=is_key) for part in data)
    if isinstance(data, Mapping) and data and not is_key:
        return {name: tree_of(part, is_key=False) for name, part in data.items()}
    if is_instance(data, "pandas", "MultiIndex"):
        return tree_of(tuple(map(data.get_level_values, range(data.nlevels))), is_key=is_key)
    if is_array(data) and data.ndim:
        return Column(_from_numpy(data), len(data))
    if (arrow := to_arrow(data)) is None:
        return Column(data, None)
    if is_key and hasattr(arrow, "schema"):
        return tree_of(tuple(arrow.columns), is_key=True)
    return Column(arrow, len(arrow))


def columns_of(tree: Any) -> list[Column]:
    """Return a flat list of the `Column`s in a result of `tree_of`."""
    if type(tree) is Column:
        return [tree]
    parts = tree.values() if type(tree) is dict else tree
    return [column for part in parts for column in columns_of(part)]


def length_of(tree: Any) -> int | None:
    """Return the number of rows in a result of `tree_of`, or None if all its columns are constants.

    Raises ValueError if the columns differ in length.
    """
    lengths = [column.length for column in columns_of(tree) if column.length is not None]
    if len(set(lengths)) > 1:
        found = " and ".join(map(str, dict.fromkeys(lengths)))
        raise ValueError(f"it yielded columns of {found} items; give all the same length")
    return lengths[0] if lengths else None


def items_of(tree: Any) -> Iterable[Any]:
    """Iterate over the rows of a result of `tree_of`, as Python values. A constant is repeated
    without end."""
    if type(tree) is tuple:
        return zip(*map(items_of, tree), strict=False)
    if type(tree) is dict:
        return (dict(zip(tree, row, strict=True)) for row in items_of(tuple(tree.values())))
    data = tree.data
    if tree.length is None:
        return repeat(data)
    if type(data) is list:
        return data
    if not hasattr(data, "schema"):
        return chain.from_iterable(map(_items, getattr(data, "chunks", [data])))
    batches = data.to_batches() if hasattr(data, "to_batches") else [data]
    return chain.from_iterable(map(rows_of, batches))


def _from_numpy(array: Any) -> Any:
    """Convert a NumPy array to an Arrow array, or to a list if its type does not allow that.

    Arrays of numbers are wrapped directly, since `pyarrow.array` would import pandas.
    """
    if array.ndim > 1 or hasattr(array, "_mask"):
        return array_items(array)
    if array.dtype.str in ("<i4", "<i8", "<f4", "<f8"):
        buffers = [None, pa.py_buffer(array.tobytes())]
        return pa.Array.from_buffers(pa.from_numpy_dtype(array.dtype), len(array), buffers)
    return pa.array(array) if array.dtype.str.endswith(("[us]", "[ns]")) else array_items(array)


def to_arrow(data: Any) -> Any:
    """Convert a column or table of pyarrow, Polars or pandas to Arrow. Return None for anything
    else."""
    if isinstance(data, pa.Array | pa.ChunkedArray | pa.RecordBatch | pa.Table):
        return data
    if isinstance(data, pa.Scalar):
        raise TypeError("it yielded a scalar of pyarrow; convert it with .as_py()")
    if is_instance(data, "pandas", "DataFrame"):
        return _from_frame(data)
    if any(is_instance(data, "polars", name) for name in ("Series", "DataFrame")):
        for name, kind in (data if hasattr(data, "columns") else data.to_frame()).schema.items():
            if str(kind) == "Object":  # Arrow would get only their memory addresses
                raise TypeError(
                    f"the column {name!r:.80} has the type Object of Polars; "
                    "convert its values first, for example with str()"
                )
        return data.to_arrow()
    if getattr(data, "ndim", 0) != 1 or is_instance(data, "pandas", "MultiIndex"):
        return None
    return _corrected(pa.array(data), data)


def _from_frame(frame: Any) -> Any:
    """Convert a pandas DataFrame to an Arrow table. An index with names, as after `groupby`,
    becomes columns too."""
    for name in filter(None, frame.index.names):
        if name in frame.columns:
            if frame.index.get_level_values(name).to_series(frame.index).equals(frame[name]):
                frame = frame.drop(columns=name)
            else:
                raise ValueError(f"the index and a column are both named {name!r:.80}; rename one")
    frame = frame.reset_index() if any(frame.index.names) else frame
    table = pa.Table.from_pandas(frame, preserve_index=False, nthreads=1)
    for index, (column, (_, series)) in enumerate(zip(table.columns, frame.items(), strict=True)):
        if (corrected := _corrected(column, series)) is not column:
            table = table.set_column(index, table.field(index).name, corrected)
    return table


def _corrected(array: Any, series: Any) -> Any:
    """Repair the Arrow array that pyarrow has made of a pandas series.

    Periods become text. Times in a series of dtype `object` are converted again without losing
    precision.
    """
    kind = array.type.value_type if pa.types.is_dictionary(array.type) else array.type
    if getattr(kind, "extension_name", "") == "pandas.period":
        return pa.array(list(map(str, series)), pa.string(), mask=pa.array(series.isna()))
    if has_times(kind) and str(getattr(series, "dtype", "")) == "object":
        return column_of(getattr(series, "name", ""), list(series))
    return array


def _items(array: Any) -> Iterable[Any]:
    kind, start, length = str(array.type), array.offset, len(array)
    is_full = length and not array.null_count
    if is_full and kind in _FORMATS:
        width = array.type.bit_width // 8
        numbers = memoryview(array.buffers()[1])[start * width : (start + length) * width]
        return numbers.cast("B").cast(_FORMATS[kind])  # type: ignore[call-overload,no-any-return]
    if is_full and kind in ("string", "large_string"):
        _, offsets, data = array.buffers()
        return arrow_strings(offsets, kind != "string", data, start, length)
    return values_of(array)
