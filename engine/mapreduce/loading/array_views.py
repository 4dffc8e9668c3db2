"""Makes NumPy arrays that share memory in the program also share memory in a worker.

A *view* such as `table[3]` shows part of the memory of its *base*, here `table`. Each view is sent
with only its own items, so sending one row of a large array stays cheap. The worker allocates an
empty base, and fills only the parts that the views cover.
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
    """The position of a NumPy view in the array that owns its memory (the base), and the shape,
    item type and order of that base."""

    base_shape: tuple[int, ...]
    base_dtype: Any
    base_order: str
    offset: int
    strides: tuple[int, ...]
    is_base: bool


Views = dict[int, tuple[int, ViewLayout]]
"""Says for each NumPy view which array owns its memory (a number for that base array), and where in
that array the view lies.

In the program, the key is the view's `id`. For a worker, the key is the number that
`shared_objects` has given to the view.
"""


def array_positions(objects: list[Any]) -> list[int]:
    """Return the indexes of the NumPy arrays in `objects`."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return []
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, numpy.ndarray)}
    if not kinds:
        return []
    return list(compress(count(), map(kinds.__contains__, map(type, objects))))


def is_copied_on_write(owners: Iterable[Any]) -> bool:
    """Return whether one of these objects is a pandas `DataFrame` or `Series` in copy-on-write
    mode.

    The arrays of such an object must not share memory in a worker. The worker's pandas would not
    know that they do, and would write to them without making a copy first.
    """
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return False
    if not any(issubclass(type(owner), pandas.Series | pandas.DataFrame) for owner in owners):
        return False
    major_version = int(pandas.__version__.partition(".")[0])
    return major_version >= 3 or getattr(pandas.options.mode, "copy_on_write", False) is True


def find_views(arrays: Iterable[Any]) -> Views:
    """Find those of the NumPy `arrays` that share their memory with another one of them. Return a
    dict from the `id` of each to (a number for the array that owns the memory, its position in that
    array).

    Arrays in mapped files or shared memory are left out, and so are those that a worker could not
    re-create as views.
    """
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
    """Return the NumPy array that owns the memory of a view, such as `table` for `table[3]`, or the
    array itself if it is no view."""
    return next(filter(is_array, reversed(owners_of(array))))


def layout_of(array: Any) -> ViewLayout | None:
    """Return where an array lies in the memory of its base array, or None if a worker could not
    re-create it as such a view."""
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
    """Allocate the zero-filled array that will hold the memory of some views. Its pages take no
    memory until they are written."""
    return sys.modules["numpy"].zeros(layout.base_shape, layout.base_dtype, layout.base_order)


def make_view(like: Any, base: Any, layout: ViewLayout) -> Any:
    """Return a view into `base` at the position that `layout` gives, with the class, shape and item
    type of the array `like`."""
    if layout.is_base and type(like) is type(base):
        return base
    return make_array(type(like), like.shape, like.dtype, base, layout.offset, layout.strides)
