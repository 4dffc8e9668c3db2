"""Helpers that inspect and modify live Python objects: their attributes, closure variables, wrapped
functions and global names."""

from __future__ import annotations

import functools
import io
import os
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from types import CellType, FunctionType, ModuleType
from typing import Any

from engine.mapreduce.loading.job_sources import is_user_file

MISSING = object()
"""Sentinel that the lookups in this module return if there is no such attribute."""
CACHED_FUNCTION = type(functools.cache(len))
_CONTAINERS = (dict, list, set, frozenset, tuple, deque)
DEFAULTS = ("__defaults__", "__kwdefaults__")
_NAMESPACES = (("argparse", "Namespace"), ("types", "SimpleNamespace"))


def is_user_module(module: str | None) -> bool:
    """Return whether the module with this name is loaded and is the user's own code, not a library.
    A `__main__` without a file, as in a notebook, counts as the user's."""
    file = getattr(sys.modules.get(module or ""), "__file__", None)
    return is_user_file(file) or (module == "__main__" and not file)


def find_by_name(module: str, path: str) -> Any:
    """Return the object with the dotted name `path` in a module, or `MISSING` if there is none or
    the module is not imported."""
    found: Any = sys.modules.get(module, MISSING)
    for name in path.split("."):
        found = getattr(found, name, MISSING)
    return found


def wrapped_functions(value: Any) -> list[Any]:
    """Return the functions that a decorator or a descriptor has wrapped."""
    if isinstance(value, (staticmethod, classmethod)):
        return [value.__func__]
    if isinstance(value, property):
        return [method for method in (value.fget, value.fset, value.fdel) if method is not None]
    attributes = instance_attributes(value)
    return [attributes[name] for name in ("__wrapped__", "func") if name in attributes]


def instance_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of an object itself, without those of its class."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError, TypeError:
        return {}


def closure_cells(function: FunctionType) -> dict[str, CellType]:
    """Return the closure variables of a function that have a value."""
    cells = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            cell.cell_contents  # noqa: B018
        except ValueError:
            continue
        if name != "__class__":  # for `super()`
            cells[name] = cell
    return cells


def is_namespace(value: Any) -> bool:
    """Return whether an object is an `argparse.Namespace` or a `types.SimpleNamespace`."""
    return (type(value).__module__, type(value).__name__) in _NAMESPACES


def has_sendable_attributes(value: Any) -> bool:
    """Return whether an object's `__dict__` is its whole state, so that its attributes can be sent
    one by one if the object itself cannot be sent.

    Only namespaces and instances of the user's classes qualify, provided that they have no slots,
    and hold no items outside their `__dict__`, as a subclass of `dict` does.
    """
    kind = type(value)
    if not is_user_module(kind.__module__):
        return is_namespace(value)
    if issubclass(kind, _CONTAINERS):
        return getattr(value, "__dict__", None) is value
    return not any(vars(base).get("__slots__") for base in kind.__mro__)


def get_attribute(owner: Any, name: str) -> Any:
    """Return an attribute of `owner` without calling descriptors, or `MISSING`.

    If `owner` is a function, `name` may also be one of its closure variables. If it is a plain
    dict, `name` is a key.
    """
    if isinstance(owner, (staticmethod, classmethod)):
        owner = owner.__func__
    if isinstance(owner, FunctionType) and name in closure_cells(owner):
        return closure_cells(owner)[name].cell_contents
    if isinstance(owner, FunctionType) and name in DEFAULTS:
        return getattr(owner, name)
    attributes = owner if type(owner) is dict else getattr(owner, "__dict__", {})
    return attributes.get(name, MISSING)


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an attribute, or a closure variable of a function."""
    if isinstance(owner, (staticmethod, classmethod)):
        owner = owner.__func__
    if isinstance(owner, FunctionType) and name in closure_cells(owner):
        closure_cells(owner)[name].cell_contents = value
    elif type(owner) is dict:  # the globals of `exec`
        owner[name] = value
    else:
        setattr(owner, name, value)


def global_name(value: Any, modules: Iterable[str]) -> tuple[str, str] | None:
    """Search these modules for a global that holds `value`. Return the first match as (module,
    name), or None."""
    for module in modules:
        for name, other in instance_attributes(sys.modules.get(module)).items():
            if other is value and name != "_":  # the last result of an interactive Python
                return module, name
    return None


def has_unknown_state(value: Any) -> bool:
    """Return whether an object that cannot be sent may hold state, so that the instance which a
    worker creates itself could differ from it. Functions, classes, locks, sentinels and files that
    are appended to count as stateless."""
    is_plain = type(value).__name__ in ("object", "lock", "RLock", "member_descriptor", "TypeVar")
    is_code = isinstance(value, FunctionType | type) or bool(wrapped_functions(value))
    is_log = issubclass(type(value), io.IOBase) and getattr(value, "mode", "") == "a"
    return not (is_plain or is_code or is_log)


def unwrap_cache(value: Any) -> Any:
    """Return the original function if `value` is a `functools.cache` wrapper, and otherwise `value`
    itself."""
    return value.__wrapped__ if type(value) is CACHED_FUNCTION else value


def _last_column(function: FunctionType) -> int:
    """Return how far to the right a function's code reaches in its source file: the largest column
    (offset in a line) at which one of its expressions or statements starts. This tells apart
    several lambdas on one line."""
    return max(column or 0 for _, _, column, _ in function.__code__.co_positions())


def definition_place(value: Any) -> str:
    """Return a short text that identifies an object across processes, such as `function
    clean:12:11`.

    The text starts with the object's type. What follows depends on the object:

    * A function, or a wrapper of one: its name, its first line, and the largest column at which one
      of its expressions or statements starts. The column tells apart lambdas on one line.
    * A file that is open for reading or appending, or a SQLite connection: the file's base name.
    * A connection to an in-memory SQLite database: the number of rows that it has changed.
    """
    functions = [value] if isinstance(value, FunctionType) else wrapped_functions(value)
    places = [
        f"{function.__qualname__}:{function.__code__.co_firstlineno}:{_last_column(function)}"
        for function in functions
        if isinstance(function, FunctionType)
    ]
    if isinstance(value, io.IOBase) and getattr(value, "mode", "") in ("r", "rb", "a"):
        places.append(os.path.basename(str(getattr(value, "name", ""))))
    elif (path := database_path(value)) is not None:
        places.append(os.path.basename(path) or str(value.total_changes))
    return " ".join([type(value).__qualname__, *places])


def database_path(value: Any) -> str | None:
    """Return the file of a SQLite connection, "" if it is in memory, or None for other objects."""
    sqlite = sys.modules.get("sqlite3")
    if sqlite and isinstance(value, sqlite.Connection):
        with suppress(sqlite.Error):  # it is closed, or of another thread
            databases = sqlite.Cursor(value).execute("pragma database_list").fetchall()
            return os.fsdecode(databases[0][2])
    return None


def module_of(function: FunctionType) -> ModuleType | None:
    """Return the module whose globals a function uses, or None if its globals are a plain dict, as
    after `exec`."""
    module = sys.modules.get(function.__globals__.get("__name__", ""))
    return module if getattr(module, "__dict__", None) is function.__globals__ else None
