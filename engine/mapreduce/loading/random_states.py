"""Gives each worker random numbers of its own, although it has copies of the program's generators.

A generator that the program has not seeded gets a seed from the system when the worker starts.

A seeded one keeps its state through `__init__` and `setup`, so that all workers draw equal tables
there, as for MinHash. Then the first worker that has it continues as the program would. Every other
one, also of a later job, gets a seed that follows from the state.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Iterable
from typing import Any

from engine.mapreduce.loading.job_sources import read_source, user_modules

_TYPES = (
    *(("random", "Random"), ("torch", "Generator")),
    *(("numpy.random", "Generator"), ("numpy.random", "RandomState")),
)
_GLOBALS = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"))
"""The generators behind functions such as `random.random`."""
_SEEDS_GLOBAL = r"seed\w*\(\s*(?!None)[^\s)]"
_SEEDS_VARIABLE = r"(?:seed\w*|Random|RandomState|default_rng|Generator)\(\s*(?!None)[^\s)]"
"""Calls with an argument. A state does not show whether it was seeded, so the source decides."""

_jobs = Counter[Any]()
"""In a program: the number of jobs that have had each seeded generator."""
_diverging: list[tuple[Any, int]] = []
"""In a worker: the generators that `diverge` seeds, each with a number unique to it."""


def generator_types() -> tuple[type, ...]:
    """Return the classes of generators in the libraries that are imported."""
    return tuple(_imported(_TYPES))


def _imported(names: Iterable[tuple[str, str]]) -> list[Any]:
    found = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return [one for one in found if one is not None]


def seeds_variables(job: type) -> bool:
    """Return whether the program of a job gives a seed to a generator of its own."""
    return _is_in_source(job, _SEEDS_VARIABLE)


def _is_in_source(job: type, pattern: str) -> bool:
    import re

    main = sys.modules["__main__"]
    modules = {main, *user_modules(sys.modules.get(job.__module__, main)).values()}
    sources = [read_source(module).decode(errors="replace") for module in modules]
    cells = vars(main).get("_ih", ())  # of IPython
    return any(re.search(pattern, text) for text in (*sources, *cells, *sys.orig_argv))


class RandomStates:
    """The global generators of a program, and further ones that its job uses."""

    def __init__(self, job: type, used: Iterable[Any]) -> None:
        of_libraries = _imported(_GLOBALS)
        of_variables = [one for one in used if one not in of_libraries]
        self._generators = of_libraries + of_variables
        seeded = []
        if of_libraries and _is_in_source(job, _SEEDS_GLOBAL):
            seeded += of_libraries
        if of_variables and seeds_variables(job):
            seeded += of_variables
        self._earlier_jobs = {generator: _jobs[generator] for generator in seeded}
        _jobs.update(seeded)
        # Python seeds its global generator in every fork.
        self._states = {one: one.getstate() for one in seeded if hasattr(one, "getstate")}

    def diverges(self, generator: Any, workers: int) -> bool:
        """Return whether a generator is seeded, and gives other numbers than in the program."""
        if generator not in self._earlier_jobs:
            return False
        return workers > 1 or self._earlier_jobs[generator] > 0

    def enter_worker(self, number: int) -> None:
        """Prepare the generators in the worker with this number, before it creates the job."""
        for generator, state in self._states.items():
            generator.setstate(state)
        for generator in self._generators:
            if generator not in self._earlier_jobs:
                seed_anew(generator)
            elif unique := self._earlier_jobs[generator] << 20 | number:
                _diverging.append((generator, unique))


def diverge() -> None:
    """Give the seeded generators of this worker a sequence of their own, after the job's setup."""
    while _diverging:
        generator, unique = _diverging.pop()
        if hasattr(generator, "manual_seed"):
            common = hash((generator.initial_seed(),))
        else:
            common = int(generator.random() * 2**53)
        _seed(generator, abs(common) ^ unique)


def seed_anew(generator: Any) -> None:
    """Seed a generator from the system."""
    _seed(generator, int.from_bytes(os.urandom(8)))


def _seed(generator: Any, seed: int) -> None:
    if hasattr(generator, "getstate"):  # Python
        generator.seed(seed)
    elif hasattr(generator, "manual_seed"):  # PyTorch
        generator.manual_seed(seed)
    elif hasattr(generator, "bit_generator"):  # NumPy, with the seeds that `spawn` uses
        generator.bit_generator.__init__(seed)
    else:
        generator.set_state(type(generator._bit_generator)(seed).state)
