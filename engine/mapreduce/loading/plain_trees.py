"""Fast path that encodes a large nested container, such as parsed JSON, with one call of msgpack.

A *tree* consists only of dicts, lists, tuples and *atoms* (None, numbers, strings and bytes), and
no container object occurs in it twice. Only short tuples may repeat (see `SHARED_TUPLE_MAX`).

A *level* is the list of all objects at one depth of a tree. In `[{"a": 1}, {"a": 2}]`, the first
level has the two dicts, and the second has their values and keys, `1, 2, "a"`.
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
"""`pack_tree` refuses data in which one container object occurs twice, except for tuples of at most
this length. Short tuples are often constants that many rows share."""
_KINDS = {*ATOMS, dict, list, tuple}
_TUPLE = msgpack.ExtType(0, b"")
"""Marker that comes first in a msgpack array which encodes a tuple, and not a list."""


def nan_modules(items: Collection[Any]) -> list[str]:
    """Return the names of the modules, out of `math` and `numpy`, whose constant `nan` is among
    `items`.

    Such a NaN must keep its identity in a worker, because dicts and sets find NaN only by identity.
    """
    return [
        name for name in ("math", "numpy") if getattr(sys.modules.get(name), "nan", ...) in items
    ]


def sorted_set(items: Collection[Any]) -> list[Any]:
    """Return the items of a set in an order that depends on neither hash seed nor addresses."""
    is_ordered = set(map(type, items)) in ({str}, {int}, {bytes})
    return sorted(items) if is_ordered else sorted(items, key=_sort_key)


def _sort_key(value: Any, depth: int = 3) -> str:
    """Return a sort key for a value that is the same in every run: its `repr`, or a text built from
    its parts if the `repr` shows a memory address or the order of a set."""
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
    """Return whether all items have one of the `allowed` types, and none of them is the constant
    `math.nan` or `numpy.nan`."""
    kinds = set(map(type, items))
    return allowed.issuperset(kinds) and not (float in kinds and nan_modules(items))


def pack_tree(value: Any, known: KeysView[int]) -> tuple[bytes, list[list[Any]]] | None:
    """Encode a large nested container. Return its bytes, and a list of its objects for each depth,
    starting with the deepest.

    Returns None if this fast path does not apply: the container is small or too deep, holds
    anything but plain data, or holds a container that occurs twice or whose `id` is in `known`. The
    last two conditions do not apply to tuples of up to `SHARED_TUPLE_MAX` items.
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
    """Decode the nested container that `pack_tree` has encoded.

    Decoding creates a separate object for each reference, even where the program has only one. So
    `link_all` is called with the list of the objects at each depth. It must replace such duplicates
    in that list, and return whether it has replaced any; see `Linker.link_all`.
    """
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
    """Restore shared references inside the containers of `level`, at any depth: replace each
    decoded duplicate by the object that the worker already has. Return whether anything was
    replaced.

    If so, the containers in `level` are rebuilt, since tuples and dict keys cannot be changed in
    place.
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
    """Return the keys of all dicts among `containers`. If several dicts have only strings as keys,
    each string is listed once, because msgpack decodes equal keys to one object."""
    dicts = [container for container in containers if type(container) is dict]
    keys = list(chain.from_iterable(dicts))
    are_column_names = len(dicts) > 1 and set(map(type, keys)) == {str}
    return list(dict.fromkeys(keys)) if are_column_names else keys
