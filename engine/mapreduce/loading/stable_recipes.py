"""Recipes for digests: without the addresses, times and orders that differ between runs."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any
from weakref import WeakSet

from engine.mapreduce.loading.mapped_arrays import Regions, is_array
from engine.mapreduce.loading.recipes import Recipe, Step, object_recipe, set_state

_VOLATILE_ATTRIBUTES = {
    "sklearn": ("_stop_words_id", "cv_results_", "refit_time_"),
    "pydantic": ("cls_ref",),
    "joblib": ("timestamp", "_func_code_id"),
}
"""Attributes of the objects of each package that hold an address or a time."""


def _vocabulary_parts(vocabulary: Any) -> tuple[Any, ...]:
    flags = sorted((word.orth_, word.flags) for word in vocabulary)
    return flags, vocabulary.lex_attr_getters, vocabulary.vectors, vocabulary.lookups


def _automaton_parts(automaton: Any) -> tuple[Any, ...]:
    return automaton.kind, list(automaton.items())


_PARTS: dict[tuple[str, str], Callable[[Any], tuple[Any, ...]]] = {
    ("spacy.vocab", "Vocab"): _vocabulary_parts,
    ("ahocorasick", "Automaton"): _automaton_parts,
    ("multiprocessing.shared_memory", "SharedMemory"): lambda block: (sha256(block.buf).digest(),),
    ("loguru._logger", "Logger"): lambda logger: (),
}
"""Functions that return the state of an object whose own recipe differs between runs, by class."""


def stable_recipe(value: Any, regions: Regions) -> Recipe | str:
    """Return a recipe that describes an object, but cannot make it. Raises any exception."""
    kind = type(value)
    if parts := _PARTS.get((kind.__module__, kind.__name__)):
        return Recipe(kind, parts(value))
    if is_array(value):
        region, offset = regions.find(value)
        if region and region.is_writable and region.has_lasting_name:  # the job may write to it
            return Recipe(kind, (region, offset, value.dtype, value.shape, value.strides))
    recipe = object_recipe(value)
    if isinstance(recipe, str):
        return recipe
    if issubclass(kind, set | frozenset | WeakSet):
        return recipe._replace(arguments=(set(value),))
    for base in kind.__mro__:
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
