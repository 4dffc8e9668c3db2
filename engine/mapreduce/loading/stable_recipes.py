"""Describes objects for hashing. It leaves out memory addresses, timestamps and the order of sets,
which differ between two runs of the same program."""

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
"""For each package, the attributes of its objects that hold a memory address or a time. They differ
in every run, so they are not hashed."""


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
"""Special cases for classes whose pickled form differs between runs. Maps (module, class name) to a
function that returns the parts of an object to hash instead."""


def stable_recipe(value: Any, regions: Regions) -> Recipe | str:
    """Return a description of an object that is the same in every run, in the form of a `Recipe`.
    It is only for hashing, and may not suffice to re-create the object.

    If the object cannot be described, this may raise any exception.
    """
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
