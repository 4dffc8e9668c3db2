"""Keeps attributes that the client classes gained after their first release from clashing with the
same names in users' subclasses.

New private attributes begin with `_engine_`. A new public property is a `settable_property`, which
an instance attribute can hide. The class calls its new public methods only through `method_of`,
which ignores an unrelated member of the same name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

__all__ = ["method_of", "settable_property"]

_POSITIONAL = {"pages": ["start", "end"], "run_all": ["plans"], "run_steps": ["steps"]}
"""Names of the leading parameters of each method that `method_of` looks up. A subclass's method
with the same parameters counts as an override."""


if TYPE_CHECKING:
    from builtins import property as settable_property
else:

    class settable_property:  # noqa: N801 (like `property`)
        """Like `property`, but an assignment creates an instance attribute that hides it, so that a
        subclass can use the name for its own data."""

        def __init__(self, fget: Callable[[Any], Any]) -> None:
            self.fget, self.__doc__ = fget, fget.__doc__

        def __get__(self, instance: Any, owner: type | None = None) -> Any:
            return self if instance is None else self.fget(instance)


def method_of(client: object, base: type, name: str) -> Any:
    """Return the method `name` of `client`, including an override or a mock. If a subclass uses
    that name for something unrelated, return the method of `base`, bound to `client`, instead."""
    own, found = vars(base)[name], getattr(client, name, None)
    if found is own or getattr(found, "__func__", None) is own or _is_override(found, name):
        return found
    return own.__get__(client)


def _is_override(found: Any, name: str) -> bool:
    """Return whether `found` is meant to replace the method `name`, rather than being an unrelated
    member. A mock counts as a replacement. So does a function that calls a method of that name, has
    the same leading parameters, or takes only `*args, **kwargs`."""
    from inspect import Parameter, isfunction, signature, unwrap

    if not isfunction(function := getattr(found, "__func__", found)):
        return hasattr(type(found), "mock_calls")
    if name in unwrap(function).__code__.co_names:
        return True
    parameters, expected = signature(found).parameters, _POSITIONAL[name]
    kinds = [parameter.kind for parameter in parameters.values()]
    is_wrapper = kinds == [Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD]
    return is_wrapper or [*parameters][: len(expected)] == expected
