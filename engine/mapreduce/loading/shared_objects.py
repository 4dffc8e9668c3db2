"""Sharing: restores the identity of objects that were encoded more than once.

The bytes of a value do not show which of its strings, numbers or table rows are the same object,
nor what it shares with a variable that another encoder has written. So an encoder lists every
object in the order in which a decoder makes it; an index in that list is a *position*. The
positions of one object form a *group*, and a *link* is a position with the number of its group.
A worker uses the first object of a group for all of its positions.

For example, `a = [1.5]` and `b = (2.5, a)` in an imported module have the lists `1.5, a` and
`2.5, 1.5, a, b`. The group of `a` has position 1 of the first list and position 2 of the second.

A string or number that occurs only in very large tables gets no group. The job has no name for it,
so it cannot be a sentinel, and finding such groups would take ten times as long as the encoding.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, compress, count, repeat
from operator import gt
from typing import Any

from engine.mapreduce.loading import array_views
from engine.mapreduce.loading.plain_trees import ATOMS
from engine.record import Record

BULK_ITEMS_MIN = 100_000
"""Number of cells from which a table is very large."""
_SINGLETONS = frozenset(map(id, (None, True, False, "", b"", (), *range(-5, 257))))
"""Objects that Python has only once."""
_UNSHARED_REFERENCES = next(map(sys.getrefcount, [object()])) + 1
"""Reference count of an object that has one position, and one owner in the program."""
_INTERNED = 1
"""The group of all interned strings. A worker interns them too, as Python does those in code."""


class ObjectList:
    """The objects of one encoder by position; None for those that a worker must not share."""

    def __init__(self, *objects: Any) -> None:
        self.items = list(objects)
        self._bulk: list[range] = []
        """The positions of the cells of very large tables."""

    def add_cells(self, cells: Collection[Any]) -> None:
        """Add the contents of a container, or of one level of a table."""
        if len(cells) >= BULK_ITEMS_MIN:
            self._bulk.append(range(len(self.items), len(self.items) + len(cells)))
        self.items += cells

    def truncate(self, size: int) -> None:
        """Keep only the first objects."""
        del self.items[size:]
        self._bulk = [span for span in self._bulk if span.start < size]

    def candidates(self) -> tuple[list[int], list[int]]:
        """Return the positions that may need a group, since their objects have several references:
        those outside of very large tables, and those inside."""
        is_shared = map(gt, map(sys.getrefcount, self.items), repeat(_UNSHARED_REFERENCES))
        outside = list(compress(count(), is_shared))
        inside = []
        for span in self._bulk:
            cells = slice(bisect_left(outside, span.start), bisect_left(outside, span.stop))
            inside += outside[cells]
            del outside[cells]
        outside = [position for position in outside if id(self.items[position]) not in _SINGLETONS]
        return outside, inside

    def at(self, positions: list[int]) -> Iterator[Any]:
        """Return the objects at these positions."""
        return map(self.items.__getitem__, positions)


class Sharing(Record):
    """The groups of all values of a program."""

    links: Mapping[str, tuple[bytes, bytes]] = {}
    """The links of each encoder, as two arrays: the positions, and their groups."""
    views: array_views.Views = {}  # noqa: RUF012
    """The base and layout of each group that is a view of an array."""


def find_sharing(lists: Mapping[str, ObjectList]) -> Sharing:
    """Return the groups in the objects of several encoders."""
    arrays = {key: array_views.array_positions(lists[key].items) for key in lists}
    views = array_views.find_views(view for key in lists for view in lists[key].at(arrays[key]))
    outside, inside = {}, {}
    for key, objects in lists.items():
        outside[key], inside[key] = objects.candidates()
    named = {id(value): value for key in lists for value in lists[key].at(outside[key])}
    positions, ids = {}, {}
    for key, objects in lists.items():
        cells = _cells_with_identity(objects, inside[key], named)
        positions[key] = sorted([*{*outside[key], *arrays[key]}, *cells])
        ids[key] = list(map(id, objects.at(positions[key])))

    occurrences = Counter(chain.from_iterable(ids.values()))
    shared = (id_ for id_, times in occurrences.items() if times > 1 or id_ in views)
    groups = dict(zip(shared, count(_INTERNED + 1)))
    groups |= {id_: _INTERNED for id_, value in named.items() if _is_interned(value)}
    links = {key: _links(positions[key], list(map(groups.get, ids[key]))) for key in lists}
    return Sharing(links, {groups[id_]: view for id_, view in views.items()})


def _cells_with_identity(objects: ObjectList, cells: list[int], named: dict[int, Any]) -> list[int]:
    """Return the cells of very large tables whose identity matters: those with a container, with
    NaN, or with an object that also occurs outside of such tables (`named`, by `id`)."""
    return [
        position
        for position, value in zip(cells, objects.at(cells), strict=True)
        if type(value) not in ATOMS or id(value) in named or value != value
    ]


def _is_interned(value: Any) -> bool:
    """Return whether a value is a short interned string."""
    if type(value) is not str or len(value) >= 256:
        return False
    copy = (value + " ")[:-1]  # interning the value itself would make the answer True
    return sys.intern(copy) is value


def _links(positions: list[int], groups: list[int | None]) -> tuple[bytes, bytes]:
    """Return the positions that have a group, and their groups."""
    linked = array("I", compress(positions, groups))
    return linked.tobytes(), array("I", filter(None, groups)).tobytes()


class SharedObjects:
    """The object of each group in a worker."""

    def __init__(self, sharing: Sharing) -> None:
        self._sharing = sharing
        self.by_group: dict[int, Any] = {}
        self._bases: dict[int, Any] = {}
        """The arrays that hold the memory of views, by their number in `Sharing.views`."""

    def links(self, key: str) -> tuple[array[int], array[int]]:
        """Return the positions of one encoder that have a group, and those groups."""
        positions, groups = self._sharing.links.get(key, (b"", b""))
        return array("I", positions), array("I", groups)

    def resolve(self, group: int, made: Any) -> Any:
        """Return the object of a group. The first object that is `made` for it becomes that."""
        if group == _INTERNED:
            return sys.intern(made)
        if group in self._sharing.views and group not in self.by_group:
            number, layout = self._sharing.views[group]
            if number not in self._bases:
                self._bases[number] = array_views.make_base(layout)
            made = array_views.make_view(made, self._bases[number], layout)
        return self.by_group.setdefault(group, made)

    def adopt(self, key: str, objects: list[Any]) -> bool:
        """Use the `objects` of the worker's own, equal value for the groups of a variable.

        Returns False, and changes nothing, if that value lacks some of the program's sharing.
        """
        try:
            with self.undone_on_error():
                for position, group in zip(*self.links(key), strict=True):
                    self._adopt(group, objects[position], is_whole=position == len(objects) - 1)
        except _NotShared:
            return False
        return True

    def _adopt(self, group: int, own: Any, *, is_whole: bool) -> None:
        """Use the worker's own object for a group; `is_whole` if it is the variable's value.

        Raises _NotShared if the group already has another object, or its view another base.
        """
        if group == _INTERNED:
            return
        # Which equal constants inside a value are one object is up to the compiler.
        is_constant = not is_whole and (type(own) in ATOMS or type(own) is tuple)
        if self.by_group.setdefault(group, own) is not own and not is_constant:
            raise _NotShared
        if group in self._sharing.views:
            number, layout = self._sharing.views[group]
            base = array_views.base_of(own)
            if array_views.layout_of(own) != layout:
                raise _NotShared
            can_have_views = base.flags.forc and (base.flags.writeable or own is base)
            if can_have_views and self._bases.setdefault(number, base) is not base:
                raise _NotShared

    @contextmanager
    def undone_on_error(self) -> Iterator[None]:
        """Forget the objects that a block has added if it raises, since they may be incomplete."""
        sizes = [(table, len(table)) for table in (self.by_group, self._bases)]
        try:
            yield
        except Exception:
            for table, size in sizes:
                while len(table) > size:
                    table.popitem()
            raise


class _NotShared(Exception):
    """Two positions of a group have different objects in the worker."""


class Linker:
    """Counts the positions of one decoder, and replaces its objects by those of their groups."""

    def __init__(self, shared: SharedObjects | None = None, key: str = "") -> None:
        self.complete: set[int] = set()
        """The `id`s of the groups' objects that were reused, which must not be filled again."""
        self._shared = shared or SharedObjects(Sharing())
        self._positions, self._groups = self._shared.links(key)
        self._position = 0
        self._next_link = 0
        """Index of the first link at or after `_position`."""

    def link(self, made: Any) -> Any:
        """Return the object for the next position: that of its group, or else the one `made`."""
        position = self._position
        self._position += 1
        if self._next_link == len(self._positions) or self._positions[self._next_link] != position:
            return made
        group = self._groups[self._next_link]
        self._next_link += 1
        if group in self._shared.by_group:
            self.complete.add(id(self._shared.by_group[group]))
        return self._shared.resolve(group, made)

    def link_all(self, items: list[Any]) -> bool:
        """Replace the objects for the next positions in place; return whether any has changed."""
        start, first = self._position, self._next_link
        self._position += len(items)
        self._next_link = bisect_left(self._positions, self._position, first)
        has_changed = False
        for link in range(first, self._next_link):
            index = self._positions[link] - start
            shared = self._shared.resolve(self._groups[link], items[index])
            if shared is not items[index]:
                items[index], has_changed = shared, True
        return has_changed
