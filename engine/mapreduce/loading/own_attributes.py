"""Finds out whether a job's code uses a certain name, to tell the job's own data from a setting.

A job may have had an attribute before the engine gained a setting of the same name. If the job's
code reads the attribute, it is probably the job's own data. Settings added after release 0.3 are
keywords of the class statement, so their names cannot collide.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

from engine.mapreduce.loading.code_references import nested_code
from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file

Members = list[tuple[str, object]]
"""The names and values of the class attributes that a job defines itself, as `job.own_members`
returns them."""

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


def uses_attribute(members: Members, name: str) -> bool:
    """Return whether any method of a job reads an attribute called `name`."""
    functions = (one for _, member in members for one in _functions_of(member))
    return any(_loads(code, name) for one in functions for code in nested_code(one.__code__))


def mentions(members: Members, name: str) -> bool:
    """Return whether `name` occurs as an attribute or a string constant in a job's methods, or in
    the user's functions that they refer to. A method that is itself called `name` is not searched.
    """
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
    """Return whether another class attribute of a job refers to the attribute `name`.

    A method counts as referred to if another attribute is the same method, or is a list, tuple or
    dict that holds it. A list of strings counts as referred to if another list, tuple or dict
    contains all of these strings.
    """
    value = dict(reversed(members)).get(name)
    others = [member for key, member in members if key != name]
    tables = [member for member in others if isinstance(member, list | tuple | dict)]
    if isinstance(value, list | tuple):
        return bool(value) and any(all(_has_text(one, text) for text in value) for one in tables)
    others += (item for one in tables for item in (one.values() if isinstance(one, dict) else one))
    return any(one.__name__ == name for member in others for one in _functions_of(member))


def _helpers(function: FunctionType, code: CodeType) -> Iterator[FunctionType]:
    """Yield the user's functions that `code` refers to by name. That includes functions that it
    reads from a module, and all methods of the classes that it names."""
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
    """Yield the plain functions behind a class attribute: the method itself, the getter of a
    property, and any function that a decorator has wrapped."""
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
