"""Restores the identity of objects that were encoded more than once.

The bytes of a value do not show which of its strings, numbers or table rows are the same object,
nor what it shares with a variable that another encoder has written. So an encoder lists every
object in the order in which a decoder makes it; an index in that list is a *position*. The
positions of one object form a *group*. A worker uses the first object of a group for all of them.

A string or number that occurs only in very large tables gets no group: it is no sentinel, since the
job has no name for it, and its groups would take ten times as long as the encoding.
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
        """Return the positions of objects with several references: outside of very large tables,
        and inside them."""
        is_shared = map(gt, map(sys.getrefcount, self.items), repeat(_UNSHARED_REFERENCES))
        outside, inside = list(compress(count(), is_shared)), []
        for span in self._bulk:
            cells = slice(bisect_left(outside, span.start), bisect_left(outside, span.stop))
            inside += outside[cells]
            del outside[cells]
        return [one for one in outside if id(self.items[one]) not in _SINGLETONS], inside

    def at(self, positions: list[int]) -> Iterator[Any]:
        """Return the objects at these positions."""
        return map(self.items.__getitem__, positions)


class Sharing(Record):
    """The groups of all values of a program."""

    links: Mapping[str, tuple[bytes, bytes]] = {}
    """For each encoder, arrays of the positions that have a group, and of those groups."""
    views: array_views.Views = {}  # noqa: RUF012
    """The groups that are arrays with a common base."""


def find_sharing(lists: Mapping[str, ObjectList]) -> Sharing:
    """Return the groups in the objects of several encoders."""
    arrays = {key: array_views.array_positions(one.items) for key, one in lists.items()}
    views = array_views.find_views(one for key in lists for one in lists[key].at(arrays[key]))
    candidates = {key: one.candidates() for key, one in lists.items()}
    named = {id(one): one for key in lists for one in lists[key].at(candidates[key][0])}
    positions, ids = {}, {}
    for key, (outside, inside) in candidates.items():
        cells = _cells_with_identity(lists[key], inside, named)
        positions[key] = sorted([*{*outside, *arrays[key]}, *cells])
        ids[key] = list(map(id, lists[key].at(positions[key])))

    occurrences = Counter(chain.from_iterable(ids.values()))
    shared = (key for key, times in occurrences.items() if times > 1 or key in views)
    groups = dict(zip(shared, count(_INTERNED + 1)))
    groups |= {key: _INTERNED for key, one in named.items() if _is_interned(one)}
    links = {key: _links(positions[key], list(map(groups.get, ids[key]))) for key in lists}
    return Sharing(links, {groups[key]: view for key, view in views.items()})


def _cells_with_identity(objects: ObjectList, cells: list[int], named: dict[int, Any]) -> list[int]:
    """Return the cells with a container, with an object that is `named` elsewhere, or with NaN."""
    return [
        position
        for position, one in zip(cells, objects.at(cells), strict=True)
        if type(one) not in ATOMS or id(one) in named or one != one
    ]


def _is_interned(value: Any) -> bool:
    """Return whether a value is an interned string. A copy is interned to test that."""
    return type(value) is str and len(value) < 256 and sys.intern((value + " ")[:-1]) is value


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

    def links(self, key: str) -> tuple[array[int], array[int]]:
        """Return the positions of one encoder that have a group, and those groups."""
        positions, groups = self._sharing.links.get(key, (b"", b""))
        return array("I", positions), array("I", groups)

    def resolve(self, group: int, made: Any) -> Any:
        """Return the object of a group. If it has none yet, it gets the one that was just made."""
        if group == _INTERNED:
            return sys.intern(made)
        if group in self._sharing.views and group not in self.by_group:
            number, layout = self._sharing.views[group]
            if number not in self._bases:
                self._bases[number] = array_views.make_base(layout)
            made = array_views.make_view(made, self._bases[number], layout)
        return self.by_group.setdefault(group, made)

    def adopt(self, key: str, objects: list[Any]) -> bool:
        """Give the groups of a variable the objects of the worker's own, equal value.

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
        """The `id`s of earlier objects that replace new ones, and must not be filled again."""
        self._shared = shared or SharedObjects(Sharing())
        self._positions, self._groups = self._shared.links(key)
        self._position = 0
        self._next = 0
        """Index of the first link at or after `_position`."""

    def link(self, made: Any) -> Any:
        """Return the object for the next position."""
        position = self._position
        self._position += 1
        if self._next == len(self._positions) or self._positions[self._next] != position:
            return made
        group = self._groups[self._next]
        self._next += 1
        if group in self._shared.by_group:
            self.complete.add(id(self._shared.by_group[group]))
        return self._shared.resolve(group, made)

    def link_all(self, items: list[Any]) -> bool:
        """Replace the objects for the next positions in place; return whether any has changed."""
        start, first = self._position, self._next
        self._position += len(items)
        self._next = bisect_left(self._positions, self._position, first)
        has_changed = False
        for link in range(first, self._next):
            index = self._positions[link] - start
            shared = self._shared.resolve(self._groups[link], items[index])
            if shared is not items[index]:
                items[index], has_changed = shared, True
        return has_changed
