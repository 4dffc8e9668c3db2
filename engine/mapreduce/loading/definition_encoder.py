"""Encoder that also sends functions and classes themselves, if a worker cannot import them.

A function or class is *imported* if a worker can find it by its module and name. All others are
*defined here*, and are sent with their bytecode and attributes. These are the ones in a module that
the worker does not import, such as a notebook, and the ones without a global name, such as lambdas.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from enum import Enum
from re import Pattern
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from engine.errors import reduce_exception
from engine.mapreduce.loading import recipes
from engine.mapreduce.loading.code_references import references_of
from engine.mapreduce.loading.introspection import (
    find_by_name,
    global_name,
    is_user_module,
    module_of,
    wrapped_functions,
)
from engine.mapreduce.loading.object_codec import Encoder, Purpose
from engine.mapreduce.loading.recipes import Recipe

_EARLY = (type(None), bool, int, float, str, Pattern, BuiltinFunctionType, FunctionType, ModuleType)
"""Types of the globals that a worker sets as soon as it creates a function, because decoding a
later object may already call that function. The function's other globals are set once all classes
are complete."""
_IMMUTABLE_TYPE = 1 << 8
"""`Py_TPFLAGS_IMMUTABLETYPE`, a flag of compiled classes."""


class CannotSend(Exception):
    """Raised for an object that cannot be sent to a worker. `label` is the name of the innermost
    variable that holds the object, or "" if that is unknown."""

    __reduce__ = reduce_exception

    def __init__(self, value: Any, label: str) -> None:
        super().__init__(label)
        self.kind, self.label = type(value), label


class DefinitionEncoder(Encoder):
    """Encoder that sends a function or class with its code if a worker cannot import it. That is
    the case if it has no global name, or if `is_rebuilt` returns True for its module.

    Raises CannotSend for an object that cannot be encoded. If the bytes are only for a digest, the
    encoder writes a description of that object instead of raising, and leaves line numbers out of
    code.
    """

    def __init__(
        self,
        own_module: str,
        on_reference: Callable[[Any], None],
        is_rebuilt: Callable[[str], bool],
        purpose: Purpose,
    ) -> None:
        super().__init__(own_module, on_reference, purpose)
        self._is_rebuilt = is_rebuilt
        self._spaces: dict[int, dict[str, Any]] = {}
        """For functions whose globals belong to no module, as after `exec`: the nearly empty dict
        that is sent instead of those globals, by the `id` of the original dict."""

    def space_of(self, function: FunctionType) -> Any:
        """Return the object that holds a function's globals in a worker: its module, or a
        substitute dict if the function belongs to no module."""
        space = function.__globals__
        stand_in = {name: space[name] for name in space if name in ("__name__", "__package__")}
        return module_of(function) or self._spaces.setdefault(id(space), stand_in)

    def has_sent(self, function: FunctionType) -> bool:
        """Return whether this encoder has already encoded a function."""
        return id(function) in self._memo

    def _recipe(self, value: Any) -> Recipe | tuple[str, str]:
        kind = type(value)
        if isinstance(value, Recipe):
            return value
        if kind is FunctionType and _is_open_of_ipython(value):
            return "builtins", "open"
        if kind is CodeType:
            return recipes.code_recipe(value, has_positions=not self._for_digest)
        if kind is FunctionType and not self._is_imported(value):
            self._on_reference(value)
            return self._function_recipe(value)
        if issubclass(kind, type) and self.is_defined_here(value):
            self._on_reference(sys.modules.get(value.__module__))
            self._on_reference(value)
            return self._class_recipe(value)
        recipe = recipes.part_recipe(value)
        if recipe and self._is_part_defined_here(value):
            self._on_reference(value)
            return recipe
        return super()._recipe(value)

    def _function_recipe(self, function: FunctionType) -> Recipe | tuple[str, str]:
        space = self.space_of(function)
        return recipes.function_recipe(function, space, self._early_globals(function))

    def _class_recipe(self, cls: type) -> Recipe | tuple[str, str]:
        module = sys.modules.get(cls.__module__)
        is_global = getattr(module, cls.__name__, None) is cls and self._is_rebuilt(cls.__module__)
        return recipes.class_recipe(cls, module if is_global else None, for_digest=self._for_digest)

    def _is_part_defined_here(self, value: Any) -> bool:
        if isinstance(value, Enum):
            return self.is_defined_here(type(value))
        return not self._is_imported(value)

    def _is_imported(self, value: Any) -> bool:
        module = getattr(value, "__module__", None) or ""
        name = getattr(value, "__qualname__", None) or getattr(value, "__name__", "")
        return not self._is_rebuilt(module) and find_by_name(module, name) is value

    def is_defined_here(self, cls: type) -> bool:
        """Return whether a worker cannot import a class, so that it must be sent with its methods
        and attributes."""
        if cls.__flags__ & _IMMUTABLE_TYPE or self._is_imported(cls):
            return False
        module = cls.__module__
        if self._is_rebuilt(module) or is_user_module(module):
            return True
        # `exec`, or a function of a library, may have made it.
        is_compiled = isinstance(vars(cls).get("__new__"), BuiltinFunctionType)
        return not is_compiled and not global_name(cls, [module, "types"])

    def _early_globals(self, function: FunctionType) -> list[str]:
        """Return the names of the globals that a worker must set as soon as it creates this
        function: those that hold simple constants, functions, modules or imported classes."""
        module, space = module_of(function), function.__globals__
        if module is not None and not self._is_rebuilt(module.__name__):
            return []
        names = dict.fromkeys(chain[0] for chain in references_of(function.__code__).chains)
        used = {name: space[name] for name in names if name in space}
        return [
            name
            for name, value in used.items()
            if type(value) in _EARLY or (isinstance(value, type) and self._is_imported(value))
        ]

    def _singleton(self, value: Any) -> tuple[str, str] | None:
        """If an object must keep its identity, and so must not be copied, return the module and
        name under which a worker finds it. Otherwise return None.

        Such objects are the globals of libraries, like `os.environ`, and sentinels made by
        `object()` in any module that workers import.
        """
        if type(value) is not object:
            return super()._singleton(value)
        others = (name for name in sorted(sys.modules) if name not in ("__mp_main__", "__main__"))
        location = global_name(value, (name for name in others if not self._is_rebuilt(name)))
        if location and is_user_module(location[0]):
            self._on_reference(sys.modules[location[0]])
        return location

    def _copy(self, value: Any) -> Recipe | str:
        lock = recipes.lock_recipe(value)
        if lock and not self._is_in_library():
            return lock
        return self._data_recipe(value)

    def _on_failure(self, error: Exception) -> None:
        if self._for_digest:
            return super()._on_failure(error)
        if self._is_in_library():  # an instance of a library's class fails as a whole
            value = self._stack[self._library_depth()].value
        else:
            value = self._stack[-1].value
        self._undo(0)
        raise CannotSend(value, self._label) from error


def _is_open_of_ipython(function: FunctionType) -> bool:
    """Return whether this is the wrapper of `open` that IPython puts into each notebook."""
    return wrapped_functions(function) == [open] and "IPython" in str(module_of(function))
