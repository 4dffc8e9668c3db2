"""The cores and the memory of a Spark session, as its settings describe them.

Counting the running executors would say little: they register one by one, and dynamic allocation
starts them only when tasks wait.

Tasks run outside the JVM. YARN and Kubernetes kill an executor whose processes together exceed the
sum of its heap, its overhead and `spark.executor.pyspark.memory`. A standalone cluster counts only
the heap. PySpark also divides `spark.executor.pyspark.memory` among the executor's cores, and
limits the address space of each Python worker to its share. Arrow reserves far more addresses than
it uses, so engine requests its memory as overhead instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from engine.runtime.system import usable_cores

MIB = 1 << 20
PROCESS_BYTES = 256 * MIB
"""Memory that each task needs in addition to `--memory`: for PySpark's worker with Arrow, and for
the interpreter that runs the job's code."""
OVERHEAD = "spark.executor.memoryOverhead"
_OVERHEAD_FACTOR = "spark.executor.memoryOverheadFactor"
_OVERHEAD_MIN = "spark.executor.minMemoryOverhead"
_PYTHON_MEMORY = "spark.executor.pyspark.memory"
_KUBERNETES_FACTOR = "spark.kubernetes.memoryOverheadFactor"
_CHOSEN_BY_USER = (OVERHEAD, _OVERHEAD_FACTOR, _OVERHEAD_MIN, _PYTHON_MEMORY)
_NAMES = (
    *_CHOSEN_BY_USER,
    _KUBERNETES_FACTOR,
    "spark.cores.max",
    "spark.default.parallelism",
    "spark.dynamicAllocation.enabled",
    "spark.dynamicAllocation.maxExecutors",
    "spark.executor.cores",
    "spark.executor.instances",
    "spark.executor.memory",
    "spark.master",
    "spark.task.cpus",
)
_JVM_OVERHEAD_MIN, _JVM_OVERHEAD_FACTOR = 384 * MIB, 0.1
"""Spark's default overhead, which is meant for the JVM itself."""


def read_settings(get: Callable[[str], str | None]) -> dict[str, str]:
    """Return the Spark settings about cores and memory that `Resources` needs. `get` looks up one
    setting, and those that are not set are left out."""
    return {name: value for name in _NAMES if (value := get(name))}


class Resources:
    """Computes from a Spark session's settings how many tasks can run at once, and how much memory
    they have."""

    def __init__(self, settings: dict[str, str]) -> None:
        self._settings = settings
        self._master = settings.get("spark.master", "")
        self._executor_cores = self._count("spark.executor.cores") or 1
        self._task_cores = self._count("spark.task.cpus") or 1
        self._tasks = max(1, self._executor_cores // self._task_cores)
        """Tasks that one executor runs at once."""
        self._heap = self._bytes("spark.executor.memory") or 1024 * MIB
        self._jvm_overhead = max(_JVM_OVERHEAD_MIN, int(self._heap * _JVM_OVERHEAD_FACTOR))

    def parallelism(self) -> int:
        """Return the number of tasks that can run at once, or 0 if the settings leave it open."""
        if chosen := self._count("spark.default.parallelism"):
            return chosen
        if local := re.match(r"local($|\[(\d+|\*))", self._master):
            return usable_cores() if local[2] == "*" else int(local[2] or 1)
        if cores := self._count("spark.cores.max"):
            return max(1, cores // self._task_cores)
        if self._settings.get("spark.dynamicAllocation.enabled", "").lower() == "true":
            return self._count("spark.dynamicAllocation.maxExecutors") * self._tasks
        is_standalone = self._master.startswith("spark://")  # it takes all free cores
        return 0 if is_standalone else self._count("spark.executor.instances") * self._tasks

    def overhead_setting(self, memory: int) -> dict[str, str]:
        """Return the `spark.executor.memoryOverhead` that a new session needs for tasks with this
        `--memory`, as a dict. The dict is empty if the user has set the memory outside the JVM
        already."""
        if self._settings.keys() & _CHOSEN_BY_USER:
            return {}
        return {OVERHEAD: _in_mebibytes(max(self._needed(memory), self._overhead()))}

    def memory_warning(self, memory: int) -> str:
        """Return a warning if tasks with this `--memory` could exceed the memory that Spark's
        settings give an executor outside its JVM. Otherwise return ""."""
        task, python = memory + PROCESS_BYTES, self._bytes(_PYTHON_MEMORY)
        if python and python < task * self._executor_cores:
            return (
                f"{_PYTHON_MEMORY} limits a task to "
                f"{_in_mebibytes(python // self._executor_cores)}, but it may need "
                f"{_in_mebibytes(task)}; lower --memory, or use {OVERHEAD} instead."
            )
        has_containers = self._master.startswith(("yarn", "k8s://"))
        if has_containers and not python and self._overhead() < self._needed(memory):
            return (
                f"Spark's executors have {_in_mebibytes(self._overhead())} outside the JVM's heap, "
                "and may be killed for using more; lower --memory, or start the session with "
                f"{OVERHEAD}={_in_mebibytes(self._needed(memory))}."
            )
        return ""

    def _needed(self, memory: int) -> int:
        return self._jvm_overhead + self._tasks * (memory + PROCESS_BYTES)

    def _overhead(self) -> int:
        text = self._settings.get(_OVERHEAD_FACTOR) or self._settings.get(_KUBERNETES_FACTOR, "")
        factor = float(text) if re.fullmatch(r"\d*\.?\d+", text) else _JVM_OVERHEAD_FACTOR
        least = self._bytes(_OVERHEAD_MIN) or _JVM_OVERHEAD_MIN
        return self._bytes(OVERHEAD) or max(least, int(self._heap * factor))

    def _count(self, name: str) -> int:
        text = self._settings.get(name, "").strip()
        return int(text) if text.isdecimal() else 0

    def _bytes(self, name: str) -> int:
        """Return the Spark setting `name` in bytes; a number without a unit means MiB. Return 0 if
        it is not set or invalid; Spark itself reports an invalid one."""
        text = self._settings.get(name, "").strip().lower()
        found = re.fullmatch(r"(\d+)([bkmgtp]?)b?", text)
        return int(found[1]) << 10 * "bkmgtp".index(found[2] or "m") if found else 0


def _in_mebibytes(size: int) -> str:
    return f"{-(-size // MIB)}m"
