"""Hashes a large container column by column, which is far faster than object by object.

A *column* is a list of corresponding objects at the same depth. In `[{"a": 1}, {"a": 2}]`, the two
dicts form one column, their keys `"a", "a"` a second, and their values `1, 2` a third.
"""

from __future__ import annotations

import copyreg
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from hashlib import sha256
from itertools import chain, compress, count, repeat
from operator import eq, is_, methodcaller
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.loading.introspection import is_user_module
from engine.mapreduce.loading.plain_trees import ATOMS, sorted_set

_SLICE_ITEMS = 1024
_PRINTED_MODULES = ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid")
"""Modules whose objects are hashed by their `repr`, because it shows their whole value."""
_COPY_METHODS = ("__reduce_ex__", "__reduce__", "__new__")


class TableDigest:
    """Hash of one large container. The constructor computes it, and leaves the result in `hash`."""

    def __init__(self, table: Any) -> None:
        self.hash = sha256()
        self.others: list[Any] = []
        """The classes and objects that the hash does not cover, which the caller must encode."""
        self._pack = msgpack.Packer(default=hex, unicode_errors="surrogatepass").pack
        self._numbers: dict[int, int] = {}
        """For each mutable object that was hashed, the sequence number of its first occurrence, by
        `id`."""
        self._numbered: list[Any] = []
        """References to the objects in `_numbers`, which keep their `id`s from being reused."""
        self._columns = deque([[table]])
        while self._columns:
            self._add_column(self._columns.popleft())

    def _add_atoms(self, atoms: list[Any]) -> None:
        for start in range(0, len(atoms), _SLICE_ITEMS):
            self.hash.update(self._pack(atoms[start : start + _SLICE_ITEMS]))

    def _add_column(self, column: list[Any]) -> None:
        """Hash a list of objects: first the type of each object, and then, type by type, all
        objects of that type at once."""
        if ATOMS.issuperset(map(type, column)):
            self._add_atoms(column)
            return
        kinds = list(map(type, column))
        indexes = {kind: index for index, kind in enumerate(dict.fromkeys(kinds))}
        self.others += indexes
        self._add_atoms(list(map(indexes.get, kinds)))
        for kind in indexes:
            self._add_objects(kind, list(compress(column, map(is_, kinds, repeat(kind)))))

    def _add_objects(self, kind: Any, objects: list[Any]) -> None:
        if kind in ATOMS:
            self._add_atoms(objects)
        elif kind is tuple or (issubclass(kind, tuple) and _is_named_tuple(kind)):
            self._add_items(objects, iter)
        elif kind is list:
            self._add_items(self._unseen(objects), iter)
        elif kind in (set, frozenset):
            self._add_items(self._unseen(objects), sorted_set)
        elif kind in (dict, Counter, OrderedDict, defaultdict):
            tables = self._unseen(objects)
            self._add_items(tables, kind.keys, kind.values)
            if kind is defaultdict:
                self._columns.append([table.default_factory for table in tables])
        elif kind.__module__ in _PRINTED_MODULES and not _has_time_zones(objects):
            self._add_atoms(list(map(repr, objects)))
        elif _is_plain_class(kind):
            self._add_states(list(map(methodcaller("__getstate__"), self._unseen(objects))))
        else:
            self.others += self._unseen(objects)

    def _add_states(self, states: list[Any]) -> None:
        if set(map(type, states)) == {dict}:
            self._add_items(states, dict.keys, dict.values)
        else:
            self._columns.append(states)

    def _add_items(self, containers: list[Any], *readers: Callable[[Any], Iterable[Any]]) -> None:
        """Hash the length of each container, and queue their contents for hashing. Each of the
        `readers`, such as `dict.keys`, is called on every container, and its results are queued
        together as one list."""
        self._add_atoms(list(map(len, containers)))
        for read in readers:
            self._columns.append(list(chain.from_iterable(map(read, containers))))

    def _unseen(self, objects: list[Any]) -> list[Any]:
        """Return the objects that occur for the first time. Repeated objects are hashed here as
        references to their first occurrence."""
        start = len(self._numbered)
        self._numbered += objects
        numbers = list(map(self._numbers.setdefault, map(id, objects), count(start)))
        self._add_atoms(numbers)
        return list(compress(objects, map(eq, numbers, count(start))))


def _is_named_tuple(kind: type) -> bool:
    return hasattr(kind, "_fields") and not kind.__dictoffset__


def _has_time_zones(objects: list[Any]) -> bool:
    """Return whether any of these objects has a `tzinfo` from a third-party library. The `repr` of
    such a time zone may contain a memory address."""
    kinds = {type(getattr(value, "tzinfo", None)) for value in objects}
    return any(kind.__module__ not in ("builtins", "datetime", "zoneinfo") for kind in kinds)


def _is_plain_class(kind: type) -> bool:
    """Return whether this is one of the user's classes, and does not customize how it is pickled,
    so that `__getstate__` returns the whole state of its instances."""
    if not is_user_module(kind.__module__) or kind in copyreg.dispatch_table:
        return False
    return all(getattr(kind, name) is getattr(object, name) for name in _COPY_METHODS)
