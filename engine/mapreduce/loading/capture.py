"""Captures the `ProgramState` of a job: the code and values for workers that are new processes.

The main decision is how a worker gets the module that defines the job. It can *import* the module,
which runs its top level again. Or it can *rebuild* the module from the functions, classes and
values that the program sends, which runs nothing, but works only if all of them can be sent.
"""

from __future__ import annotations

import sys
from types import FunctionType, ModuleType

from engine.kernels.shuffle_values import all_classes
from engine.mapreduce.job import Job
from engine.mapreduce.loading.collector import Collector
from engine.mapreduce.loading.introspection import find_by_name, is_user_module
from engine.mapreduce.loading.job_loader import JOB_PREFIX
from engine.mapreduce.loading.object_codec import Encoder
from engine.mapreduce.loading.process_settings import get_settings
from engine.mapreduce.loading.program_state import ProgramState, not_sendable
from engine.mapreduce.loading.reachable import Reachable
from engine.mapreduce.loading.recipes import Recipe
from engine.mapreduce.loading.reimport import Script, is_importable, names_of_program
from engine.mapreduce.loading.step_classes import STEP_MARK
from engine.mapreduce.random_states import count_of, set_count, set_state, state_of, with_globals
from engine.mapreduce.request import NotForWorkers

STATE_BYTES_MAX = 2 << 30
"""Size limit for all code and values that are sent as `ProgramState.assignments`. Each worker holds
its own copy of them."""
_LOADERS = {"joblib", "pickle", "read_pickle", "torch"}
"""Names in a job's code which suggest that it unpickles objects. These objects may be instances of
the script's classes, so all of those classes are sent to workers."""


def capture_state(
    cls: type[Job], reached: Reachable, *, is_command: bool, on_spark: bool, reads_objects: bool
) -> ProgramState:
    """Return the code and values that workers need from this program to run the job `cls`.

    `is_command` is True if the program has started the job by calling `main`, and False if by
    calling `run`. `reads_objects` is True if an input is a list or table in the program's memory.
    Raises NotForWorkers if something that the job needs cannot be sent.
    """
    module = sys.modules.get(cls.__module__) or sys.modules["builtins"]
    reads_pairs = reads_objects or cls.records in ("pairs", "auto")
    job = _JobCode(cls, module, reads_pairs=reads_pairs, on_spark=on_spark)
    found = job.collect(prefers_import=is_command)

    if changed := _possibly_changed(found):
        raise NotForWorkers(
            f"uses {changed[0]}, which cannot be sent to workers, and which the program may have "
            f"changed; create {changed[0]} in the job's setup"
        )
    _send_random_states(reached, found)
    return _state(found, module)._replace(runs_file=_configures_libraries(module, found))


