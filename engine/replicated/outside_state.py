"""Detection of changes to state in the user's code that lies outside of the replicated object, and
so is neither saved in snapshots nor restored by the linearizability checker.

That state consists of global variables, attributes of classes and of enum members, default
factories of dataclasses, and the defaults, closures and attributes of functions. Objects of
libraries, such as loggers, locks and the caches of `functools`, count as constants. Variables that
`engine.replicated.harmless_variables` recognizes may change.

The check looks into containers, bound methods, `functools.partial`, iterators, queues, random
generators and buffers. It reads all variables at each snapshot, and after the first, second,
fourth, eighth… call of each command.
"""

from __future__ import annotations

import linecache
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any

from engine.errors import UsageError
from engine.kernels.checksum import crc32c
from engine.python_source import read_python
from engine.replicated.definition import ReplicatedClass
from engine.replicated.harmless_variables import UserCode
from engine.replicated.reachable_state import ReachableState, uncached_attributes
from engine.replicated.values import ATOMS, is_own_module

CACHES = "__caches__"
"""Name of an optional variable in the user's module. It lists the variables that are only caches,
so that changes to them do not prevent snapshots."""
ADVICE = "keep that state in self, as plain values such as an int for a counter"
_CACHE_NAME = re.compile(r"cache[sd]?(?![a-z])|(?<![a-z])memo(i[sz]ed?)?(?![a-z])", re.IGNORECASE)

Variable = tuple[str, str, Any]
"""Variable in the user's code: its kind in words (such as "the global variable"), its name, and its
value."""


class OutsideState:
    """Detects changes to the variables of the user's modules, which a snapshot of the replicated
    object would lose.

    Variables whose values are among the object's own `attributes` are ignored, since the snapshot
    has them. `size` is the number of bytes that the last check has read.
    """

    def __init__(self, definition: ReplicatedClass, attributes: Iterable[Any] = ()) -> None:
        self._definition, self._home = definition, definition.cls.__module__
        self._saved = {id(one): one for one in attributes if type(one) not in ATOMS}
        self._initial: dict[str, dict[str, int]] = {}
        """Checksum of each variable when it was first seen, by module and by the variable's
        description."""
        self._is_own: dict[str, bool] = {}
        self._sources: dict[str, str] = {}
        """Source text of each of the user's modules. It is read early, since the user may edit the
        files while the replica runs."""
        self._verdicts: dict[tuple[str, int], bool] = {}
        self.size = 0
        self.changes()

    def changes(self) -> list[str]:
        """Return a description of each variable outside of the replicated object whose value has
        changed since it was first seen."""
        modules, self.size = self._own_modules(), 0
        for name in modules.keys() - self._sources.keys():
            self._sources[name] = _source_of(modules[name])
            self._verdicts.clear()
        return [one for name, module in modules.items() for one in self._changes_in(name, module)]

    def _own_modules(self) -> dict[str, ModuleType]:
        found = {}
        for name, module in [*sys.modules.items()]:
            if name not in self._is_own:
                self._is_own[name] = name != "__main__" and is_own_module(name, self._home)
            if module is not None and (self._is_own[name] or name == self._home):
                found[name] = module
        return found

    def _changes_in(self, module_name: str, module: ModuleType) -> list[str]:
        found: dict[str, int] = {}
        caches = vars(module).get(CACHES, ())
        caches = {caches} if isinstance(caches, str) else {*caches}

        def is_cache(name: str) -> bool:
            last = name.rpartition(".")[2]
            return bool({name, last} & caches or _CACHE_NAME.search(last))

        def variables_of(function: FunctionType) -> list[tuple[str, Any]]:
            prefix = f"{function.__qualname__}."
            return [one[1:] for one in _variables(function, "", prefix, set(), self._home)]

        variables = [*_variables(module, "the global variable", "", set(), self._home)]
        ignored = {*self._saved, *[id(value) for _, name, value in variables if is_cache(name)]}
        state = ReachableState(self._definition, ignored, is_cache, variables_of)
        for kind, name, value in variables:
            if is_cache(name) or id(value) in self._saved:
                continue
            if (checksum := state.checksum(value)) is not None:
                key = f"{kind} {name}"
                found[key] = crc32c(b"%d" % checksum, found.get(key, 0))
        self.size += state.size
        initial = self._initial.setdefault(module_name, found)
        differing = {key for key in found if initial.get(key) != found[key]}
        changed = [
            f"{kind} {name}"
            for kind, name, value in variables
            if f"{kind} {name}" in differing
            and not self._is_harmless(name.rpartition(".")[2], state.mutable_depth(value))
        ]
        return list(dict.fromkeys(changed))

    def _is_harmless(self, name: str, depth: int | None) -> bool:
        if depth is None:
            return False
        if (name, depth) not in self._verdicts:
            try:
                self._verdicts[name, depth] = UserCode(self._sources).is_harmless(name, depth)
            except SyntaxError, ValueError, RecursionError:  # a file is not the imported source
                self._verdicts[name, depth] = False
        return self._verdicts[name, depth]


def _source_of(module: ModuleType) -> str:
    path = vars(module).get("__file__") or ""
    try:
        return read_python(path)
    except OSError, UsageError:  # as for a module in a zip file
        return "".join(linecache.getlines(path, vars(module)))


def _variables(owner: Any, kind: str, prefix: str, seen: set[int], home: str) -> Iterator[Variable]:
    """Yield the variables of a module, class or function, and recursively those of the user's
    classes and functions that it contains."""
    members = [(kind, name, value) for name, value in [*vars(owner).items()]]
    if isinstance(owner, FunctionType):
        members += _function_variables(owner)
    elif isinstance(owner, type):
        members[:0] = _class_variables(owner)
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


def _class_variables(cls: type) -> Iterator[Variable]:
    for name, field in vars(cls).get("__dataclass_fields__", {}).items():
        yield "the default factory of", name, field.default_factory
    if issubclass(cls, Enum):
        for member in cls.__members__.values():
            for name, value in [("value", member._value_), *uncached_attributes(member)]:
                if not name[:1] == name[-1:] == "_":
                    yield "the attribute", f"{member._name_}.{name}", value


def _function_variables(function: FunctionType) -> Iterator[Variable]:
    code = function.__code__
    positional = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(positional, reversed(function.__defaults__ or ()), strict=False))
    for name, value in (defaults | (function.__kwdefaults__ or {})).items():
        yield "the default value of", name, value
    # The closure of a library's decorator is no state of the user.
    is_own = function.__globals__.get("__name__") == function.__module__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if name.startswith("_dflt_"):  # a default factory, in the `__init__` of a dataclass
            continue
        with suppress(ValueError):  # the cell is empty
            if is_own or isinstance(cell.cell_contents, FunctionType):
                yield "the closure variable", name, cell.cell_contents
