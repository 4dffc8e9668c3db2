"""Recipes for the state that a function of `functools` keeps outside of any variable."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from operator import methodcaller
from types import FunctionType
from typing import Any

from engine.mapreduce.loading.introspection import CACHED_FUNCTION, is_user_module
from engine.mapreduce.loading.recipes import Recipe

_DISPATCHER: Any = functools.singledispatch(len)


def hidden_state(value: Any) -> Iterator[Recipe]:
    """Yield the calls that give a worker's function the state of this one."""
    if type(value) is FunctionType and value.__code__ is _DISPATCHER.__code__:
        for kind, function in vars(value)["registry"].items():
            if (
                is_user_module(module := getattr(function, "__module__", ""))
                and module != value.__module__
            ):
                yield Recipe(methodcaller("register", kind, function), (value,))
    elif type(value) is CACHED_FUNCTION and _has_one_result(value):
        # Such as `get_settings()`, whose result the program may have changed.
        result = value()
        if isinstance(result, dict | list | set) or is_user_module(type(result).__module__):
            yield Recipe(fill_cache, (value, result))


def _has_one_result(cached: Any) -> bool:
    function = cached.__wrapped__
    if type(function) is not FunctionType or not is_user_module(function.__module__):
        return False
    from inspect import signature

    return cached.cache_info().currsize == 1 and not (
        function.__closure__ or signature(function).parameters
    )


def fill_cache(cached: Any, result: Any) -> None:
    """Let a cached function without parameters return this object, without running its code."""
    function = cached.__wrapped__
    code, function.__code__ = function.__code__, (lambda given: given).__code__
    function.__defaults__ = (result,)
    cached.cache_clear()
    cached()
    function.__code__, function.__defaults__ = code, None