class _JobCode:
    """Decides whether workers import the module of a job's class or get its contents from the
    program (*rebuild* it), and collects what they need for that.

    `reads_pairs` is True if the job's input may hold instances of the program's dataclasses.
    """

    def __init__(
        self, cls: type[Job], module: ModuleType, *, reads_pairs: bool, on_spark: bool
    ) -> None:
        self._cls, self._module = cls, module
        self._reads_pairs, self._on_spark = reads_pairs, on_spark
        self._class_name, _, step = cls.__qualname__.partition(STEP_MARK)
        """Qualified name of the class that the user wrote. If the job is a step of a pipeline, this
        is the name of the pipeline."""
        self._is_step = bool(step)

    def collect(self, *, prefers_import: bool) -> Collector:
        """Decide whether workers import the job's module or are sent its contents, and collect the
        code and values that they need in that case.

        An ordinary module is always imported. Of a script, the contents are normally sent. But
        workers import the script, if they can, in two cases: `prefers_import` is set, or one of its
        values cannot be sent, so that only an import can create it.
        """
        name = self._module.__name__
        if name.startswith(JOB_PREFIX) or not must_rebuild(name):
            return self._collect_for_import()
        if prefers_import and self._can_import_script(needs_guard=True):
            return self._collect_for_import()

        found = self._collect_for_rebuild()
        # A job on Spark cannot fall back to running in the program. So its workers even import a
        # script without a guard, up to the script's call of `run`.
        if found.failures and self._can_import_script(needs_guard=not self._on_spark):
            return self._collect_for_import()
        return found

    def _can_import_script(self, *, needs_guard: bool) -> bool:
        """Return whether a worker would get the job's class by importing the script.

        With `needs_guard`, the script must start its job under `if __name__ == "__main__"`.
        """
        script = Script(self._module)
        if needs_guard and not script.is_guarded:
            return False
        return script.can_run_in_worker and script.defines(self._class_name)

    def _collect_for_import(self) -> Collector:
        """Collect the code and values for workers that import the job's module."""
        own = self._module.__name__
        found = Collector(
            own, lambda name: name != own and must_rebuild(name), on_other_hosts=self._on_spark
        )
        named = find_by_name(own, self._class_name)
        if isinstance(named, type) and (named is self._cls or self._is_step):
            found.add_class(named, by_name=True)
        else:  # the import does not give this class, which may be local to a function
            self._send_class(found)
        _add_script_definitions(found)
        return found

    def _collect_for_rebuild(self) -> Collector:
        """Collect the code and values for workers that do not import the job's module."""
        own = self._module.__name__
        found = Collector(
            own, lambda name: name == own or must_rebuild(name), on_other_hosts=self._on_spark
        )
        self._send_class(found)
        _add_script_definitions(found)
        return found

    def _send_class(self, found: Collector) -> None:
        """Add the job's class with its code to `found`, so that it is sent to workers. If the job's
        input may hold instances of dataclasses, add the dataclasses of its module too."""
        found.add_class(self._cls, by_name=False)
        if self._is_step or self._reads_pairs:
            _add_dataclasses(found, self._module)


def _configures_libraries(module: ModuleType, found: Collector) -> bool:
    """Return whether workers must also import the main script, although its contents are sent to
    them.

    They must if its top level configures a library, as `pandas.set_option(...)` does, and if
    importing it is safe.
    """
    if module.__name__ != "__main__" or not found.is_rebuilt("__main__"):
        return False
    script = Script(module)
    return script.can_run_in_worker and script.is_guarded and bool(script.effects)


def _send_random_states(reached: Reachable, found: Collector) -> None:
    """Send what variables lack of the job's random generators: the states of the global ones, and
    how many runs have used each."""
    for one in with_globals(generator for _, generator in reached.generators):
        is_global = one in with_globals(())
        if type(one).__module__.partition(".")[0] in reached.used_packages:
            if is_global:
                found.add_if_possible({}, "random", Recipe(set_state, (one, state_of(one))))
            found.add_if_possible({}, "random", Recipe(set_count, (one, count_of(one))))


def _remade(found: Collector) -> dict[str, str]:
    """Return the job's variables that cannot be sent, such as open connections, and that each
    worker creates anew by importing their module. Those that the job initializes on first use are
    left out.

    Each key is the name by which code refers to such a variable, and its value is the full dotted
    name, as in {"db": "Count.db"}.
    """
    names: dict[str, str] = {}
    for module, path in found.remade:
        first, *rest = path.split(".")
        is_class_attribute = rest and isinstance(find_by_name(module, first), type)
        has_parts = any(other.startswith(f"{path}.") for _, other in found.remade)
        is_lazy = path.rpartition(".")[2] in found.lazy_names
        if not has_parts and not is_lazy:
            names.setdefault(rest[0] if is_class_attribute else first, path)
    return names


