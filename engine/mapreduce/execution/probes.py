"""Probes of `engine bench mr` in a worker: the time of each task by stage, or a profile.

A probe wraps the methods of one executor, so other jobs pay nothing for it. It writes its file
before a task is reported, since workers are killed after the last report of a job.
"""

from __future__ import annotations

import json
import os
import sys
import sysconfig
from collections.abc import Callable, Iterator
from itertools import chain, islice
from time import monotonic
from types import CodeType
from typing import Any

import engine
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.job import Job
from engine.mapreduce.join import JoinJob
from engine.mapreduce.outputs.output_formats import OutputFormat

Function = Callable[..., Any]

READING, MAP, SHUFFLE, REDUCE = STAGES = ("reading", "map", "shuffle", "reduce")
TASK_METHODS = {"scan": READING, "decode": READING, "commit": SHUFFLE, "reduce": REDUCE}
INNER_METHODS = {
    "Executor": {"_spill": SHUFFLE, "merge_to_section": SHUFFLE},
    "NativeExecutor": {"_read_range": MAP, "_read_block": MAP, "_text_of": READING},
    "PythonExecutor": {"_map_records": SHUFFLE, "_feed": SHUFFLE, "_reduce_groups": SHUFFLE},
    "StreamExecutor": {"_map_records": MAP},
    "_TextExecutor": {"_read_block": MAP, "_text_of": READING},
}
"""Stage of the time in a method of these classes, without that in other methods of the tables."""
JOB_METHODS = {
    "map": MAP, "combine": MAP, "partition": MAP, "reduce": REDUCE, "secondary_sort": REDUCE,
}  # fmt: skip
BATCH_PAIRS = 256
"""Pairs that are taken from a generator at a time; timing each would cost more than making it."""
CALIBRATION_CALLS = 200


def attach_probe(executor: Executor, setting: str) -> None:
    """Attach the probe of a setting `stages:FOLDER` or `profile:FOLDER`."""
    kind, _, folder = setting.partition(":")
    path = os.path.join(folder, f"{os.getpid()}-{executor.config.job}.{kind}")
    if kind == "stages":
        StageTimer(executor, path)
    elif not executor.job.native:
        JobProfiler(executor, path)


