"""Conversion of command-line words into the arguments of a method, according to the type
annotations of its parameters."""

from __future__ import annotations

import ast
import typing
from annotationlib import Format, get_annotations
from collections import abc, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import reduce
from operator import or_
from os import fsencode
from types import NoneType, UnionType
from typing import Any
from uuid import UUID

_FROM_TEXT: dict[Any, Callable[[str], Any]] = {
    **{kind: kind for kind in (str, int, float, complex, Decimal, Fraction, UUID)},
    **{kind: kind.fromisoformat for kind in (date, datetime, time)},
    timedelta: lambda text: timedelta(seconds=float(text)),
    bool: lambda text: {"true": True, "false": False}[text.lower()],
    NoneType: lambda text: {"None": None}[text],
    bytes: lambda text: ast.literal_eval(text) if text[:2] in ("b'", 'b"') else fsencode(text),
}
_COLLECTIONS = {abc.Sequence: list, abc.Iterable: list, abc.Collection: list, abc.Set: set}


def annotation_of(function: Any, name: str) -> Any:
    """Return the type of a parameter, or `Any` if it has none that can be evaluated."""
    with suppress(Exception):  # a name may be imported only for a type checker
        hint = get_annotations(function, format=Format.FORWARDREF)[name]
        holder = type("Holder", (), {"__annotations__": {name: hint}})
        variables = getattr(function, "__wrapped__", function).__globals__
        return typing.get_type_hints(holder, variables, {})[name]
    return Any


def from_text(text: str, hint: Any) -> Any:
    """Convert a command-line word into a value of the type `hint`. Raises ValueError if that is not
    possible."""
    try:
        return _convert(text, getattr(hint, "__supertype__", hint))
    except Exception as error:  # also of the user's constructor
        raise ValueError(text) from error


def _convert(text: str, hint: Any) -> Any:
    if isinstance(hint, typing.TypeAliasType):
        return from_text(text, hint.__value__)
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in (Any, object) or isinstance(origin, typing.TypeVar):
        try:
            return ast.literal_eval(text)
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            return text
    if origin in _FROM_TEXT:
        return _FROM_TEXT[origin](text)
    if origin in (typing.Union, UnionType):
        for one in sorted(arguments, key=lambda one: one in (str, bytes)):  # which take any text
            with suppress(ValueError):
                return from_text(text, one)
        raise ValueError(text)
    if origin is typing.Literal:
        return {str(getattr(one, "name", one)): one for one in arguments}[text]
    if issubclass(origin, Enum):
        members = {str(one.value): one for one in origin} | dict(origin.__members__)
        names = text.split("|") if issubclass(origin, Flag) else [text]
        return reduce(or_, [members[name] for name in names])
    return _convert_display(text.strip(), _COLLECTIONS.get(origin, origin), arguments)


def _convert_display(text: str, kind: Any, arguments: tuple[Any, ...]) -> Any:
    """Convert a text of the form `[…]`, `(…)` or `{…}` into a value of type `kind`, whose type
    parameters are `arguments`, such as `(int,)` for `list[int]`. Each item is converted from its
    own source text, so that `1.10` can become an exact `Decimal` without passing through a float.
    """

    def item(node: Any, hint: Any) -> Any:
        is_quoted = isinstance(node, ast.Constant) and isinstance(node.value, str)
        if is_quoted and hint in (Any, object):
            return node.value
        return from_text(str(node.value if is_quoted else ast.get_source_segment(text, node)), hint)

    tree: Any = ast.parse(text, mode="eval").body
    if any(hasattr(kind, mark) for mark in ("__dataclass_fields__", "_fields", "__total__")):
        hints = typing.get_type_hints(kind)
        if not isinstance(tree, ast.Dict):
            fields = zip(tree.elts, [*hints.values()][: len(tree.elts)], strict=True)
            return kind(*[item(node, hint) for node, hint in fields])
        values = dict(zip([item(key, str) for key in tree.keys], tree.values, strict=True))
        return kind(**{name: item(node, hints.get(name, Any)) for name, node in values.items()})
    if kind in (dict, abc.Mapping):
        key_hint, hint = arguments or (Any, Any)
        pairs = zip(tree.keys, tree.values, strict=True)
        return {item(key, key_hint): item(node, hint) for key, node in pairs}
    if kind is tuple and arguments and ... not in arguments:
        return tuple(item(node, hint) for node, hint in zip(tree.elts, arguments, strict=True))
    if kind not in (list, set, frozenset, tuple, deque):
        raise ValueError(text)
    return kind([item(node, arguments[0] if arguments else Any) for node in tree.elts])