def _possibly_changed(found: Collector) -> list[str]:
    """Return the names of the variables that may have another value in workers than in the program.

    These variables cannot be sent, so each worker creates them anew by importing their module. Code
    outside the job uses them too, and may have changed them since the program's import.
    """
    remade = _remade(found)
    if not remade:
        return []
    imports_script = not found.is_rebuilt("__main__")
    used = names_of_program(found.modules, found.uses, imports_script=imports_script)
    return [path for name, path in remade.items() if name in used]


def must_rebuild(name: str) -> bool:
    """Return whether workers cannot get a module by importing it, so that its contents must be
    sent. Examples are the main script, a notebook, and a module whose file was edited after its
    import."""
    module = sys.modules.get(name)
    if module is None:
        return False
    if is_user_module(name):
        return not is_importable(module)
    is_bare = not getattr(module, "__spec__", None) and not getattr(module, "__file__", None)
    # Compiled libraries also make modules by hand, but inside their packages.
    return name == "__main__" or (is_bare and "." not in name and not name.startswith("_"))


def _add_dataclasses(found: Collector, module: ModuleType) -> None:
    """Add the dataclasses of a module to `found`, so that they are sent to workers. The job's input
    may hold instances of them, and a worker decodes these by the name of their class."""
    variables = set(map(id, vars(module).values()))
    for cls in all_classes():
        if "__dataclass_fields__" in vars(cls):
            is_local = cls.__module__ == module.__name__ and "<locals>" in cls.__qualname__
            if is_local or id(cls) in variables:
                found.add_if_possible({}, cls.__name__, cls)


def _add_script_definitions(found: Collector) -> None:
    """Add all classes and functions of the main script to `found`, so that they are sent to
    workers. This is done only if the job seems to unpickle objects, and workers do not import that
    script. A pickled object may refer to any of them by name."""
    if not found.is_rebuilt("__main__") or _LOADERS.isdisjoint(found.names):
        return
    script = sys.modules["__main__"]
    for name, value in list(vars(script).items()):
        if issubclass(type(value), type | FunctionType) and value.__module__ == "__main__":
            found.add_if_possible(script, name, value)


def _check_sendable(found: Collector) -> None:
    """Raise NotForWorkers if a value that the job needs cannot be sent to workers, or if the values
    that workers always set have more than `STATE_BYTES_MAX` bytes in total."""
    for name, kind in found.failures:
        if kind.__module__.startswith(("pyspark", "py4j")):
            raise NotForWorkers(
                f"uses {name}, an object of Spark that exists only in this program; give the job "
                "plain data, as from toPandas()"
            )
        raise not_sendable(name, kind.__qualname__)
    sizes = [(sum(map(len, chunks)), name) for name, chunks in found.assignments]
    if sum(size for size, _ in sizes) > STATE_BYTES_MAX:
        raise NotForWorkers(
            f"uses {max(sizes)[1]}, and with it over {STATE_BYTES_MAX >> 30} GiB of values that "
            "each worker would get; read them from a file in the job's setup"
        )


def _state(found: Collector, module: ModuleType) -> ProgramState:
    """Build the `ProgramState` from the collected code and values. Raises NotForWorkers."""
    _check_sendable(found)
    rebuilt = {name: _location_of(name) for name in found.modules if found.is_rebuilt(name)}
    return ProgramState(
        module.__name__ if module.__name__ in rebuilt else _import_name(module),
        found.values,
        b"".join(Encoder("").encode(get_settings())),
        rebuilt,
        [(name, b"".join(chunks)) for name, chunks in found.assignments],
        imports=sorted(found.modules.keys() - rebuilt.keys()),
    )


def _location_of(module: str) -> dict[str, str]:
    space = vars(sys.modules[module])
    return {key: space[key] for key in ("__file__", "__package__") if space.get(key)}


def _import_name(module: ModuleType) -> str:
    """Return the name by which workers import a module, or "" if they must import it by the path of
    its file."""
    spec = module.__spec__
    if spec is None or module.__name__.startswith(JOB_PREFIX):
        return ""
    return spec.name if spec.parent or not must_rebuild(module.__name__) else ""
