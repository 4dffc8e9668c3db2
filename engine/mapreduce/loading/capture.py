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
    """Return what workers need of this program. Raises NotForWorkers.

    A script is rebuilt, unless it `is_command` through `main`, or only its import makes an object.
    `reads_objects`: an input was in the memory of this program.
    """
    module = sys.modules.get(cls.__module__) or sys.modules["builtins"]
    collect = partial(_collect, cls, module, reads_objects or cls.records in ("pairs", "auto"))
    is_imported = module.__name__.startswith(JOB_PREFIX) or not must_rebuild(module.__name__)
    runs_file = False
    if is_imported:
        found = collect(imports_module=True)
    else:
        script, path = Script(module), cls.__qualname__.partition(STEP_MARK)[0]
        can_run = script.can_run_in_worker and script.defines(path)
        is_safe = can_run and script.is_guarded
        found = collect(imports_module=is_safe and is_command)
        # An executor's import of a script without a guard stops at `run`.
        if ((found.failures or found.generators) and is_safe) or (
            found.failures and can_run and on_spark
        ):
            imported = collect(imports_module=True)
            found = found if not found.failures and _changed(imported) else imported
        if module.__name__ == "__main__" and found.is_rebuilt("__main__"):
            runs_file = script.can_run_in_worker and script.is_guarded and bool(script.effects)
    # Workers of `main` and of Spark have always made such objects again.
    warnings = tuple(_warnings(found, is_strict=not is_command and not on_spark))
    return _state(found, module)._replace(runs_file=runs_file, warnings=warnings)


def _remade(found: Collector) -> dict[str, str]:
    """Return the dotted paths of the variables that workers create themselves instead of receiving
    them. The keys are the names by which code refers to them."""
    names: dict[str, str] = {}
    for module, path in found.remade:
        first, *rest = path.split(".")
        name = rest[0] if rest and isinstance(find_by_name(module, first), type) else first
        has_parts = any(other.startswith(f"{path}.") for _, other in found.remade)
        if not has_parts and path.rpartition(".")[2] not in found.lazy_names:
            names.setdefault(name, path)
    return names


def _changed(found: Collector) -> list[str]:
    """Return the variables of `_remade` that code outside the job uses, and so may have changed."""
    if not (remade := _remade(found)):
        return []
    used = names_of_program(
        found.modules, found.uses, imports_script=not found.is_rebuilt("__main__")
    )
    return [path for name, path in remade.items() if name in used]


def _warnings(found: Collector, *, is_strict: bool) -> Iterator[str]:
    for name in dict.fromkeys(found.generators):
        yield (
            f"each worker has a copy of {name}, and so draws the same random numbers; create it "
            "in the job's setup, or seed one with each record."
        )
    changed = _changed(found)
    if changed and is_strict:
        raise NotForWorkers(
            f"uses {changed[0]}, which cannot be sent to workers, and which the program may have "
            "changed; create it in the job's setup"
        )
    is_notebook = not hasattr(sys.modules["__main__"], "__file__")  # its cells are unknown
    for name in _remade(found).values() if is_notebook else changed:
        yield (
            f"workers have made {name} again by an import, without what this program may have "
            "done to it; create it in the job's setup."
        )


def must_rebuild(name: str) -> bool:
    """Return whether workers cannot import the module with this name as this process has it."""
    if (module := sys.modules.get(name)) is None:
        return False
    if is_user_module(name):
        return not is_importable(module)
    is_bare = not getattr(module, "__spec__", None) and not getattr(module, "__file__", None)
    # Compiled libraries also make modules by hand, but inside their packages.
    return name == "__main__" or (is_bare and "." not in name and not name.startswith("_"))


def _collect(
    cls: type[Job], module: ModuleType, reads_pairs: bool, *, imports_module: bool
) -> Collector:
    own = module.__name__
    found = Collector(own, lambda name: not imports_module if name == own else must_rebuild(name))
    whole, _, step = cls.__qualname__.partition(STEP_MARK)
    named = find_by_name(own, whole)
    by_name = imports_module and isinstance(named, type) and (named is cls or bool(step))
    found.add_class(named if by_name else cls, by_name=by_name)
    if not by_name and (step or reads_pairs):  # pairs name their dataclasses
        held = set(map(id, vars(module).values()))
        for other in all_classes():
            if "__dataclass_fields__" in vars(other):
                is_local = other.__module__ == own and "<locals>" in other.__qualname__
                if is_local or id(other) in held:
                    found.add_if_possible({}, other.__name__, other)
    if found.is_rebuilt("__main__") and not _LOADERS.isdisjoint(found.names):
        for name, value in list(vars(script := sys.modules["__main__"]).items()):
            if issubclass(type(value), type | FunctionType) and value.__module__ == "__main__":
                found.add_if_possible(script, name, value)
    return found


def _state(found: Collector, module: ModuleType) -> ProgramState:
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
    rebuilt = {
        name: {
            key: text
            for key in ("__file__", "__package__")
            if (text := vars(sys.modules[name]).get(key))
        }
        for name in found.modules
        if found.is_rebuilt(name)
    }
    return ProgramState(
        module.__name__ if module.__name__ in rebuilt else _import_name(module),
        found.values,
        b"".join(Encoder("").encode(get_settings())),
        rebuilt,
        [(name, b"".join(chunks)) for name, chunks in found.assignments],
        imports=sorted(found.modules.keys() - rebuilt.keys()),
    )


def _import_name(module: ModuleType) -> str:
    """Return the name by which workers import a module, or "" for the path of its file."""
    spec = module.__spec__
    if spec is None or module.__name__.startswith(JOB_PREFIX):
        return ""
    return spec.name if spec.parent or not must_rebuild(module.__name__) else ""
