"""Captures the `ProgramState` of a job: chooses which modules workers import, and which not."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from types import FunctionType, ModuleType

from engine.kernels.shuffle_values import all_classes
from engine.mapreduce.job import Job
from engine.mapreduce.loading.collector import Collector
from engine.mapreduce.loading.introspection import find_by_name, is_user_module
from engine.mapreduce.loading.job_loader import JOB_PREFIX
from engine.mapreduce.loading.object_codec import Encoder
from engine.mapreduce.loading.process_settings import get_settings
from engine.mapreduce.loading.program_state import ProgramState, not_sendable
from engine.mapreduce.loading.random_states import seed_anew, seeds_variables
from engine.mapreduce.loading.reachable import Reachable
from engine.mapreduce.loading.recipes import Recipe
from engine.mapreduce.loading.reimport import Script, is_importable, names_of_program
from engine.mapreduce.loading.step_classes import STEP_MARK
from engine.mapreduce.request import NotForWorkers

STATE_BYTES_MAX = 2 << 30
"""Limit of the values of rebuilt modules, of which each worker has a copy."""
_LOADERS = {"joblib", "pickle", "read_pickle", "torch"}
"""Names in a job that may load objects from a file, which refers to the classes of the script."""


def capture_state(
    cls: type[Job], *, is_command: bool, on_spark: bool = False, reads_objects: bool = False
) -> ProgramState:
    """Return the code and values that workers need of this program. Raises NotForWorkers.

    `is_command`: `main` has started the job. `reads_objects`: an input was in the program's memory.
    """
    module = sys.modules.get(cls.__module__) or sys.modules["builtins"]
    reads_pairs = reads_objects or cls.records in ("pairs", "auto")
    collect = partial(_collect, cls, module, reads_pairs, on_spark=on_spark)
    is_module = module.__name__.startswith(JOB_PREFIX) or not must_rebuild(module.__name__)
    if is_module or (is_command and _can_import_script(cls, module)):
        found = collect(imports_module=True)
    else:
        found = collect(imports_module=False)
        # An import makes the objects that cannot be sent. Spark has no other way to get them, so
        # it also imports a script without a guard, up to its call of `run`.
        if found.failures and _can_import_script(cls, module, needs_guard=not on_spark):
            found = collect(imports_module=True)
    changed = _possibly_changed(found)
    if changed and not is_command and not on_spark:
        raise NotForWorkers(
            f"uses {changed[0]}, which cannot be sent to workers, and which the program may have "
            f"changed; create {changed[0]} in the job's setup"
        )
    if found.generators and not seeds_variables(cls):
        _seed_in_workers(cls, found)
    return _state(found, module)._replace(
        runs_file=_configures_libraries(module, found), warnings=tuple(_warnings(found, changed))
    )


def _can_import_script(cls: type[Job], module: ModuleType, *, needs_guard: bool = True) -> bool:
    """Return whether a worker gets the job's class by importing its script."""
    script = Script(module)
    if needs_guard and not script.is_guarded:
        return False
    return script.can_run_in_worker and script.defines(cls.__qualname__.partition(STEP_MARK)[0])


def _configures_libraries(module: ModuleType, found: Collector) -> bool:
    """Return whether workers import a rebuilt script only for the settings at its top level."""
    if module.__name__ != "__main__" or not found.is_rebuilt("__main__"):
        return False
    script = Script(module)
    return script.can_run_in_worker and script.is_guarded and bool(script.effects)


def _seed_in_workers(cls: type[Job], found: Collector) -> None:
    """Let each worker seed its copies of the job's random generators."""
    for name, generator in Reachable.from_job(cls).generators:
        found.add_if_possible({}, name.rpartition(".")[2], Recipe(seed_anew, (generator,)))
    found.generators.clear()


def _remade(found: Collector) -> dict[str, str]:
    """Return the dotted paths of the variables that workers create themselves instead of receiving
    them. The keys are the names by which code refers to them."""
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
    """Return the variables of `_remade` that code outside the job uses."""
    remade = _remade(found)
    if not remade:
        return []
    imports_script = not found.is_rebuilt("__main__")
    used = names_of_program(found.modules, found.uses, imports_script=imports_script)
    return [path for name, path in remade.items() if name in used]


def _warnings(found: Collector, changed: list[str]) -> Iterator[str]:
    for name in dict.fromkeys(found.generators):
        yield (
            f"each worker has a copy of {name}, and so draws the same random numbers; create it "
            "in the job's setup, or seed one with each record."
        )
    if not hasattr(sys.modules["__main__"], "__file__"):  # a notebook, whose cells are unknown
        changed = list(_remade(found).values())
    for name in changed:
        yield (
            f"workers have made {name} again by an import, without what this program may have "
            "done to it; create it in the job's setup."
        )


def must_rebuild(name: str) -> bool:
    """Return whether workers cannot import the module with this name as this process has it."""
    module = sys.modules.get(name)
    if module is None:
        return False
    if is_user_module(name):
        return not is_importable(module)
    is_bare = not getattr(module, "__spec__", None) and not getattr(module, "__file__", None)
    # Compiled libraries also make modules by hand, but inside their packages.
    return name == "__main__" or (is_bare and "." not in name and not name.startswith("_"))


def _collect(
    cls: type[Job], module: ModuleType, reads_pairs: bool, *, on_spark: bool, imports_module: bool
) -> Collector:
    own = module.__name__
    found = Collector(
        own,
        lambda name: not imports_module if name == own else must_rebuild(name),
        on_other_hosts=on_spark,
    )
    whole, _, step = cls.__qualname__.partition(STEP_MARK)
    named = find_by_name(own, whole)
    by_name = imports_module and isinstance(named, type) and (named is cls or bool(step))
    found.add_class(named if by_name else cls, by_name=by_name)
    if not by_name and (step or reads_pairs):
        _add_dataclasses(found, module)
    if found.is_rebuilt("__main__") and not _LOADERS.isdisjoint(found.names):
        _add_definitions(found, sys.modules["__main__"])
    return found


def _add_dataclasses(found: Collector, module: ModuleType) -> None:
    """Add the dataclasses of a module, since the pairs of an input may name them."""
    variables = set(map(id, vars(module).values()))
    for cls in all_classes():
        if "__dataclass_fields__" in vars(cls):
            is_local = cls.__module__ == module.__name__ and "<locals>" in cls.__qualname__
            if is_local or id(cls) in variables:
                found.add_if_possible({}, cls.__name__, cls)


def _add_definitions(found: Collector, script: ModuleType) -> None:
    """Add the classes and functions of a script, since a saved model may name them."""
    for name, value in list(vars(script).items()):
        if issubclass(type(value), type | FunctionType) and value.__module__ == "__main__":
            found.add_if_possible(script, name, value)


def _check_sendable(found: Collector) -> None:
    """Raise NotForWorkers if a value cannot be sent, or if all of them are too large."""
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
    """Return the name by which workers import a module, or "" for the path of its file."""
    spec = module.__spec__
    if spec is None or module.__name__.startswith(JOB_PREFIX):
        return ""
    return spec.name if spec.parent or not must_rebuild(module.__name__) else ""
