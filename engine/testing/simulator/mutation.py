"""Mutation testing: patches a known bug into the code for one run.

A simulation that does not find known bugs proves little about the code it accepts. A mutant is a
few patches, each of which must find the function it replaces. Mutants are found by their visible
effects alone: the core's own `check` is off, since a real mistake might be in it too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from engine.errors import UsageError
from engine.record import Record

IMMUTABLE_TYPE = 1 << 8
"""Flag of a type whose attributes cannot be set."""


class Patch(Record):
    """Replaces `owner.name` by `wrap(original)`."""

    owner: type
    name: str
    wrap: Callable[[Any], Any]


class MutantTable(dict[str, tuple[Patch, ...]]):
    """Patches of each mutant, by its name."""

    def patch(
        self, owner: type, name: str, *mutants: str
    ) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
        """Return a decorator that registers a function as a replacement for the method or property
        `owner.name`.

        The function receives the original as its first argument. The patch becomes part of each
        mutant named in `mutants`. Without any, it forms a mutant of its own, which is named after
        the function.
        """

        def add(function: Callable[..., Any]) -> Callable[..., Any]:
            patch = Patch(owner, name, partial(_replacement, function))
            for mutant in mutants or (function.__name__,):
                self[mutant] = (*self.get(mutant, ()), patch)
            return function

        return add


def _replacement(function: Callable[..., Any], original: Any) -> Any:
    def method(*arguments: Any, **options: Any) -> Any:
        return function(original, *arguments, **options)

    return property(method) if isinstance(original, property) else method


@contextmanager
def apply_patches(patches: tuple[Patch, ...]) -> Iterator[None]:
    """Apply the patches while the `with` block runs."""
    for patch in patches:
        if isinstance(patch.owner, type) and patch.owner.__flags__ & IMMUTABLE_TYPE:
            raise UsageError(
                f"{patch.owner.__name__} is compiled: set ENGINE_INTERPRETED=1, or import the "
                "simulation before the rest of engine."
            )
    originals = [(patch, patch.owner.__dict__[patch.name]) for patch in patches]
    for patch, original in originals:
        setattr(patch.owner, patch.name, patch.wrap(original))
    try:
        yield
    finally:
        for patch, original in reversed(originals):
            setattr(patch.owner, patch.name, original)