class StageTimer:
    """Appends a JSON line for each task: [pid, method, start, end, seconds by stage]."""

    def __init__(self, executor: Executor, path: str) -> None:
        self._path = path
        self._seconds = dict.fromkeys(STAGES, 0.0)
        self._stage, self._since = READING, 0.0
        self._in_job = False
        self._overhead = (0.0, 0.0)
        """Seconds that timing adds to a call of the job's code: inside and outside its clock."""
        self._calibrate()
        inner: dict[str, str] = {}
        for cls in reversed(type(executor).__mro__):
            inner |= INNER_METHODS.get(cls.__name__, {})
        for name, stage in inner.items():
            setattr(executor, name, self._timed_part(getattr(executor, name), stage))
        for name, stage in TASK_METHODS.items():
            setattr(executor, name, self._timed_task(getattr(executor, name), name, stage))
        if not executor.job.native:
            self._time_job(executor)

    def _time_job(self, executor: Executor) -> None:
        job, form = executor.job, executor.output_format
        for name, stage in JOB_METHODS.items():
            vars(job)[name] = self._timed_call(getattr(job, name), stage)

        def row_function(_: OutputFormat, job: Job) -> Any:
            return self._timed_call(form.row_function(job), REDUCE)

        timed_format = type("TimedFormat", (OutputFormat,), {"row_function": row_function})
        executor.output_format = timed_format(*form)

    def _switch(self, stage: str) -> str:
        """Begin a stage; return the one before."""
        before, now = self._stage, monotonic()
        self._seconds[before] += now - self._since
        self._stage, self._since = stage, now
        return before

    def _timed_task(self, method: Function, name: str, stage: str) -> Function:
        def timed(*arguments: Any) -> Any:
            self._seconds.update(dict.fromkeys(STAGES, 0.0))
            start = monotonic()
            self._stage, self._since = stage, start
            report = method(*arguments)
            self._switch(stage)
            with open(self._path, "a") as file:
                print(json.dumps([os.getpid(), name, start, self._since, self._seconds]), file=file)
            return report

        return timed

    def _timed_part(self, method: Function, stage: str) -> Function:
        def timed(*arguments: Any, **named: Any) -> Any:
            before = self._switch(stage)
            try:
                return method(*arguments, **named)
            finally:
                self._switch(before)

        return timed

    def _timed_call(self, function: Any, stage: str) -> Any:
        """Return a function of the job that moves its time from the current stage to `stage`."""
        defaults = (Job.map, Job.line)  # executors recognise these, and do not call them
        if not callable(function) or getattr(function, "__func__", None) in defaults:
            return function
        seconds, (inside, outside) = self._seconds, self._overhead

        def timed(*arguments: Any, **named: Any) -> Any:
            if self._in_job:  # one method of the job calls another
                return function(*arguments, **named)
            self._in_job, start = True, monotonic()
            try:
                result = function(*arguments, **named)
                if not hasattr(result, "__next__"):
                    return result
                first = list(islice(result, BATCH_PAIRS))
            finally:
                spent = monotonic() - start
                self._in_job = False
                seconds[stage] += spent - inside
                seconds[self._stage] -= spent + outside
            return first if len(first) < BATCH_PAIRS else self._rest(first, result, stage)

        return timed

    def _rest(self, first: list[Any], pairs: Iterator[Any], stage: str) -> Iterator[Any]:
        batches = iter(self._timed_call(lambda: list(islice(pairs, BATCH_PAIRS)), stage), [])
        return chain(first, chain.from_iterable(batches))

    def _calibrate(self) -> None:
        """Measure the overhead; the shortest of several turns is the least disturbed."""

        def plain(key: int, value: int) -> Iterator[tuple[int, int]]:
            yield key, value

        def turn(function: Function) -> tuple[float, float]:
            self._seconds[MAP], start = 0.0, monotonic()
            for number in range(CALIBRATION_CALLS):
                for _ in function(number, number):
                    pass
            return (monotonic() - start) / CALIBRATION_CALLS, self._seconds[MAP] / CALIBRATION_CALLS

        bare, _ = min(turn(plain) for _ in range(5))
        whole, clocked = min(turn(self._timed_call(plain, MAP)) for _ in range(5))
        self._overhead = (max(0.0, clocked - bare), whole - clocked)


class JobProfiler:
    """Keeps a JSON list of the job's own functions: [name, file, line, calls, own, total seconds].

    The own time of a function includes that in the libraries that it calls.
    """

    def __init__(self, executor: Executor, path: str) -> None:
        from cProfile import Profile

        self._path, self._profile = path, Profile(builtins=False)
        classes = [cls for cls in type(executor.job).__mro__ if issubclass(cls, Job)]
        own = [cls for cls in classes if cls not in (Job, JoinJob)]
        self._job_paths = tuple(filter(None, map(_source_root, own)))
        self._library_paths = (os.path.join(engine.__path__[0], ""), sysconfig.get_path("stdlib"))
        for name in TASK_METHODS:
            setattr(executor, name, self._profiled(getattr(executor, name)))

    def _profiled(self, method: Function) -> Function:
        def profiled(*arguments: Any) -> Any:
            report = self._profile.runcall(method, *arguments)
            with open(f"{self._path}-new", "w") as file:
                json.dump(list(self._own_functions()), file)
            os.replace(file.name, self._path)
            return report

        return profiled

    def _own_functions(self) -> Iterator[tuple[str, str, int, int, float, float]]:
        for entry in self._profile.getstats():
            code = entry.code
            if isinstance(code, CodeType) and self._is_own(code):
                others = [call for call in entry.calls or () if not self._is_own(call.code)]
                own = entry.inlinetime + sum(call.totaltime for call in others)
                place = (code.co_qualname, code.co_filename, code.co_firstlineno)
                yield *place, entry.callcount, min(own, entry.totaltime), entry.totaltime

    def _is_own(self, code: CodeType | str) -> bool:
        file = getattr(code, "co_filename", "<built-in>")
        is_library = file.startswith(("<", *self._library_paths)) or "-packages/" in file
        return not is_library or file.startswith(self._job_paths)


def _source_root(cls: type[Job]) -> str:
    """Return the folder of a class's top-level package; for built-in jobs and modules, the file."""
    package = sys.modules.get(cls.__module__.partition(".")[0])
    if package is not engine and (folders := list(getattr(package, "__path__", ()))):
        return os.path.join(folders[0], "")
    return getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
