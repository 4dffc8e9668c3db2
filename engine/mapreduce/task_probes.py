"""Measures whole tasks for `engine bench`, in any process of a job.

This module is imported only if the environment variable `request.PROBE_VARIABLE` is set. Its value
chooses the *probe*, which is the kind of measurement:

* `tasks:FOLDER`: the clocks of each task, which costs nothing inside the task.
* `stages:FOLDER`: also the time of each task by stage; see `execution.probes`.
* `profile:FOLDER`: the time in each of the job's own functions.

A probe writes its file before a task is reported, since workers are killed after the last report of
a job. It keeps no file open, because engine would take that for a file of the job's own code.
"""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from time import process_time
from types import CodeType

import engine
from engine.json_text import json_text
from engine.mapreduce.job import Job
from engine.runtime.system import thread_clocks
from engine.static_typing import Any

Function = Callable[..., Any]

THREAD_METHODS = ("table",)
"""Kinds of tasks that run in threads, side by side in one process, and call no code of the job."""
BODY_SECONDS_MIN = 0.005
"""Time below which the body of a module or class is left out of a profile, since it then only
defines names."""
_FUNCTION_FLAG = 1
"""The value of `inspect.CO_OPTIMIZED`. The code of a function has this flag, but the body of a
module or class does not."""
_BASE_MODULES = ("engine.mapreduce.job", "engine.mapreduce.join")


def wrap_task(
    variable: str, function: Function, method: str, job: str, seconds: dict[str, float]
) -> Function:
    """Wrap `function` so that each call is timed or profiled as one task, as the environment
    variable named `variable` requests."""
    kind, _, folder = os.environ[variable].partition(":")
    path = os.path.join(folder, str(os.getpid()))
    if method not in THREAD_METHODS:
        function = partial(_call_without, variable, function)
    if kind != "profile":
        return partial(_record_task, f"{path}.tasks", method, job, seconds, function)
    if method in THREAD_METHODS:
        return function
    return partial(_profiler_of(f"{path}.profile").run, function)


def _call_without(variable: str, function: Function, *arguments: Any) -> Any:
    """Call `function` with the environment variable `variable` removed. If the task starts another
    job, that job is then measured as part of the task and not by itself."""
    setting = os.environ.pop(variable)
    try:
        return function(*arguments)
    finally:
        os.environ[variable] = setting


def _record_task(
    path: str, method: str, job: str, seconds: dict[str, float], function: Function, *arguments: Any
) -> Any:
    """Call a function, and append the fields of a `bench.job_limits.TaskTime` as a JSON line."""
    process_before = _process_cpu()
    start, cpu_before, queued_before = thread_clocks()
    try:
        return function(*arguments)
    finally:
        end, cpu_after, queued_after = thread_clocks()
        own_cpu, queued = cpu_after - cpu_before, queued_after - queued_before
        cpu = own_cpu if method in THREAD_METHODS else _process_cpu() - process_before
        blocked = max(0.0, end - start - own_cpu - queued)
        contention = queued_after / cpu_after if cpu_after else 0.0
        row = [os.getpid(), method, start, end, seconds, cpu, blocked, job, queued, contention]
        with open(path, "ab", buffering=0) as file:
            file.write(f"{json_text(row)}\n".encode())


def _process_cpu() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return process_time() + children.ru_utime + children.ru_stime


class JobProfiler:
    """Profiles tasks, and writes the times of the job's own functions to a JSON file.

    Each entry is [name, file, line, calls, own seconds, total seconds]. The own time of a function
    includes the time in the libraries that it calls.
    """

    def __init__(self, path: str) -> None:
        import sysconfig
        from cProfile import Profile

        self._path, self._profile = path, Profile(builtins=False)
        self._job_paths: tuple[str, ...] = ()
        self._library_paths = (os.path.join(engine.__path__[0], ""), sysconfig.get_path("stdlib"))

    def run(self, function: Function, *arguments: Any) -> Any:
        """Call a function under the profiler, and update the file.

        If the function returns a job, the source files of that job count as its own code from then
        on, even if they are installed as a package.
        """
        result = self._profile.runcall(function, *arguments)
        if isinstance(result, Job):
            self._job_paths += tuple(filter(None, map(_source_root, _own_classes(result))))
        with open(f"{self._path}-new", "w") as file:
            file.write(json_text(list(self._own_functions())))
        os.replace(file.name, self._path)
        return result

    def _own_functions(self) -> Iterator[list[Any]]:
        for entry in self._profile.getstats():
            code = entry.code
            if not isinstance(code, CodeType) or not self._is_own(code):
                continue
            if code.co_flags & _FUNCTION_FLAG or entry.totaltime >= BODY_SECONDS_MIN:
                others = [call for call in entry.calls or () if not self._is_own(call.code)]
                own = entry.inlinetime + sum(call.totaltime for call in others)
                place = (code.co_qualname, code.co_filename, code.co_firstlineno)
                yield [*place, entry.callcount, min(own, entry.totaltime), entry.totaltime]

    def _is_own(self, code: CodeType | str) -> bool:
        file = getattr(code, "co_filename", "<built-in>")
        is_library = file.startswith(("<", *self._library_paths)) or "-packages/" in file
        return not is_library or file.startswith(self._job_paths)


_profiler_of = cache(JobProfiler)


def _own_classes(job: Job) -> Iterator[type[Job]]:
    """Yield the job's class and its base classes, except for engine's own base classes such as
    `Job`. For a compiled job, all classes of engine are left out."""
    for cls in type(job).__mro__:
        is_kernel = job.native and cls.__module__.startswith("engine.")
        if issubclass(cls, Job) and cls.__module__ not in _BASE_MODULES and not is_kernel:
            yield cls


def _source_root(cls: type[Job]) -> str:
    """Return the path below which a job class has its source: the folder of its top-level package.
    For a built-in job, or a module outside any package, it is the module's file."""
    package = sys.modules.get(cls.__module__.partition(".")[0])
    if package is not engine and (folders := list(getattr(package, "__path__", ()))):
        return os.path.join(folders[0], "")
    return getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
