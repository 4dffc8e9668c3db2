"""Members that a class got after its first release, whose names a user's subclass may already use.

Private ones begin with `_engine_`. A public property is a `settable_property`. The class calls a
public method of this kind only through `method_of`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

__all__ = ["method_of", "settable_property"]

_POSITIONAL = {"pages": ["start", "end"], "run_all": ["plans"], "run_steps": ["steps"]}
"""Parameters of the methods that `method_of` finds."""


if TYPE_CHECKING:
    from builtins import property as settable_property
else:

    class settable_property:  # noqa: N801 (like `property`)
        """Property that an attribute of the instance hides."""

        def __init__(self, fget: Callable[[Any], Any]) -> None:
            self.fget, self.__doc__ = fget, fget.__doc__

        def __get__(self, instance: Any, owner: type | None = None) -> Any:
            return self if instance is None else self.fget(instance)


def method_of(client: object, base: type, name: str) -> Any:
    """Return a client's method with its overrides and patches, or that of `base` if the client uses
    the name for something else."""
    own, found = vars(base)[name], getattr(client, name, None)
    if found is own or getattr(found, "__func__", None) is own or _is_override(found, name):
        return found
    return own.__get__(client)


def _is_override(found: Any, name: str) -> bool:
    """Return whether a member is a mock, or a function that calls the method of this name, has its
    parameters, or passes on any arguments."""
    from inspect import Parameter, isfunction, signature, unwrap

    if not isfunction(function := getattr(found, "__func__", found)):
        return hasattr(type(found), "mock_calls")
    if name in unwrap(function).__code__.co_names:
        return True
    parameters, expected = signature(found).parameters, _POSITIONAL[name]
    kinds = [parameter.kind for parameter in parameters.values()]
    is_wrapper = kinds == [Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD]
    return is_wrapper or [*parameters][: len(expected)] == expected
