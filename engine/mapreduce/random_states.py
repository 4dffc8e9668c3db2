"""Derives the random numbers of workers from the state of the program's generators.

A generator keeps its state through the job's `__init__` and `setup`, so that all workers draw the
same tables there, as MinHash needs. The first task goes on from there, as the program would. Every
other task seeds the generator with a number from that state and its own number, so its draws do not
depend on which worker runs it.

The program's own generators do not advance. So if the program has neither used nor seeded one since
its last job, the next job gets other seeds, also for its first task.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

_TYPES = (
    *(("random", "Random"), ("torch", "Generator")),
    *(("numpy.random", "Generator"), ("numpy.random", "RandomState")),
)
_GLOBALS = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"))
"""The generators behind functions such as `random.random`."""

_jobs: dict[int, tuple[Any, int, int]] = {}
"""By the `id` of each generator: itself, the hash of its state, and how many jobs have got that."""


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


def count_job(generators: Iterable[Any]) -> list[tuple[Any, int]]:
    """Record that a job starts with these generators and the global ones. Return each with the
    number of jobs that have got its state."""
    counts = []
    for one in with_globals(generators):
        _, state, count = _jobs.get(id(one), (one, None, 0))
        if state != _hash_of(one):
            count = 0
            _mark(one)
        set_count(one, count + 1)
        counts.append((one, count + 1))
    return counts


def set_count(generator: Any, count: int) -> None:
    """Record how many jobs have got the present state of a generator."""
    _jobs[id(generator)] = generator, _hash_of(generator), count


def _mark(generator: Any) -> None:
    """Change a part of a global generator's state on which no number depends. Then it shows if the
    program sets the same seed again."""
    if generator in _imported(_GLOBALS[:1]):
        version, (first, *words), gauss = generator.getstate()  # of `first`, only bit 31 counts
        generator.setstate((version, (first ^ 1, *words), gauss))
    elif generator in _imported(_GLOBALS[1:2]) and not (state := state_of(generator))["has_gauss"]:
        generator.set_state(state | {"gauss": 1.0})


class RandomStreams:
    """Seeds the generators of a worker for each task. Create it after the job's `setup`."""

    def __init__(self, generators: Iterable[Any], *, is_only_worker: bool) -> None:
        self._origins = [
            (one, state_of(one), _hash_of(one), _jobs.get(id(one), (one, 0, 1))[2])
            for one in with_globals(generators)
        ]
        """Each generator, with its state, the hash of that, and the number of the job."""
        self._may_continue = is_only_worker

    def begin_task(self, number: int) -> None:
        """Prepare for a map task, or with a negative `number` for a reduce task. The first job's
        only worker draws the program's own sequence throughout."""
        if self._may_continue and number == 0:
            self._origins = [origin for origin in self._origins if origin[3] > 1]
        self._may_continue = False
        for generator, state, origin, job in self._origins:
            if (job, number) == (1, 0):
                set_state(generator, state)
            else:
                _seed(generator, abs(hash((origin, job, 2 * number))))  # -1 hashes like -2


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
