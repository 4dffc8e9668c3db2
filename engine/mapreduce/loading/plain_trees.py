"""Encodes a large table of plain containers, such as parsed JSON, with one call of msgpack."""

from __future__ import annotations

import sys
from collections.abc import Collection, KeysView
from itertools import chain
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
    """Return the modules whose `nan` is among these atoms: only its identity makes it equal."""
    return [
        name for name in ("math", "numpy") if getattr(sys.modules.get(name), "nan", ...) in items
    ]


def sorted_set(items: Collection[Any]) -> list[Any]:
    """Return the items of a set in an order that depends on neither hash seed nor addresses."""
    is_plain = set(map(type, items)) in ({str}, {int}, {bytes})
    return sorted(items) if is_plain else sorted(items, key=_sort_key)


def _sort_key(value: Any, depth: int = 3) -> str:
    """Return the `repr` of a value, or a description of its parts if that differs between runs."""
    text = repr(value)
    is_set = isinstance(value, set | frozenset)
    if type(value) in ATOMS or not (is_set or " at 0x" in text or "frozenset({" in text):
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


def pack_tree(value: Any, known: KeysView[int]) -> bytes:
    """Return the bytes of a large container, or b"" if it has other objects than plain ones, or a
    container twice, or one with a `known` id."""
    level, seen = [value], set[int]()
    for _ in range(DEPTH_MAX if len(value) >= ITEMS_MIN else 0):
        if not _KINDS.issuperset(kinds := {*map(type, level)}) or (
            float in kinds and nan_modules(level)
        ):
            break
        if not (level := [one for one in level if type(one) not in ATOMS]):
            try:
                options = {"strict_types": True, "unicode_errors": "surrogatepass"}
                return bytes(msgpack.packb(value, default=lambda one: [_TUPLE, *one], **options))
            except TypeError:  # an int beyond 64 bits
                break
        ids = [id(one) for one in level if type(one) is not tuple or len(one) > SHARED_TUPLE_MAX]
        expected = len(seen) + len(ids)
        seen.update(ids)
        if len(seen) < expected or not known.isdisjoint(ids):
            break
        values = (one.values() for one in level if type(one) is dict)
        level = list(chain.from_iterable(chain(level, values)))
    return b""


def unpack_tree(data: bytes) -> Any:
    """Return the container that `pack_tree` has encoded."""
    return msgpack.unpackb(
        data,
        list_hook=lambda items: tuple(items[1:]) if items and items[0] is _TUPLE else items,
        ext_hook=lambda code, data: _TUPLE,
        strict_map_key=False,
        unicode_errors="surrogatepass",
    )
