"""Codec for a large table of plain containers, such as parsed JSON, with one call of msgpack.

A *tree* has only dicts, lists, tuples and *atoms*, and no container twice. A *level* lists all its
objects at one depth: below `[{"a": 1}, {"a": 2}]` come the two dicts, and then `1, 2, "a"`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, KeysView
from itertools import chain, islice
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.loading.introspection import instance_attributes

ATOMS = {type(None), bool, int, float, str, bytes}
ITEMS_MIN = 1000
DEPTH_MAX = 8
SHARED_TUPLE_MAX = 4
"""Length up to which a tuple may occur several times, as constants do."""
_KINDS = {*ATOMS, dict, list, tuple}
_TUPLE = msgpack.ExtType(0, b"")
"""First item of an array that stands for a tuple."""


def nan_modules(items: Collection[Any]) -> list[str]:
    """Return the modules whose `nan` is among these atoms. A lookup finds NaN only by identity."""
    return [
        name for name in ("math", "numpy") if getattr(sys.modules.get(name), "nan", ...) in items
    ]


def sorted_set(items: Collection[Any]) -> list[Any]:
    """Return the items of a set in an order that depends on neither hash seed nor addresses."""
    is_ordered = set(map(type, items)) in ({str}, {int}, {bytes})
    return sorted(items) if is_ordered else sorted(items, key=_sort_key)


def _sort_key(value: Any, depth: int = 3) -> str:
    """Return the `repr` of a value, or a description of its parts if that differs between runs."""
    text = repr(value)
    if type(value) in ATOMS:
        return text
    is_set = isinstance(value, set | frozenset)
    if not is_set and " at 0x" not in text and "frozenset({" not in text:
        return text
    name = getattr(value, "__qualname__", type(value).__qualname__)
    if depth == 0:
        return name
    if is_set or isinstance(value, tuple | list):
        parts = list(value)
    else:
        slots = [getattr(value, slot, None) for slot in getattr(value, "__slots__", ())]
        parts = [*instance_attributes(value).values(), *slots]
    keys = [_sort_key(part, depth - 1) for part in parts]
    return f"{name}({', '.join(sorted(keys) if is_set else keys)})"


def is_plain(items: Collection[Any], allowed: set[Any]) -> bool:
    """Return whether all items have one of these types, and none is the `nan` of a library."""
    kinds = set(map(type, items))
    return allowed.issuperset(kinds) and not (float in kinds and nan_modules(items))


def pack_tree(value: Any, known: KeysView[int]) -> tuple[bytes, list[list[Any]]] | None:
    """Return the bytes of a large container, and the objects in it by level, the deepest first.

    Returns None unless it is a tree of plain objects, none of which has a `known` id.
    """
    if len(value) < ITEMS_MIN:
        return None
    levels = [[value]]
    seen: set[int] = set()
    while len(levels) <= DEPTH_MAX and is_plain(levels[-1], _KINDS):
        containers = _containers_in(levels[-1])
        if not containers:
            try:
                return _pack(value), list(reversed(levels[1:]))
            except TypeError:  # an int beyond 64 bits
                return None
        ids = [id(c) for c in containers if type(c) is not tuple or len(c) > SHARED_TUPLE_MAX]
        expected = len(seen) + len(ids)
        seen.update(ids)
        if len(seen) < expected or not known.isdisjoint(ids):  # a container occurs twice
            return None
        levels.append(_values_of(containers) + _keys_of(containers))
    return None


def _pack(value: Any) -> bytes:
    options = {"strict_types": True, "unicode_errors": "surrogatepass"}
    return bytes(msgpack.packb(value, default=lambda items: [_TUPLE, *items], **options))


def unpack_tree(data: bytes, link_all: Callable[[list[Any]], bool]) -> Any:
    """Return the container that `pack_tree` has encoded. See `Linker.link_all`."""
    value = msgpack.unpackb(
        data,
        list_hook=lambda items: tuple(items[1:]) if items and items[0] is _TUPLE else items,
        ext_hook=lambda code, data: _TUPLE,
        strict_map_key=False,
        unicode_errors="surrogatepass",
    )
    top = [value]
    _link_contents(top, link_all)
    return top[0]


def _link_contents(level: list[Any], link_all: Callable[[list[Any]], bool]) -> bool:
    """Replace the objects below a level by their shared ones; return whether any has changed.

    In that case the level gets new containers, since tuples and keys cannot change in place.
    """
    containers = _containers_in(level)
    if not containers:
        return False
    keys = _keys_of(containers)
    below = _values_of(containers) + keys
    has_new_containers = _link_contents(below, link_all)
    if not link_all(below) and not has_new_containers:
        return False
    pairs = zip(keys, below[len(below) - len(keys) :], strict=True)
    new_keys = {id(old): new for old, new in pairs if old is not new}
    values = iter(below)
    for index, old in enumerate(level):
        if type(old) is dict:
            linked_keys = map(new_keys.get, map(id, old), old) if new_keys else old
            level[index] = dict(zip(linked_keys, values))  # noqa: B905
        elif type(old) not in ATOMS:
            level[index] = type(old)(islice(values, len(old)))
    return True


def _containers_in(level: list[Any]) -> list[Any]:
    return [value for value in level if type(value) not in ATOMS]


def _values_of(containers: list[Any]) -> list[Any]:
    parts = (items.values() if type(items) is dict else items for items in containers)
    return list(chain.from_iterable(parts))


def _keys_of(containers: list[Any]) -> list[Any]:
    """Return the keys of the dicts. A column name counts once, since msgpack makes it once."""
    dicts = [container for container in containers if type(container) is dict]
    keys = list(chain.from_iterable(dicts))
    are_column_names = len(dicts) > 1 and set(map(type, keys)) == {str}
    return list(dict.fromkeys(keys)) if are_column_names else keys
