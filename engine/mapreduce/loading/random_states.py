"""Gives each worker different random numbers, although all start with copies of the program's
generators.

A generator that the program has not seeded gets a seed from the operating system when the worker
starts.

A generator that the program has seeded keeps its state during the job's `__init__` and `setup`, so
that all workers draw the same tables there, as MinHash needs. After `setup`, the first worker of
the first job continues the program's sequence. Every other worker, including those of later jobs,
reseeds the generator with a number derived from its state and from the worker's number.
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
"""Pattern for source code that seeds a generator, such as `Random(42)`. A generator's state does
not show whether it was seeded, so the program's source is searched instead."""

_jobs = Counter[Any]()
"""For each seeded random generator, the number of jobs that this program has started with it."""
_diverging: list[tuple[Any, int]] = []
"""The seeded generators that this worker must reseed after the job's `setup`, each with a number
that is unique to this worker and job."""


def generator_types() -> tuple[type, ...]:
    """Return the random generator classes of Python, NumPy and PyTorch, as far as these libraries
    are imported."""
    return tuple(_imported(_TYPES))


def _imported(names: Iterable[tuple[str, str]]) -> list[Any]:
    found = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return [one for one in found if one is not None]


def seeds_variables(job: type) -> bool:
    """Return whether the source of a job's program contains a call that seeds a random generator,
    such as `Random(42)` or `default_rng(seed)`."""
    return _is_in_source(job, _SEEDS_VARIABLE)


def _is_in_source(job: type, pattern: str) -> bool:
    import re

    main = sys.modules["__main__"]
    modules = {main, *user_modules(sys.modules.get(job.__module__, main)).values()}
    sources = [read_source(module).decode(errors="replace") for module in modules]
    cells = vars(main).get("_ih", ())  # of IPython
    return any(re.search(pattern, text) for text in (*sources, *cells, *sys.orig_argv))


class RandomStates:
    """Prepares the program's random generators for use in workers. It covers the global generators
    of Python, NumPy and PyTorch, and the further ones in `used`."""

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
        """Return whether some worker will draw other numbers from a seeded generator than the
        program would. That is so if there are several `workers`, or if an earlier job has used the
        generator. The answer is False if the program has not seeded it."""
        if generator not in self._earlier_jobs:
            return False
        return workers > 1 or self._earlier_jobs[generator] > 0

    def enter_worker(self, number: int) -> None:
        """Prepare the random generators in the worker with this `number`, before it creates the
        job.

        Generators that the program has not seeded get a new seed now. Those that it has seeded keep
        their state until `diverge` reseeds them after the job's `setup`. Only worker 0 of the
        program's first job never reseeds them, and so continues the program's sequence.
        """
        for generator, state in self._states.items():
            generator.setstate(state)
        for generator in self._generators:
            if generator not in self._earlier_jobs:
                seed_anew(generator)
                continue
            unique = self._earlier_jobs[generator] << 20 | number
            if unique != 0:  # worker 0 of the first job continues the program's sequence
                _diverging.append((generator, unique))


def diverge() -> None:
    """Reseed the generators that the program has seeded, so that this worker draws other numbers
    than the other workers. It is called after the job's `setup`."""
    while _diverging:
        generator, unique = _diverging.pop()
        if hasattr(generator, "manual_seed"):
            common = hash((generator.initial_seed(),))
        else:
            common = int(generator.random() * 2**53)
        _seed(generator, abs(common) ^ unique)


def seed_anew(generator: Any) -> None:
    """Give a random generator a new seed from the operating system."""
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
