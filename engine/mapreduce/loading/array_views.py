"""Lets arrays that share a base in the program share one in a worker.

A *view* such as `table[3]` shows a part of the memory of its *base*, here `table`. Each view is
sent with its own items, so one row of a large array stays small. A worker allocates an empty base,
and fills only the parts that its views show.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable
from itertools import compress, count
from typing import Any

from engine.mapreduce.loading.array_recipes import is_plain_array, make_array
from engine.mapreduce.loading.mapped_arrays import Regions, address_of, is_array, owners_of
from engine.record import Record


class ViewLayout(Record):
    """The shape of a base, and the place of a view in it."""

    base_shape: tuple[int, ...]
    base_dtype: Any
    base_order: str
    offset: int
    strides: tuple[int, ...]
    is_base: bool


Views = dict[int, tuple[int, ViewLayout]]
"""Maps the `id` or the group of a view to the number of its base and to its layout."""


def array_positions(objects: list[Any]) -> list[int]:
    """Return the indexes of the arrays that may share memory in a worker."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return []
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, numpy.ndarray)}
    if not kinds:
        return []
    return list(compress(count(), map(kinds.__contains__, map(type, objects))))


def is_copied_on_write(owners: Iterable[Any]) -> bool:
    """Return whether one of these objects is a frame that copies shared memory before a write.

    A worker's frame would not know that its memory is shared.
    """
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return False
    if not any(issubclass(type(owner), pandas.Series | pandas.DataFrame) for owner in owners):
        return False
    major_version = int(pandas.__version__.partition(".")[0])
    return major_version >= 3 or getattr(pandas.options.mode, "copy_on_write", False) is True


def find_views(arrays: Iterable[Any]) -> Views:
    """Return the arrays in private memory that share their base with another one, by `id`."""
    families: dict[int, dict[int, Any]] = defaultdict(dict)
    for array in arrays:
        families[id(base_of(array))][id(array)] = array
    views, regions = {}, Regions()
    shared = (family for family in families.values() if len(family) > 1)
    for number, family in enumerate(shared):
        for key, array in family.items():
            layout = layout_of(array)
            if layout and regions.find(array)[0] is None:
                views[key] = number, layout
    return views


def base_of(array: Any) -> Any:
    """Return the base of a view, or the array itself if it is no view."""
    return next(filter(is_array, reversed(owners_of(array))))


def layout_of(array: Any) -> ViewLayout | None:
    """Return the layout of an array, or None if a worker cannot repeat it."""
    base = base_of(array)
    if not is_plain_array(array) or not is_plain_array(base):
        return None
    offset = address_of(array) - address_of(base)
    if base.flags.forc:  # contiguous, in Fortran's or C's order
        order = "F" if base.flags.fnc else "C"
        return ViewLayout(base.shape, base.dtype, order, offset, array.strides, array is base)
    if base.flags.owndata:  # it has no gaps, but its axes are in another order
        return ViewLayout((base.size,), base.dtype, "C", offset, array.strides, is_base=False)
    return None


def make_base(layout: ViewLayout) -> Any:
    """Return an empty base, whose pages take no memory until they are written."""
    return sys.modules["numpy"].zeros(layout.base_shape, layout.base_dtype, layout.base_order)


def make_view(like: Any, base: Any, layout: ViewLayout) -> Any:
    """Return a view of a base, with the class, shape and item type of another array."""
    if layout.is_base and type(like) is type(base):
        return base
    return make_array(type(like), like.shape, like.dtype, base, layout.offset, layout.strides)
