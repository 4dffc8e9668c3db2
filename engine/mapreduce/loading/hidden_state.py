"""Sends workers the state that `functools` and `abc` keep outside of any variable.

This covers registrations with `singledispatch` and `ABC.register`, and the cached result of a
function that has no parameters.
"""

from __future__ import annotations

import abc
import functools
import gc
from collections.abc import Iterator
from operator import methodcaller
from types import FunctionType
from typing import Any

from engine.kernels.shuffle_values import all_classes
from engine.mapreduce.loading.introspection import CACHED_FUNCTION, is_user_module
from engine.mapreduce.loading.recipes import Recipe

_DISPATCHER: Any = functools.singledispatch(len)
"""A sample `singledispatch` function. All such functions share one code object, so comparing with
this one's identifies them."""


def hidden_state(value: Any) -> Iterator[Recipe]:
    """Yield the calls that a worker must make so that its instance of a function has the same
    `singledispatch` registrations, or the same cached result, as `value` has here."""
    if type(value) is FunctionType and value.__code__ is _DISPATCHER.__code__:
        for kind, function in vars(value)["registry"].items():
            module = getattr(function, "__module__", "")
            if is_user_module(module) and module != value.__module__:
                yield Recipe(methodcaller("register", kind, function), (value,))
    elif type(value) is CACHED_FUNCTION and _has_one_result(value):
        # Such as `get_settings()`, whose result the program may have changed, or a random ID.
        result = value()
        is_data = isinstance(result, dict | list | set | str | bytes | int | float)
        if is_data or is_user_module(type(result).__module__):
            yield Recipe(fill_cache, (value, result))


def cached_results(value: Any) -> list[Any]:
    """Return the arguments and results that a function under `functools.cache` holds."""
    if type(value) is not CACHED_FUNCTION or not value.cache_info().currsize:
        return []
    parts = [part for part in gc.get_referents(value) if not callable(part)]
    if value.cache_info().maxsize is None:  # they are in a dict, and otherwise before it
        return [part for part in parts if type(part) is dict and part is not vars(value)]
    return parts[: 2 * value.cache_info().currsize]


def virtual_subclasses() -> Iterator[tuple[type, type]]:
    """Yield `(base, cls)` for every call `base.register(cls)` on an abstract base class in this
    process."""
    for base in all_classes():
        if issubclass(type(base), abc.ABCMeta) and "_abc_impl" in vars(base):
            registry, *_ = vars(abc)["_get_dump"](base)
            classes = (reference() for reference in registry)
            yield from ((base, cls) for cls in classes if cls is not None)


def _has_one_result(cached: Any) -> bool:
    """Return whether a function under `functools.cache` is the user's, has neither parameters nor
    closure variables, and has already cached its only result."""
    function = cached.__wrapped__
    if type(function) is not FunctionType or not is_user_module(function.__module__):
        return False
    from engine.signatures import signature

    has_inputs = function.__closure__ or signature(function).parameters
    return cached.cache_info().currsize == 1 and not has_inputs


def fill_cache(cached: Any, result: Any) -> None:
    """Put `result` into the cache of a function without parameters, without running the function's
    code."""
    function = cached.__wrapped__
    code = function.__code__
    # A cache has no setter, so it is called once around a stub that returns the result.
    function.__code__ = (lambda given: given).__code__
    function.__defaults__ = (result,)
    cached.cache_clear()
    cached()
    function.__code__, function.__defaults__ = code, None
