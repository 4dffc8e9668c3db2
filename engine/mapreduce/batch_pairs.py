"""Converts what `map_batch` yields to pairs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from decimal import Decimal
from itertools import chain
from typing import Any

from engine.mapreduce.aggregations import Aggregate
from engine.mapreduce.batch_aggregation import aggregate_batch
from engine.mapreduce.columns import Column, columns_of, items_of, length_of, tree_of
from engine.mapreduce.job import Job, Pair, has_method
from engine.mapreduce.outputs.output_notes import KEY_TYPES, notes_of

KEY_ITEMS_MAX = 16
"""Number of items of a tuple key whose types are compared between batches."""


def pairs_of_columns(yielded: Any, job: Job) -> Iterator[Pair]:
    """Convert the (keys, values) columns that one call of `map_batch` yields to (key, value)
    pairs."""
    if not isinstance(yielded, Iterator | list):
        what = type(yielded).__name__ if yielded is not None else "None"
        raise TypeError(f"it returned {what}; write `yield keys, values` instead")
    return chain.from_iterable(_convert(yielded, job))


def _convert(yielded: Iterable[Any], job: Job) -> Iterator[Iterable[Pair]]:
    notes, key_types = notes_of(job), dict[tuple[int, int], set[str]]()
    checked = KEY_ITEMS_MAX if has_method(job, "reduce") else 0
    for item in yielded:
        if not isinstance(item, tuple) or len(item) != 2:
            raise TypeError(
                f"it yielded a {type(item).__name__}, not two columns; write `yield keys, values`, "
                "or `yield None, table` for rows without a key"
            )
        if type(item[0]) in (str, int, float) and type(item[1]) in (str, int, float):
            yield [item]
            continue
        both = keys, values = tree_of(item[0], is_key=True), tree_of(item[1], is_key=False)
        line = getattr(getattr(yielded, "gi_frame", None), "f_lineno", 0)
        for index, column in enumerate(columns_of(keys)[:checked]):
            if name := _type_name(column):
                key_types.setdefault((line, index), set()).add(name)
        if (length := length_of(both)) is None:
            are_alike = type(keys) is type(values) is tuple and len(keys) == len(values)
            if are_alike and not isinstance(job.reduce, Aggregate):
                raise TypeError(
                    "it yielded two tuples, which may be columns or one pair; write `yield "
                    "list(keys), list(values)` for columns, or `yield [key], [value]` for one pair"
                )
            yield [item]
        elif length:
            yield aggregate_batch(job.reduce, keys, values, length) or items_of(both)
    for (line, index), names in key_types.items():
        place = f"{type(job).__name__}, line {line}" if line else type(job).__name__
        notes[f"{KEY_TYPES}{place}:{index}:{','.join(sorted(names))}"] = 1


def _type_name(column: Column) -> str:
    """Return the type of the keys in an Arrow column, or "" if it has only nulls and NaN. A list or
    a constant gives "" too, since it has no type of its own."""
    if column.length is None or type(keys := column.data) is list or keys.null_count == len(keys):
        return ""
    rows = (row for row in range(len(keys)) if keys[row].is_valid)
    found = (key for row in rows for key in items_of(Column(keys[row : row + 1], 1)))
    if (key := next((key for key in found if key is not None and key == key), None)) is None:
        return ""
    if isinstance(key, datetime):
        return "datetime" if key.tzinfo is None else "datetime with time zone"
    if type(key) in (int, float, Decimal):
        return "number"
    return "timedelta" if isinstance(key, timedelta) else type(key).__name__
