"""Encodes a large table of plain containers, such as parsed JSON, with one call of msgpack."""

from __future__ import annotations

import sys
from collections.abc import Collection, KeysView
from itertools import chain
from typing import Any

import msgpack  # type: ignore[import-untyped]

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
