"""Measures an executor for `engine bench`, and divides the time of its tasks into the stages
reading, map, shuffle and reduce.

Measuring works by wrapping the methods of one executor and of its job, so other runs pay nothing
for it. Each executor declares the stages of its own methods in `Executor.stages`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from copy import copy
from functools import cache
from itertools import chain, islice
from time import monotonic

from engine.mapreduce.execution.executor import MAP, READING, REDUCE, SHUFFLE, STAGES, Executor
from engine.mapreduce.job import Aggregation, Job, has_method, hooks_of, takes_batches
from engine.mapreduce.messages import JobConfig
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import PROBE_VARIABLE, probed
from engine.mapreduce.task_probes import Function
from engine.static_typing import Any

TASK_STAGES = {"scan": READING, "decode": READING, "commit": SHUFFLE, "reduce": SHUFFLE}
"""For each kind of task: the stage for which its time counts, except for the time in methods that
`Executor.stages` lists."""
JOB_STAGES = {
    "map": MAP, "combine": MAP, "partition": MAP, "reduce": REDUCE, "secondary_sort": REDUCE,
}  # fmt: skip
BATCH_PAIRS = 256
"""Number of pairs that are taken from a job's generator between two readings of the clock. Timing
each pair would cost more than making it."""
CALIBRATION_CALLS = 200


def attach_probe(executor: Executor) -> None:
    """Wrap the methods of an executor so that `engine bench` records the time of each task, and of
    the hooks that run between tasks."""
    config, hooks, methods = executor.config, hooks_of(type(executor.job)), vars(executor)
    if timer := _timer_of(executor.job):
        timer.time_executor(executor)
    for name, stage in TASK_STAGES.items():
        methods[name] = _task(getattr(executor, name), name, config, timer, stage)
    if "setup" in hooks:
        set_up_once = cache(probed(executor.set_up, "start", config.label))
        for name in ("scan", "reduce"):
            methods[name] = _after(set_up_once, methods[name])
    for hook, name in (("teardown", "tear_down"), ("end_split", "abandon")):
        if hook in hooks:
            methods[name] = probed(getattr(executor, name), "teardown", config.label)


def probed_sample(sample: Function, job: Job, config: JobConfig) -> Function:
    """Wrap the function that samples keys for `total_order`, so that `engine bench` records it as a
    task."""
    return _task(sample, "sample", config, _timer_of(job), READING)


def _timer_of(job: Job) -> StageTimer | None:
    return StageTimer(job) if os.environ[PROBE_VARIABLE].startswith("stages:") else None


def _task(
    function: Function, method: str, config: JobConfig, timer: StageTimer | None, stage: str
) -> Function:
    if timer is None:
        return probed(function, method, config.label)
    return probed(timer.timed_task(function, stage), method, config.label, timer.seconds)


def _after(first: Function, method: Function) -> Function:
    def both(*arguments: Any) -> Any:
        first()
        return method(*arguments)

    return both


class StageTimer:
    """Measures how much of each task's time is spent in the stages reading, map, shuffle and
    reduce."""

    def __init__(self, job: Job) -> None:
        self.seconds = dict.fromkeys(STAGES, 0.0)
        """Time by stage of the current or last task."""
        self._stage, self._since = READING, 0.0
        self._in_job = False
        self._overhead = (0.0, 0.0)
        """Seconds that measuring adds to one call of the job's code: the share inside the measured
        interval, and the share outside it. Both are subtracted."""
        if not job.native:
            self._calibrate()
            self._time_job(job)

    def _time_job(self, job: Job) -> None:
        stages = {name: stage for name, stage in JOB_STAGES.items() if has_method(job, name)}
        stages |= {name: MAP for name in hooks_of(type(job)) if name.endswith("_split")}
        for name, stage in stages.items():
            method: Any = getattr(job, name)
            # It must keep its class, by which executors recognise it.
            if isinstance(method, Aggregation):
                aggregation: Any = copy(method)
                aggregation.reduce = self._timed_call(aggregation.reduce, stage)
                vars(job)[name] = aggregation
            elif callable(method):
                vars(job)[name] = self._timed_call(method, stage)
        if takes_batches(job):
            vars(job)["map_batch"] = self._timed_batches(job.map_batch)

    def time_executor(self, executor: Executor) -> None:
        """Wrap the executor's methods that have a declared stage, and the function that formats its
        output rows, so that their time is measured."""
        for name, stage in executor.method_stages().items():
            setattr(executor, name, self._timed_part(getattr(executor, name), stage))
        form = executor.output_format

        def row_function(_: OutputFormat, job: Job) -> Function:
            row = form.row_function(job)
            is_in_kernel = getattr(row, "__func__", None) is Job.line
            return row if is_in_kernel else self._timed_call(row, REDUCE)

        if not executor.job.native:
            timed_format = type("TimedFormat", (OutputFormat,), {"row_function": row_function})
            executor.output_format = timed_format(*form)

    def timed_task(self, method: Function, stage: str) -> Function:
        """Wrap a method that runs a whole task. Each call resets `seconds`, begins in `stage`, and
        leaves the task's times there."""
        part = self._timed_part(method, stage)

        def timed(*arguments: Any) -> Any:
            self.seconds.update(dict.fromkeys(STAGES, 0.0))
            self._stage, self._since = stage, monotonic()
            return part(*arguments)

        return timed

    def _switch(self, stage: str) -> str:
        """Add the time since the last switch to the current stage, and change to `stage`. Return
        the previous stage."""
        before, now = self._stage, monotonic()
        self.seconds[before] += now - self._since
        self._stage, self._since = stage, now
        return before

    def _timed_batches(self, map_batch: Function) -> Function:
        """Wrap `map_batch` so that its time counts as map. Its results are large, so they are timed
        one at a time and not collected."""
        call, step = self._timed_part(map_batch, MAP), self._timed_part(next, MAP)

        def timed(*arguments: Any, **named: Any) -> Any:
            if self._in_job:
                return map_batch(*arguments, **named)
            result = call(*arguments, **named)
            return _SteppedIterator(result, step) if isinstance(result, Iterator) else result

        return timed

    def _timed_part(self, method: Function, stage: str) -> Function:
        def timed(*arguments: Any, **named: Any) -> Any:
            before = self._switch(stage)
            try:
                return method(*arguments, **named)
            finally:
                self._switch(before)

        return timed

    def _timed_call(self, function: Function, stage: str) -> Function:
        """Wrap a function of the job so that its time counts for `stage`, and not for the stage of
        its caller."""
        seconds, (inside, outside) = self.seconds, self._overhead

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
        """Measure how much time the wrappers add to a call. The fastest of several trials is used,
        since it is the least disturbed."""

        def plain(key: int, value: int) -> Iterator[tuple[int, int]]:
            yield key, value

        def turn(function: Function) -> tuple[float, float]:
            self.seconds[MAP], start = 0.0, monotonic()
            for number in range(CALIBRATION_CALLS):
                for _ in function(number, number):
                    pass
            return (monotonic() - start) / CALIBRATION_CALLS, self.seconds[MAP] / CALIBRATION_CALLS

        bare, _ = min(turn(plain) for _ in range(5))
        whole, clocked = min(turn(self._timed_call(plain, MAP)) for _ in range(5))
        self._overhead = (max(0.0, clocked - bare), whole - clocked)


class _SteppedIterator(Iterator[Any]):
    """Iterator that fetches each item of `items` through `step`, a timed version of `next`. It
    exposes the generator's `gi_frame`, from which warnings take line numbers."""

    def __init__(self, items: Iterator[Any], step: Function) -> None:
        self._items, self._step = items, step
        self.gi_frame = getattr(items, "gi_frame", None)

    def __next__(self) -> Any:
        return self._step(self._items)
