"""Tells a setting of a job from data of its own that has the same name.

A job may be older than a setting. An attribute of its own is read by its methods, which a setting
need not be.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType, FunctionType

_ENGINE_PACKAGE = "engine.mapreduce."
_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


def uses_attribute(cls: type, name: str) -> bool:
    """Return whether a method of a class, other than those of the engine, reads an attribute."""
    bases = [base for base in cls.__mro__ if not base.__module__.startswith(_ENGINE_PACKAGE)]
    members = [member for base in bases for member in vars(base).values()]
    return any(_loads(code, name) for member in members for code in _code_of(member))


def _code_of(member: object) -> Iterator[CodeType]:
    """Yield the code of a method or property, and that of the function which it decorates."""
    if isinstance(member, FunctionType):
        yield member.__code__
    if callable(member) or hasattr(type(member), "__get__"):
        for inner in ("__wrapped__", "fget", "func"):
            if isinstance(function := getattr(member, inner, None), FunctionType):
                yield from _code_of(function)


def _loads(code: CodeType, name: str) -> bool:
    steps = dis.get_instructions(code) if name in code.co_names else ()
    if any(step.opname in _ATTRIBUTE_LOADS and step.argval == name for step in steps):
        return True
    return any(_loads(inner, name) for inner in code.co_consts if isinstance(inner, CodeType))
