"""Detection of changes to state in the user's code that lies outside of the replicated object, and
so is neither saved in snapshots nor restored by the linearizability checker.

That state consists of global variables, attributes of classes and of enum members, default
factories of dataclasses, and the defaults, closures and attributes of functions. Variables
that `engine.replicated.harmless_variables` recognizes may change.

The check looks into containers, data frames, bound methods, `functools.partial`, iterators, queues,
random generators and buffers. Of other objects of libraries, such as loggers, locks and the caches
of `functools`, it notices only that they were replaced. It reads all variables at each snapshot,
and after the first, second, fourth, eighth… call of each command.
"""

from __future__ import annotations

import linecache
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any

from engine.errors import UsageError
from engine.kernels.checksum import crc32c
from engine.python_source import read_python
from engine.replicated.definition import ReplicatedClass
from engine.replicated.harmless_variables import UserCode
from engine.replicated.reachable_state import ReachableState
from engine.replicated.values import ATOMS, is_own_module, uncached_attributes

CACHES = "__caches__"
"""Name of an optional variable in the user's module. It lists the variables that are only caches,
so that changes to them do not prevent snapshots."""
ADVICE = "keep that state in self, as plain values such as an int for a counter"
_DEFAULT = "the default value of"
_SPECIAL_NAME = re.compile(r"\b_(?:\w*_)?\b")
"""Pattern of the names under which Python and `enum` keep their own data, such as `__spec__`. Such
a variable is the user's only if the user's source mentions it."""

Variable = tuple[str, str, Any]
"""Variable in the user's code: its kind in words (such as "the global variable"), its name, and its
value."""


class OutsideState:
    """Detects changes to the variables of the user's modules, which a snapshot of the replicated
    object would lose.

    A variable whose value is among the object's own `attributes` is ignored if only the object's
    `__init__` uses it, since the snapshot has that value. `size` counts the bytes that the last
    check has read.
    """

    def __init__(self, definition: ReplicatedClass, attributes: Iterable[Any] = ()) -> None:
        self._definition, self._home = definition, definition.cls.__module__
        self._saved = {id(one): one for one in attributes if type(one) not in ATOMS}
        self._initial: dict[str, dict[str, int]] = {}
        """Checksum of each variable when it was first seen, by module and by the variable's
        description."""
        self._first_values: dict[str, list[Variable]] = {}
        """Variables of each module when it was first seen. Keeping them prevents a later value from
        getting the same address, and so the same checksum."""
        self._is_own: dict[str, bool] = {}
        self._sources: dict[str, str] = {}
        """Source text of each of the user's modules. It is read early, since the user may edit the
        files while the replica runs."""
        self._special_names: dict[str, set[str]] = {}
        """Matches of `_SPECIAL_NAME` in the source of each module."""
        self._verdicts: dict[tuple[str, object], bool] = {}
        self.size = 0
        self.changes()

    def changes(self) -> list[str]:
        """Return a description of each variable outside of the replicated object whose value has
        changed since it was first seen."""
        modules, self.size = self._own_modules(), 0
        for name in modules.keys() - self._sources.keys():
            self._sources[name] = _source_of(modules[name])
            self._special_names[name] = {*_SPECIAL_NAME.findall(self._sources[name])}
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
            return bool({name, name.rpartition(".")[2]} & caches)

        def variables_in(owner: Any, kind: str, prefix: str) -> Iterator[Variable]:
            for one in _variables(owner, kind, prefix, set(), self._home):
                last = one[1].rpartition(".")[2]
                if not last[:1] == last[-1:] == "_" or last in self._special_names[module_name]:
                    yield one

        def variables_of(function: FunctionType) -> list[tuple[str, Any]]:
            prefix = f"{function.__qualname__}."
            return [one[1:] for one in variables_in(function, "", prefix)]

        variables = [*variables_in(module, "the global variable", "")]
        shared = [one for one in variables if id(one[2]) in self._saved]
        ignored = self._saved.keys() - {id(one[2]) for one in shared if not self._only_seeds(one)}
        ignored |= {id(value) for _, name, value in variables if is_cache(name)}
        state = ReachableState(self._definition, ignored, is_cache, variables_of)
        for kind, name, value in variables:
            if is_cache(name) or (id(value) in self._saved and id(value) in ignored):
                continue
            key = f"{kind} {name}"
            found[key] = crc32c(b"%d" % state.checksum(value), found.get(key, 0))
        self.size += state.size
        self._first_values.setdefault(module_name, variables)
        initial = self._initial.setdefault(module_name, found)
        differing = {key for key in found if initial.get(key) != found[key]}
        changed = [
            f"{kind} {name}"
            for kind, name, value in variables
            if f"{kind} {name}" in differing
            and not self._is_harmless(name.rpartition(".")[2], state.mutable_depth(value))
        ]
        return list(dict.fromkeys(changed))

    def _only_seeds(self, variable: Variable) -> bool:
        """Return whether a variable serves only to give an attribute its first value. A snapshot
        separates the two, so any other use would read or change a stale copy."""
        kind, name, _ = variable
        function, _, last = name.rpartition(".")
        # A base class that has other subclasses also initializes their objects.
        bases = self._definition.cls.__mro__[:-1]
        own = takewhile(lambda one: {*type.__subclasses__(one)} <= {*bases}, bases)
        classes = {one.__name__ for one in own}
        if not self._verdict("", "", lambda code: code.constructs_once(classes)):
            return False
        if kind == _DEFAULT:
            return any(f".{function}".endswith(f".{one}.__init__") for one in classes)
        is_attribute = bool(function)
        return self._verdict(last, kind, lambda code: code.only_seeds(last, is_attribute, classes))

    def _is_harmless(self, name: str, depth: int | None) -> bool:
        if depth is None:
            return False
        return self._verdict(name, depth, lambda code: code.is_harmless(name, depth))

    def _verdict(self, name: str, question: object, analyze: Callable[[UserCode], bool]) -> bool:
        if (name, question) not in self._verdicts:
            try:
                self._verdicts[name, question] = analyze(UserCode(self._sources))
            except SyntaxError, ValueError, RecursionError:  # a file is not the imported source
                self._verdicts[name, question] = False
        return self._verdicts[name, question]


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
        elif not issubclass(type(value), ModuleType):
            yield what, prefix + name, value


def _class_variables(cls: type) -> Iterator[Variable]:
    for name, field in vars(cls).get("__dataclass_fields__", {}).items():
        yield "the default factory of", name, field.default_factory
    if issubclass(cls, Enum):
        for member in cls.__members__.values():
            for name, value in [("value", member._value_), *uncached_attributes(member)]:
                yield "the attribute", f"{member._name_}.{name}", value


def _function_variables(function: FunctionType) -> Iterator[Variable]:
    code = function.__code__
    positional = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(positional, reversed(function.__defaults__ or ()), strict=False))
    for name, value in (defaults | (function.__kwdefaults__ or {})).items():
        yield _DEFAULT, name, value
    # The closure of a library's decorator is no state of the user.
    is_own = function.__globals__.get("__name__") == function.__module__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if name.startswith("_dflt_"):  # a default factory, in the `__init__` of a dataclass
            continue
        with suppress(ValueError):  # the cell is empty
            if is_own or isinstance(cell.cell_contents, FunctionType):
                yield "the closure variable", name, cell.cell_contents
