"""Applies a built-in aggregation such as `Sum()` to a whole batch of `map_batch` in compiled code.

The batch then gives pairs for each distinct key, instead of one for each row. Their values are
exact partial results, so the job's output does not change.
"""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Decimal
from typing import Any

import pyarrow as pa
from pyarrow import types

from engine.kernels import row_groups
from engine.kernels.row_groups import RowGroups
from engine.mapreduce.aggregations import Aggregate, Count, Max, Mean, Min, Partial, Sum, as_rows
from engine.mapreduce.columns import Column, columns_of, items_of
from engine.mapreduce.job import Pair

PLAIN_GROUP_ROWS = 256
"""Minimum average number of rows per key for which a batch is aggregated as a whole, if its values
are a single column of ints or floats. The number is high because a worker's table can add such
values quickly too, in compiled code."""

Partials = list[list[Any]]
"""A list of partial results for each distinct key of a batch."""


def aggregate_batch(aggregation: Any, keys: Any, values: Any, rows: int) -> Iterable[Pair] | None:
    """Group the rows of a batch by key, and return pairs with the partial results of each key.

    `keys` and `values` come from `columns.tree_of`. Returns None if grouping is not possible or
    does not pay; the caller then makes one pair of each row.
    """
    if type(aggregation) not in (Aggregate, Sum, Mean, Min, Max):
        return None
    limit = rows
    if type(values) is Column and not hasattr(values.data, "schema"):
        if (array := _array_of(values)) is None:
            return None
        if types.is_integer(array.type) or types.is_floating(array.type):
            limit //= PLAIN_GROUP_ROWS
    if not limit:
        return None
    groups = RowGroups(rows, limit)
    for column in columns_of(keys):
        if column.length is not None:
            array = _array_of(column)
            buffers = _buffers_of(getattr(array, "indices", array))
            if buffers is None or not groups.divide(buffers):
                return None
    found = _partials(aggregation, values, groups, {})
    grouped = zip(items_of(_take(keys, groups.first_rows())), found, strict=False)
    return ((key, Partial(one)) for key, partials in grouped for one in partials or [None])


def _partials(aggregation: Any, values: Any, groups: RowGroups, known: dict[int, Any]) -> Partials:
    """Aggregate a column, or a tuple or dict of columns, and return the partial results of each
    group.

    `known` caches the sums of arrays by their `id`, so that `Sum` and `Mean` of one column share
    them.
    """
    cls = type(aggregation)
    if cls is Count:
        return [[size] for size in groups.sizes()]
    if type(values) is Column and isinstance(table := values.data, pa.Table | pa.RecordBatch):
        named = zip(table.schema.names, table.columns, strict=True)
        columns = {name: Column(column, values.length) for name, column in named}
        values = columns if 0 < len(columns) == table.num_columns else values
    if type(values) is not Column and cls in (Aggregate, Sum, Mean):
        layout, parts = aggregation._split(values)
        found = [_partials(one, part, groups, known) for one, part in parts]
        return [as_rows(layout, of_group) for of_group in zip(*found, strict=True)]
    array: Any = _array_of(values) if type(values) is Column else None
    if (buffers := _buffers_of(array)) is not None:
        is_number = _is_number(array.type)
        if cls in (Sum, Mean) and is_number:
            if id(array) not in known:
                known[id(array)] = array, _scaled(groups.sums(buffers), array.type)
            _, sums = known[id(array)]
            return [one[1:] if cls is Sum or not one[0] else [tuple(one)] for one in sums]
        is_ordered = is_number or types.is_temporal(array.type)
        if cls in (Min, Max) and aggregation.key is None and is_ordered:
            best = items_of(_take(values, groups.best_rows(buffers, cls is Max)))
            return [aggregation._fold([value]) for value in best]
    return list(map(aggregation._fold, groups.gather(items_of(values))))


def _scaled(sums: Partials, kind: Any) -> Partials:
    if types.is_decimal(kind):
        for one in sums:
            one[1:] = [Decimal(f"{part}E{-kind.scale}") for part in one[1:]]
    return sums


def _is_number(kind: Any) -> bool:
    tests = (types.is_integer, types.is_floating, types.is_decimal, types.is_boolean)
    return any(test(kind) for test in tests)


def _array_of(column: Column) -> Any:
    """Return a column as a single Arrow array, or None if it is not Arrow data or too large for
    one."""
    data = column.data
    if isinstance(data, pa.ChunkedArray) and data.nbytes < 1 << 30:  # offsets have 31 bits
        return data.chunk(0) if data.num_chunks == 1 else data.combine_chunks()
    return data if isinstance(data, pa.Array) else None


def _buffers_of(array: Any) -> row_groups.Column | None:
    """Describe the buffers of an Arrow array for the compiled `RowGroups`; return None if that does
    not support the array's type."""
    if array is None:
        return None
    kind, name = array.type, str(array.type)
    if name in ("bool", "int8", "int16", "uint8", "uint16", "uint32", "float"):
        return _buffers_of(array.cast(pa.float64() if name == "float" else pa.int64()))
    if name.removeprefix("large_") in ("string", "binary"):
        layout = "text", 8 if name.startswith("large_") else 4
    elif name == "double":
        layout = "float", 8
    elif name.startswith(("int32", "int64", "decimal128", "date", "time", "duration")):
        layout = "integer", kind.bit_width // 8
    else:
        return None
    validity, *buffers = array.buffers()
    return row_groups.Column(
        *layout, [validity if array.null_count else None, *buffers], array.offset
    )


def _take(tree: Any, rows: bytearray) -> Any:
    """Select the rows with these 32-bit indexes from a column or a tuple of columns. Constants stay
    as they are."""
    if type(tree) is tuple:
        return tuple(_take(part, rows) for part in tree)
    indices = pa.Array.from_buffers(pa.uint32(), len(rows) // 4, [None, pa.py_buffer(rows)])
    return tree if tree.length is None else Column(tree.data.take(indices), len(indices))
