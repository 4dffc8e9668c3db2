"""Finds out whether the code of a job uses a name, which tells its own data from a setting.

A job may be older than a setting. An attribute of its own is read by its code, which a setting need
not be. Settings after release 0.3 are keywords of the class statement, and need none of this.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

from engine.mapreduce.loading.code_references import nested_code
from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file

Members = list[tuple[str, object]]
"""The result of `job.own_members`."""

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


def uses_attribute(members: Members, name: str) -> bool:
    """Return whether a method of a job reads an attribute."""
    functions = (one for _, member in members for one in _functions_of(member))
    return any(_loads(code, name) for one in functions for code in nested_code(one.__code__))


def mentions(members: Members, name: str) -> bool:
    """Return whether a job's methods, or the user's code that they refer to, have a name as an
    attribute or as a text. A method of that name does not count."""
    pending = [member for key, member in members if key != name]
    seen: set[FunctionType] = set()
    while pending:
        for function in set(_functions_of(pending.pop())) - seen:
            seen.add(function)
            for code in nested_code(function.__code__):
                if _loads(code, name) or _has_text(code.co_consts, name):
                    return True
                pending += _helpers(function, code)
    return False


def has_alias(members: Members, name: str) -> bool:
    """Return whether another class attribute has the method `name`, or the names in that list."""
    value = dict(reversed(members)).get(name)
    others = [member for key, member in members if key != name]
    tables = [member for member in others if isinstance(member, list | tuple | dict)]
    if isinstance(value, list | tuple):
        return bool(value) and any(all(_has_text(one, text) for text in value) for one in tables)
    others += (item for one in tables for item in (one.values() if isinstance(one, dict) else one))
    return any(one.__name__ == name for member in others for one in _functions_of(member))


def _helpers(function: FunctionType, code: CodeType) -> Iterator[FunctionType]:
    """Yield the user's functions that code names, also those in its modules and classes."""
    found = [function.__globals__.get(name) for name in code.co_names]
    for module in [one for one in found if isinstance(one, ModuleType)]:
        found += map(vars(module).get, code.co_names)
    for cls in [one for one in found if isinstance(one, type)]:
        found += vars(cls).values()
    for helper in (one for member in found for one in _functions_of(member)):
        path = helper.__code__.co_filename
        is_beside = path == code.co_filename
        if (is_beside or is_user_file(path)) and not path.startswith(ENGINE_FOLDER):
            yield helper


def _functions_of(member: object) -> Iterator[FunctionType]:
    """Yield the function of a method or property, and the one that it decorates."""
    if isinstance(member, FunctionType):
        yield member
    if callable(member) or hasattr(type(member), "__get__"):
        for inner in ("__wrapped__", "fget", "func"):
            if isinstance(function := getattr(member, inner, None), FunctionType):
                yield from _functions_of(function)


def _loads(code: CodeType, name: str) -> bool:
    steps = dis.get_instructions(code) if name in code.co_names else ()
    return any(step.opname in _ATTRIBUTE_LOADS and step.argval == name for step in steps)


def _has_text(value: object, text: str) -> bool:
    if isinstance(value, list | tuple | dict | frozenset):
        return any(_has_text(item, text) for item in value)
    return isinstance(value, str) and value == text
