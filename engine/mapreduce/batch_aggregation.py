"""Aggregates the columns of a batch in compiled code, so that only its groups become pairs.

The values of these pairs are exact partial results, so the output is that of one pair for each row.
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
"""Rows for each group from which grouping pays for one column of ints or floats, which the table
of a worker also adds in compiled code."""

Partials = list[list[Any]]
"""The partial results of each group."""


def aggregate_batch(aggregation: Any, keys: Any, values: Any, rows: int) -> Iterable[Pair] | None:
    """Return few pairs for two trees of columns, or None if their rows should be the pairs."""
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
    """Return the partial results of a tree. `known` has arrays with their sums, by their ids."""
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
    """Return a column as one array of Arrow, or None."""
    data = column.data
    if isinstance(data, pa.ChunkedArray) and data.nbytes < 1 << 30:  # offsets have 31 bits
        return data.chunk(0) if data.num_chunks == 1 else data.combine_chunks()
    return data if isinstance(data, pa.Array) else None


def _buffers_of(array: Any) -> row_groups.Column | None:
    """Return an array for the kernel, or None if that does not take its type."""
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
    """Return a tree of arrays and constants with only some rows."""
    if type(tree) is tuple:
        return tuple(_take(part, rows) for part in tree)
    indices = pa.Array.from_buffers(pa.uint32(), len(rows) // 4, [None, pa.py_buffer(rows)])
    return tree if tree.length is None else Column(tree.data.take(indices), len(indices))
