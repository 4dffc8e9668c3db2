"""Recipes for digests: without the addresses, times and orders that differ between runs."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from engine.mapreduce.loading.recipes import Recipe, Step, object_recipe, set_state

_VOLATILE_ATTRIBUTES = {
    "sklearn": ("_stop_words_id",),
    "pydantic": ("cls_ref",),
    "joblib": ("timestamp", "_func_code_id"),
}
"""Attributes of the objects of each package that hold an address or a time."""


def stable_recipe(value: Any) -> Recipe | str:
    """Return a recipe that describes an object, but cannot make it. Raises any exception."""
    recipe = object_recipe(value)
    if isinstance(recipe, str):
        return recipe
    if issubclass(type(value), set | frozenset | WeakSet):
        return recipe._replace(arguments=(set(value),))
    for base in type(value).__mro__:
        if names := _VOLATILE_ATTRIBUTES.get(base.__module__.partition(".")[0]):
            return recipe._replace(steps=[_step_without(step, names) for step in recipe.steps])
    return recipe


def _step_without(step: Step, names: tuple[str, ...]) -> Step:
    if step.function is not set_state:
        return step
    return step._replace(arguments=_state_without(step.arguments, names))


def _state_without(state: Any, names: tuple[str, ...]) -> Any:
    if type(state) is tuple:  # the attributes and the slots
        return tuple(_state_without(part, names) for part in state)
    if type(state) is dict and not state.keys().isdisjoint(names):
        return {name: value for name, value in state.items() if name not in names}
    return state
