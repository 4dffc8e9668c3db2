"""State of the user's code outside of the object, which no snapshot and no model contains: global
variables, class attributes, and the defaults, closures and attributes of functions.

Objects of libraries, such as loggers, locks and the caches of `functools`, count as constants.
"""

from __future__ import annotations

import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from engine.kernels.checksum import crc32c
from engine.replicated.definition import ReplicatedClass
from engine.replicated.values import ATOMS, is_own_module

CACHES = "__caches__"
"""Variable of a module with the names of variables that may be lost."""
_CACHE_NAME = re.compile(r"cache[sd]?(?![a-z])|(?<![a-z])memo(i[sz]ed?)?(?![a-z])", re.IGNORECASE)

Variable = tuple[str, str, Any]
"""Kind, name and value."""


class OutsideState:
    """The variables of the user's imported modules, except those whose values are `attributes` of
    the object too. `size` is the size of their encodings."""

    def __init__(self, definition: ReplicatedClass, attributes: Iterable[Any] = ()) -> None:
        self._codec, self._home = definition.codec, definition.cls.__module__
        self._saved = {id(one): one for one in attributes if type(one) not in ATOMS}
        self._initial: dict[str, dict[str, int]] = {}
        """Checksums by module and description, as they were first seen."""
        self._is_own: dict[str, bool] = {}
        self.size = 0
        self.changes()

    def changes(self) -> list[str]:
        """Return descriptions of the variables that differ from their first values."""
        changed, self.size = [], 0
        for name, module in [*sys.modules.items()]:
            if name not in self._is_own:
                self._is_own[name] = name != "__main__" and is_own_module(name, self._home)
            if module is not None and (self._is_own[name] or name == self._home):
                found = self._checksums(module)
                initial = self._initial.setdefault(name, found)
                changed += [one for one in found if initial.get(one) != found[one]]
        return changed

    def _checksums(self, module: ModuleType) -> dict[str, int]:
        found: dict[str, int] = {}
        caches = vars(module).get(CACHES, ())
        caches = {caches} if isinstance(caches, str) else {*caches}
        for kind, name, value in _variables(module, "the global variable", "", set(), self._home):
            last = name.rpartition(".")[2]
            if {name, last} & caches or _CACHE_NAME.search(last) or id(value) in self._saved:
                continue
            if (data := self._encode(value)) is not None:
                self.size += len(data)
                found[f"{kind} {name}"] = crc32c(data, found.get(f"{kind} {name}", 0))
        return found

    def _encode(self, value: Any) -> bytes | None:
        """Return the encoding of a value, or None for an object of a library."""
        if isinstance(value, count):
            return repr(value).encode()
        if isinstance(value, dict | SimpleNamespace):  # also with a factory that is unsupported
            value = dict(value if isinstance(value, dict) else vars(value))
        elif isinstance(value, list | deque):
            value = list(value)
        kept: dict[int, Any] = {}
        data = self._codec.capture({"": value}, kept)
        return None if id(value) in kept else data


def _variables(owner: Any, kind: str, prefix: str, seen: set[int], home: str) -> Iterator[Variable]:
    """Yield the variables of a module, class or function, and of those that are defined in it."""
    members = [(kind, name, value) for name, value in [*vars(owner).items()]]
    if isinstance(owner, FunctionType):
        members += _function_variables(owner)
    module = owner.__name__ if isinstance(owner, ModuleType) else owner.__module__
    for what, name, value in members:
        if issubclass(type(value), staticmethod | classmethod | property):
            value = getattr(value, "__func__", None) or value.fget
        if issubclass(type(value), type | FunctionType):
            is_class = isinstance(value, type)
            is_own = value.__module__ == module or is_own_module(str(value.__module__), home)
            if id(value) not in seen and is_own and (value.__module__ == module or not is_class):
                seen.add(id(value))
                inner = "the class attribute" if is_class else "the function attribute"
                yield from _variables(value, inner, f"{value.__qualname__}.", seen, home)
        elif not name[:1] == name[-1:] == "_" and not issubclass(type(value), ModuleType):
            yield what, prefix + name, value


def _function_variables(function: FunctionType) -> Iterator[Variable]:
    code = function.__code__
    positional = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(positional, reversed(function.__defaults__ or ()), strict=False))
    for name, value in (defaults | (function.__kwdefaults__ or {})).items():
        yield "the default value of", name, value
    # The closure of a library's decorator is no state of the user.
    is_own = function.__globals__.get("__name__") == function.__module__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the cell is empty
            if is_own or isinstance(cell.cell_contents, FunctionType):
                yield "the closure variable", name, cell.cell_contents
