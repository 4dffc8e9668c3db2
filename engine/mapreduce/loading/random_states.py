"""Derives the random numbers of workers from the state of the program's generators.

A generator keeps its state through the job's `__init__` and `setup`, so that all workers draw the
same tables there, as MinHash needs. The first task goes on from there, as the program would. Every
other task seeds the generator with a number from that state and its own number, so its draws do not
depend on which worker runs it.

The program's own generators do not advance. So a later job that finds one in the same state gets
other seeds, also for its first task.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable
from typing import Any

_TYPES = (
    *(("random", "Random"), ("torch", "Generator")),
    *(("numpy.random", "Generator"), ("numpy.random", "RandomState")),
)
_GLOBALS = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"))
"""The generators behind functions such as `random.random`."""

_jobs = Counter[int]()
"""The number of jobs that this program has started with each state of a generator, by its hash."""


def generator_types() -> tuple[type, ...]:
    """Return the random generator classes of Python, NumPy and PyTorch, as far as these libraries
    are imported."""
    return tuple(_imported(_TYPES))


def _imported(names: Iterable[tuple[str, str]]) -> list[Any]:
    found = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return [one for one in found if one is not None]


def with_globals(generators: Iterable[Any]) -> list[Any]:
    """Return these generators and the global ones of the imported libraries, each once."""
    return list({id(one): one for one in (*_imported(_GLOBALS), *generators)}.values())


def count_job(generators: Iterable[Any]) -> dict[int, int]:
    """Record that a job starts with these generators. Return the counts for `adopt_counts`."""
    states = set(map(_hash_of, with_globals(generators)))
    _jobs.update(states)
    return {state: _jobs[state] for state in states}


def adopt_counts(counts: dict[int, int]) -> None:
    """Tell a worker that is a new process how many jobs its program has started."""
    dict.update(_jobs, counts)


class RandomStreams:
    """Seeds the generators of a worker for each task. Create it before the job's `setup`."""

    def __init__(self, generators: Iterable[Any], *, is_only_worker: bool) -> None:
        self._generators, self._is_only_worker = with_globals(generators), is_only_worker
        self._job = max((_jobs[_hash_of(one)] for one in self._generators), default=0)
        self._origins: list[tuple[Any, Any, int]] | None = None
        """Each generator, with its state after `setup` and the hash of that state."""

    def begin_task(self, number: int) -> None:
        """Prepare for a map task, or with a negative `number` for a reduce task. The job's only
        worker draws the program's own sequence throughout."""
        is_first = number == 0 and self._job <= 1
        if self._origins is None:
            generators = [] if is_first and self._is_only_worker else with_globals(self._generators)
            self._origins = [(one, state_of(one), _hash_of(one)) for one in generators]
        for generator, state, origin in self._origins:
            if is_first:
                set_state(generator, state)
            else:
                _seed(generator, abs(hash((origin, max(self._job, 1), 2 * number))))


def state_of(generator: Any) -> Any:
    """Return the state of a generator, for `set_state`."""
    if hasattr(generator, "getstate"):  # Python
        return generator.getstate()
    if hasattr(generator, "manual_seed"):  # PyTorch
        return generator.get_state()
    if hasattr(generator, "bit_generator"):  # NumPy
        return generator.bit_generator.state
    return generator.get_state(legacy=False)


def set_state(generator: Any, state: Any) -> None:
    """Give a generator a state that `state_of` has returned."""
    if hasattr(generator, "getstate"):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def _hash_of(generator: Any) -> int:
    """Return a hash of a generator's state that is the same in all processes."""

    def numbers(state: Any) -> Any:
        state = state.tolist() if hasattr(state, "tolist") else state
        if isinstance(state, dict):
            return tuple(numbers(part) for part in state.values() if not isinstance(part, str))
        return tuple(state) if isinstance(state, list) else state

    return hash(numbers(state_of(generator)))


def _seed(generator: Any, seed: int) -> None:
    if hasattr(generator, "getstate"):
        generator.seed(seed)
    elif hasattr(generator, "manual_seed"):
        generator.manual_seed(seed)
    elif hasattr(generator, "bit_generator"):  # with the seeds that `spawn` uses
        generator.bit_generator.__init__(seed)
    else:
        generator.set_state(type(generator._bit_generator)(seed).state)
