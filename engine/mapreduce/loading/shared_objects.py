"""Makes references that lead to one object in the program also lead to one object in a worker.

The encoded bytes of a value do not show which of its strings, numbers or table rows are the same
object. Nor do they show what the value shares with a variable that another encoder has written.

So each encoder lists all objects in the order in which the decoder will create them. An index in
that list is a *position*. All positions that hold the same object form a *group*, and a *link* is a
position together with the number of its group. A worker uses the first object that it creates for a
group at all positions of that group.

For example, take the variables `a = [1.5]` and `b = (2.5, a)` of an imported module. Their lists
are `1.5, a` and `2.5, 1.5, a, b`. The group of `a` consists of position 1 in the first list and
position 2 in the second.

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
"""A container with at least this many items counts as a very large table. To save time, the
identity of strings and numbers that occur only in such tables is not preserved."""
_SINGLETONS = frozenset(map(id, (None, True, False, "", b"", (), *range(-5, 257))))
"""The `id`s of the objects that exist only once in any Python process, so that their identity needs
no restoring."""
_UNSHARED_REFERENCES = next(map(sys.getrefcount, [object()])) + 1
"""The reference count that `ObjectList.candidates` sees for an object which only one container
holds. An object with a higher count may be shared."""
_INTERNED = 1
"""The number that `Sharing` gives to every interned string, instead of a number of its own. The
worker interns such a string too, so that it is the same object as an equal constant in the worker's
code."""


class ObjectList:
    """All objects that one encoder has written, in the order in which the decoder will create them.
    None takes the place of an object whose identity a worker must not restore."""

    def __init__(self, *objects: Any) -> None:
        self.items = list(objects)
        self._bulk: list[range] = []
        """The ranges of `items` that hold the contents of containers with `BULK_ITEMS_MIN` or more
        items."""

    def add_cells(self, cells: Collection[Any]) -> None:
        """Append `cells`, which are the items of a container, or all objects at one depth of a
        nested container. If there are `BULK_ITEMS_MIN` or more, their range is recorded in `_bulk`.
        """
        if len(cells) >= BULK_ITEMS_MIN:
            self._bulk.append(range(len(self.items), len(self.items) + len(cells)))
        self.items += cells

    def truncate(self, size: int) -> None:
        """Remove all objects after the first `size`."""
        del self.items[size:]
        self._bulk = [span for span in self._bulk if span.start < size]

    def candidates(self) -> tuple[list[int], list[int]]:
        """Return the indexes of the objects to which more than one reference may lead, judging by
        their reference counts.

        The result is two lists. The second has the items of very large containers (`BULK_ITEMS_MIN`
        or more items), and the first has all other objects.
        """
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
        """Return the objects at these indexes of the list."""
        return map(self.items.__getitem__, positions)


class Sharing(Record):
    """Tells a worker which of the objects that it decodes were one and the same object in the
    program. Each such object has a group number."""

    links: Mapping[str, tuple[bytes, bytes]] = {}
    """For each encoder, two packed arrays of equal length: the indexes of its shared objects in
    decoding order, and the group number of each."""
    views: array_views.Views = {}  # noqa: RUF012
    """For each shared object that is a NumPy view, by the object's number: a number for the array
    that owns its memory, and its position in that array."""


def find_sharing(lists: Mapping[str, ObjectList]) -> Sharing:
    """Find the objects that occur more than once in `lists`, which has the objects that each
    encoder has written. Number them, and return where each number occurs, so that a worker creates
    each of them only once.

    Interned strings, and NumPy arrays that share their memory, are recorded too.
    """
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
    """Return those of the indexes `cells` whose objects must keep their identity in a worker.
    `cells` are indexes into `objects`, and point to items of very large containers.

    To save time, a plain string or number is selected only if it is NaN, or if its `id` is in
    `named`, the objects that also occur outside of such containers. All other objects are selected.
    """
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
    """Pack two parallel lists into the bytes of two arrays: the indexes of objects in decoding
    order (`positions`), and the number that identifies each shared object (`groups`). An index
    whose number is None is not shared, and is left out."""
    linked = array("I", compress(positions, groups))
    return linked.tobytes(), array("I", filter(None, groups)).tobytes()


class SharedObjects:
    """A worker's table of the objects to which several references lead, by the number that the
    program has given to each (its *group*). It is filled while the program's variables are decoded.
    """

    def __init__(self, sharing: Sharing) -> None:
        self._sharing = sharing
        self.by_group: dict[int, Any] = {}
        self._bases: dict[int, Any] = {}
        """The arrays that hold the memory of views, by their number in `Sharing.views`."""

    def links(self, key: str) -> tuple[array[int], array[int]]:
        """Return where the output of one encoder has objects to which several references lead:
        their indexes in decoding order, and the number that identifies each object. `key` is a key
        of `Sharing.links`."""
        positions, groups = self._sharing.links.get(key, (b"", b""))
        return array("I", positions), array("I", groups)

    def resolve(self, group: int, made: Any) -> Any:
        """Return the worker's single instance of the shared object with the number `group`. `made`
        is a copy of it that was just decoded, which becomes that instance if there is none yet."""
        if group == _INTERNED:
            return sys.intern(made)
        if group in self._sharing.views and group not in self.by_group:
            number, layout = self._sharing.views[group]
            if number not in self._bases:
                self._bases[number] = array_views.make_base(layout)
            made = array_views.make_view(made, self._bases[number], layout)
        return self.by_group.setdefault(group, made)

    def adopt(self, key: str, objects: list[Any]) -> bool:
        """Register the objects of a variable whose value the worker keeps from its own import.
        Variables that are decoded later will then share these objects wherever they do in the
        program.

        `key` names the variable. Its value must equal the program's, and `objects` lists the
        objects in it in the order of encoding. Returns False, and changes nothing, if the worker
        has separate objects where the program has one.
        """
        try:
            with self.undone_on_error():
                for position, group in zip(*self.links(key), strict=True):
                    self._adopt(group, objects[position], is_whole=position == len(objects) - 1)
        except _NotShared:
            return False
        return True

    def _adopt(self, group: int, own: Any, *, is_whole: bool) -> None:
        """Register `own`, an object from the worker's own import, as the shared object with the
        number `group`. `is_whole` is True if it is a variable's value itself, and not nested in
        one.

        Raises _NotShared if another object is already registered under that number, unless `own` is
        a string, number or tuple nested in a value. It is also raised for a NumPy view that does
        not share memory as it does in the program.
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
        """If the `with` block raises, forget the shared objects that it has registered, since they
        may be only partly decoded."""
        sizes = [(table, len(table)) for table in (self.by_group, self._bases)]
        try:
            yield
        except Exception:
            for table, size in sizes:
                while len(table) > size:
                    table.popitem()
            raise


class _NotShared(Exception):
    """Raised if the worker has two separate objects where the program has a single one."""


class Linker:
    """Restores shared references for one decoder. It counts the objects that the decoder creates,
    and replaces each duplicate by the object that the worker already has."""

    def __init__(self, shared: SharedObjects | None = None, key: str = "") -> None:
        self.complete: set[int] = set()
        """The `id`s of existing objects that have replaced a newly decoded duplicate. The decoder
        must not add their contents a second time."""
        self._shared = shared or SharedObjects(Sharing())
        self._positions, self._groups = self._shared.links(key)
        self._position = 0
        self._next_link = 0
        """Index into `_positions` of the next shared object that the decoder will create."""

    def link(self, made: Any) -> Any:
        """Take the next object that the decoder has created, and return the object to use for it:
        the existing one if it is shared, and otherwise `made` itself."""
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
        """Take the next objects that the decoder has created, and replace the shared ones in
        `items` by the existing objects. Return whether any was replaced."""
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
