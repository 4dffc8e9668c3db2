"""Converts what `map_batch` yields to pairs, and notes likely mistakes for the job's warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice, pairwise
from operator import indexOf, itemgetter
from typing import Any

from engine.kernels.numpy_values import python_scalar
from engine.mapreduce.aggregations import Aggregate
from engine.mapreduce.batch_aggregation import aggregate_batch
from engine.mapreduce.columns import Column, columns_of, items_of, length_of, to_arrow, tree_of
from engine.mapreduce.job import Job, Pair, has_method
from engine.mapreduce.loading.step_classes import place_of
from engine.mapreduce.outputs.arrow_types import follows_from_values
from engine.mapreduce.outputs.output_notes import KEY_TYPES, LOST_TYPE, TWO_TUPLES, notes_of

KEYS_CHECKED = 1024
"""Number of keys of a list whose types are checked. A sample is enough, since libraries give one
type to a whole column."""
KEY_ITEMS_MAX = 16
"""Number of items of a tuple key whose types are compared between batches, to warn if they
change."""


def pairs_of_columns(yielded: Any, job: Job) -> Iterator[Pair]:
    """Convert the (keys, values) columns that one call of `map_batch` yields to (key, value)
    pairs."""
    if not isinstance(yielded, Iterator | list):
        what = type(yielded).__name__ if yielded is not None else "None"
        raise TypeError(f"it returned {what}; write `yield keys, values` instead")
    return chain.from_iterable(_convert(yielded, job))


def _convert(yielded: Iterable[Any], job: Job) -> Iterator[Iterable[Pair]]:
    notes, key_types = notes_of(job), dict[tuple[int, int], set[str]]()
    for item in yielded:
        if not isinstance(item, tuple) or len(item) != 2:
            raise TypeError(
                f"it yielded a {type(item).__name__}, not two columns; write `yield keys, values`, "
                "or `yield None, table` for rows without a key"
            )
        line = getattr(getattr(yielded, "gi_frame", None), "f_lineno", 0)
        if type(item[0]) in (str, int, float) and type(item[1]) in (str, int, float):
            key_types.setdefault((line, 0), set()).add(type(item[0]).__name__)
            yield [item]
            continue
        both = keys, values = tree_of(item[0], is_key=True), tree_of(item[1], is_key=False)
        found = chain.from_iterable(map(_type_names, columns_of(keys)))
        for index, names in enumerate(islice(found, KEY_ITEMS_MAX)):
            key_types.setdefault((line, index), set()).update(names)
        if (length := length_of(both)) is None:
            are_alike = type(keys) is type(values) is tuple and len(keys) == len(values)
            if are_alike and not isinstance(job.reduce, Aggregate):
                notes[TWO_TUPLES] = 1
            yield [item]
        elif length:
            yield aggregate_batch(job.reduce, keys, values, length) or items_of(both)
    for (line, index), names in key_types.items():
        if names:
            notes[f"{KEY_TYPES}{line}.{index}:{','.join(sorted(names))}"] = 1


def noting_lost_types(yielded: Iterable[Any], job: Job) -> Iterator[Any]:
    """Pass on the items that `map_batch` yields, and record a warning if the next step of the
    pipeline will get one of their columns with another type.

    That can happen if that step has `map_batch` but no `batch_columns`, since it then infers the
    types from Python values.
    """
    return map(partial(_note_lost_type, job), yielded)


def _note_lost_type(job: Job, item: Any) -> Any:
    if isinstance(item, tuple) and len(item) == 2 and _next_step_infers_types(job):
        fields = getattr(to_arrow(item[1]), "schema", ())
        if lost := next((one for one in fields if not follows_from_values(one.type)), None):
            column = f"{lost.name!r:.80} that {type(job).__name__} yields"
            notes_of(job)[f"{LOST_TYPE}{column} as {lost.type!s:.80}"] = 1
    return item


def _next_step_infers_types(job: Job) -> bool:
    steps = place.written if (place := place_of(job)) else ()
    later = (second for first, second in pairwise(steps) if type(job).__base__ is first)
    return any(has_method(step, "map_batch") and not step.batch_columns for step in later)


def _type_names(column: Column) -> Iterator[set[str]]:
    """Yield the types of a column's keys, or of each of their items if they are tuples."""
    keys: Any = [column.data] if column.length is None else column.data
    if type(keys) is not list:
        rows = range(len(keys) if keys.null_count < len(keys) else 0)
        first = next((row for row in rows if keys[row].is_valid), 0)
        keys = list(items_of(Column(keys[first : first + 1], 1)))
    keys = [key for key in keys[:: len(keys) // KEYS_CHECKED + 1] if key is not None] or keys
    if (classes := set(map(type, keys))) != {tuple}:
        yield _names_of(keys, classes)
        return
    for index in range(min(map(len, keys))):
        items = list(map(itemgetter(index), keys))
        yield _names_of(items, set(map(type, items)))


def _names_of(keys: list[Any], classes: set[type]) -> set[str]:
    samples = (python_scalar(keys[indexOf(map(type, keys), cls)]) for cls in classes)
    return {_type_name(sample) for sample in samples if sample is not None}


def _type_name(key: Any) -> str:
    """Return the name of a key's type. A subclass gets the name of its built-in base, since keys of
    both compare equal."""
    bases = (one for one in type(key).__mro__[:-1] if one.__module__ in ("builtins", "datetime"))
    zone = "" if getattr(key, "tzinfo", None) is None else " with time zone"
    return next(bases, type(key)).__name__ + zone
