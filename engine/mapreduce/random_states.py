"""Derives the random numbers of workers from the state of the program's generators.

A generator keeps its state through the job's `__init__` and `setup`, so that all workers draw the
same tables there, as MinHash needs. The first task goes on from there, as the program would. Every
other task seeds the generator with a number from that state and its own number, so its draws do not
depend on which worker runs it.

The program's own generators do not advance. So if the program has neither used nor seeded one since
its last run, the next run gets other seeds, also for its first task. So does each further step of a
pipeline.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_TYPES = (
    *(("random", "Random"), ("torch", "Generator")),
    *(("numpy.random", "Generator"), ("numpy.random", "RandomState")),
)
_GLOBALS = {"random": "_inst", "numpy.random.mtrand": "_rand", "torch": "default_generator"}
"""The generators behind functions such as `random.random`, by their modules."""
GENERATOR_PACKAGES = tuple(module.partition(".")[0] for module in _GLOBALS)

_runs: dict[int, tuple[Any, int, int, int]] = {}
"""By the `id` of each generator: itself, the hash of its state, how many runs have got that, and
the `run_seed` of the last."""


def generator_types() -> tuple[type, ...]:
    """Return the random generator classes of Python, NumPy and PyTorch, as far as these libraries
    are imported."""
    found = (getattr(sys.modules.get(module), name, None) for module, name in _TYPES)
    return tuple(filter(None, found))


def global_generators() -> dict[str, Any]:
    """Return the global generator of each imported library, by the name of its package."""
    found = {
        module: getattr(sys.modules.get(module), _GLOBALS[module], None) for module in _GLOBALS
    }
    return {module.partition(".")[0]: one for module, one in found.items() if one is not None}


def with_globals(generators: Iterable[Any]) -> list[Any]:
    """Return these generators and the global ones of the imported libraries, each once."""
    return list({id(one): one for one in (*global_generators().values(), *generators)}.values())


def count_run(generators: Iterable[Any], run_seed: int) -> None:
    """Record that a job starts with these generators and the global ones. The steps of a pipeline
    have one `run_seed`, and count once."""
    for one in with_globals(generators):
        _, state, count, last_seed = _runs.get(id(one), (one, None, 0, None))
        if state != _hash_of(one):
            _mark(one)
            set_count(one, 1, run_seed)
        elif last_seed != run_seed:
            set_count(one, count + 1, run_seed)


def count_of(generator: Any) -> int:
    """Return how many runs have got the state of a generator, including this one."""
    return _runs[id(generator)][2] if id(generator) in _runs else 1


def set_count(generator: Any, count: int, run_seed: int = 0) -> None:
    """Record how many runs have got the present state of a generator."""
    _runs[id(generator)] = generator, _hash_of(generator), count, run_seed


def _mark(generator: Any) -> None:
    """Change a part of a global generator's state on which no number depends. Then it shows if the
    program sets the same seed again."""
    packages = [package for package, one in global_generators().items() if one is generator]
    if "random" in packages:
        version, (first, *words), gauss = generator.getstate()  # of `first`, only bit 31 counts
        generator.setstate((version, (first ^ 1, *words), gauss))
    elif "numpy" in packages and not (state := state_of(generator))["has_gauss"]:
        generator.set_state(state | {"gauss": 1.0})


def position_of(generator: Any) -> str:
    """Return a digest of the numbers that a generator will give, which `_mark` does not change."""
    state = state_of(generator)
    if isinstance(state, tuple | dict):
        state = state[1][1:] if isinstance(state, tuple) else state["state"]
    return f"{hash(_numbers(state)):x}"


class CommonSeed:
    """Seeds the global generators of the libraries that are imported until `stop`, so that all
    workers get the same states."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.positions = {name: position_of(one) for name, one in global_generators().items()}
        """The first `position_of` each global generator, by its package."""
        outer = sum(isinstance(finder, CommonSeed) for finder in sys.meta_path)
        sys.meta_path.insert(outer, self)  # a worker's seed also holds while it imports the job

    def seed_imported(self) -> None:
        """Also seed those that are imported already. A worker then sets its program's states."""
        for generator in global_generators().values():
            _seed(generator, self._seed)

    def stop(self) -> None:
        """Let later imports seed themselves, since tasks must not draw equal numbers."""
        sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self]

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a module with a global generator, and make its import seed that."""
        spec = PathFinder.find_spec(name, path) if name in _GLOBALS else None
        if spec is None or spec.loader is None:
            return None
        loader: Any = spec.loader
        run_module = loader.exec_module

        def run_and_seed(module: ModuleType) -> None:
            run_module(module)
            if (generator := getattr(module, _GLOBALS[name], None)) is not None:
                _seed(generator, self._seed)
                self.positions[name.partition(".")[0]] = position_of(generator)

        loader.exec_module = run_and_seed
        return spec


class RandomStreams:
    """Seeds the generators of a worker for each task. Create it after the job's `setup`.

    `of_program` are those that outlive the job, which is number `step` of its run. The job itself
    has `made` the others.
    """

    def __init__(
        self, of_program: Iterable[Any], made: Iterable[Any], step: int, *, is_only_worker: bool
    ) -> None:
        uses = {id(one): (one, (1, 1)) for one in made}
        for one in with_globals(of_program):
            uses[id(one)] = one, (count_of(one), step)
        self._origins = [(one, state_of(one), _hash_of(one), job) for one, job in uses.values()]
        """Each generator, with its state, the hash of that, and the numbers of the run and step."""
        self._may_continue = is_only_worker

    def begin_task(self, number: int) -> None:
        """Prepare for a map task, or with a negative `number` for a reduce task. The first job's
        only worker draws the program's own sequence throughout."""
        if self._may_continue and number == 0:
            self._origins = [origin for origin in self._origins if origin[3] != (1, 1)]
        self._may_continue = False
        for generator, state, origin, job in self._origins:
            if (*job, number) == (1, 1, 0):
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
    return hash(_numbers(state_of(generator)))


def _numbers(state: Any) -> Any:
    state = state.tolist() if hasattr(state, "tolist") else state
    if isinstance(state, dict):
        return tuple(_numbers(part) for part in state.values() if not isinstance(part, str))
    return tuple(state) if isinstance(state, list) else state


def _seed(generator: Any, seed: int) -> None:
    if hasattr(generator, "getstate"):
        generator.seed(seed)
    elif hasattr(generator, "manual_seed"):
        generator.manual_seed(seed)
    elif hasattr(generator, "bit_generator"):  # with the seeds that `spawn` uses
        generator.bit_generator.__init__(seed)
    else:
        generator.set_state(type(generator._bit_generator)(seed).state)
