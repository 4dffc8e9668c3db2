"""Conditions of an experiment, and the worker that runs a job under them.

No condition may change the output of a job whose methods depend only on their arguments.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import cache, partial
from itertools import count, pairwise
from time import monotonic_ns
from typing import Any

from engine.kernels.shuffle import GroupTable
from engine.mapreduce import handover, progress
from engine.mapreduce.apps.stream import combine_command
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.execution.python_executor import PythonExecutor
from engine.mapreduce.execution.stream_executor import StreamExecutor
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.job import (
    Aggregation,
    Job,
    Pair,
    bind_input,
    has_method,
    job_counters,
    restore_counters,
)
from engine.mapreduce.loading.job_errors import JOB_EXCEPTIONS
from engine.mapreduce.messages import Map
from engine.mapreduce.random_states import CommonSeed
from engine.record import Record
from engine.runtime import interpreter
from engine.testing.kill_tests.job_chaos.call_trace import (
    CLOCK,
    DROPPED,
    HAS_COMBINE,
    METHODS,
    RECORDS,
    REDUCE_STATE,
    STATE,
    TraceWriter,
    subject_of,
    variables_of,
)
from engine.testing.kill_tests.job_chaos.virtual_clock import VirtualClock

REORDER_MAP, REPEAT_REDUCE = "reorder-map", "repeat-reduce"
SKIP_COMBINE, NEST_COMBINE, COMMIT_SPLITS = "skip-combine", "nest-combine", "new-workers"
STREAM_PIECES = 7
"""Number of pieces into which the experiment `REORDER_MAP` splits each block of a stream job. Each
piece goes to its own process of the map command."""
COMPARED_CALLS = (2, 3, 30)
"""Numbers of the calls of `map` and `reduce` before which the job's variables are checked for
changes. A check at the end of a task is not enough, because a buffer may be empty again by then."""
_IMMUTABLE = {str, bytes, int, float, bool, type(None)}


class Variation(Record):
    """Conditions of one experimental run of a job: its virtual clock, its seeds, and how its
    methods are called. Such a run has one worker at a time."""

    folder: str
    """Folder of the run, for its trace."""
    clock_ns: int
    tick_ns: int = 1_000_003
    """Nanoseconds by which the virtual clock advances each time the job reads it."""
    shift_ns: int = 0
    hash_seed: int = interpreter.HASH_SEED
    random_seed: int = 0
    change: str = ""
    """How the calls of the job's methods are changed, such as `REORDER_MAP` or `SKIP_COMBINE`; ""
    for no change."""
    share: float = 0.0
    """For the change `NEST_COMBINE`, which combines a key's values in two parts: the fraction of
    the values in the first part."""
    is_traced: bool = False
    """True to record the calls of the job's methods and the variables that change. This slows the
    run."""


def keep_hash_seed(seed: int) -> None:
    """Make the workers of this coordinator use the experiment's hash seed instead of the engine's
    usual fixed one."""
    vars(handover)["FIXED_SEED"] = handover.own_hash_seed()
    vars(interpreter)["HASH_SEED"] = seed


def set_clock_and_random(variation: Variation) -> None:
    """Install the virtual clock of an experiment in this process, and seed `random` with the
    experiment's seed."""
    _install_clock(variation)
    random.seed(variation.random_seed)
    # Keep a new worker from replacing the experiment's seed with its `run_seed`.
    CommonSeed.seed_imported = lambda self: None  # type: ignore[method-assign]


@cache  # a worker that was forked from the coordinator already has the clock
def _install_clock(variation: Variation) -> None:
    on_read = partial(TraceWriter(variation.folder, step=0).note, CLOCK)
    VirtualClock(variation.clock_ns, variation.tick_ns, variation.shift_ns, on_read).install()


class VariedWorker:
    """Patches a worker's executor so that it calls the job's methods as an experiment demands, for
    example `map` twice or `combine` not at all."""

    def __init__(self, variation: Variation, step: int, executor: Executor) -> None:
        trace = TraceWriter(variation.folder, step)
        self.executor = executor
        with suppress(AttemptFailed):  # the first task reports it
            executor.set_up()
        is_seeded = random.getstate() != random.Random(variation.random_seed).getstate()
        job = self._job = executor.job
        # Replace the usual rule for commits, which depends on how long the splits have taken.
        vars(executor)["should_commit"] = lambda: variation.change == COMMIT_SPLITS
        if not isinstance(executor, PythonExecutor):
            return
        if isinstance(executor, StreamExecutor):
            if combine_command(job):
                trace.note(HAS_COMBINE, "")
            if variation.change == SKIP_COMBINE:
                executor._combiner = ""
            if variation.change == REORDER_MAP:
                vars(executor)["_map_records"] = partial(_map_in_pieces, executor._map_records)
            return
        trace.note(RECORDS, str(job.records))
        if job.combine is not None:
            trace.note(HAS_COMBINE, "")
        # A job with `start_split` or `end_split` may keep state between the records of a split.
        is_stateless = has_method(job, "map") and not executor._hooks.has_split_hooks
        if variation.change == REORDER_MAP and is_stateless:
            self._reorder_map(executor)
        elif variation.change == REPEAT_REDUCE and "reduce" in _own_methods(job):
            vars(job)["reduce"] = partial(self._reduce_twice, job.reduce)
        elif variation.change == SKIP_COMBINE:
            job.combine = None
        elif variation.change == NEST_COMBINE and job.combine is not None:
            table = GroupTable(1, executor.config.memory)
            combine = job.combine
            if variation.is_traced:
                combine = partial(_note_drops, combine, trace)
            job.combine = partial(_combine_nested, combine, table, variation.share)
        if variation.is_traced:
            for method in _own_methods(job):
                vars(job)[method] = trace.traced(job, method)
            self._note_changed_variables(trace, is_seeded)

    def _note_changed_variables(self, trace: TraceWriter, is_seeded: bool) -> None:
        variables = partial(variables_of, self._job, is_seeded=is_seeded)
        before = variables()

        def compare(kind: str = STATE, earlier: dict[str, str] = before) -> None:
            for name, text in variables().items():
                if earlier.get(name) != text:
                    trace.note(kind, name)

        def call_and_compare(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
            earlier = variables()
            report = function(*arguments)
            compare()
            if name == "reduce":
                compare(REDUCE_STATE, earlier)
            return report

        def compare_and_call(
            function: Callable[..., Any], calls: Iterator[int], *arguments: Any
        ) -> Any:
            if next(calls) in COMPARED_CALLS:
                compare()
                self._restart_record_timeout()
            return function(*arguments)

        for name in {*_own_methods(self._job)} & {"map", "reduce"}:
            vars(self._job)[name] = partial(compare_and_call, getattr(self._job, name), count(1))
        for name in ("commit", "reduce"):
            vars(self.executor)[name] = partial(
                call_and_compare, name, getattr(self.executor, name)
            )

    def _restart_record_timeout(self) -> None:
        self.executor.page[progress.RECORD_STARTED_AT] = monotonic_ns()

    # --- map ---

    def _reorder_map(self, executor: PythonExecutor) -> None:
        """Patch the executor so that it calls `map` twice for each record, and goes through each
        block of input backwards. A `map` that keeps state then gives other results.

        The pairs of the second calls are passed on, in the order of the input.
        """
        job, map_records, function = self._job, executor._map_records, self._job.map
        results: list[list[Pair] | BaseException] = []

        def map_backwards(
            task: Map, block: Block, records: list[Any], start: int, end: int
        ) -> None:
            _, document = bind_input(job, *block.document[:3])
            for index in reversed(range(start, end)):
                executor.page[progress.RECORD] = executor._first_record + index + 1
                arguments = records[index] if job.records == "pairs" else (document, records[index])
                self._call(function, map(_copy, arguments), is_counted=False)
                results.append(self._call(function, map(_copy, arguments), is_counted=True))
            map_records(task, block, records, start, end)

        def replay(*arguments: Any) -> list[Pair]:
            if isinstance(result := results.pop(), BaseException):
                raise result
            return result

        vars(job)["map"], vars(executor)["_map_records"] = replay, map_backwards

    def _call(
        self, function: Callable[..., Any], arguments: Iterable[Any], *, is_counted: bool
    ) -> list[Pair] | BaseException:
        """Call one of the job's methods, and return copies of the pairs that it yields, or the
        exception that it raises. Its changes to the job's counters are kept only if it succeeds and
        `is_counted` is true."""
        counters = job_counters(self._job).copy()
        self._restart_record_timeout()
        try:
            result = list(map(_copy, function(*arguments)))
        except JOB_EXCEPTIONS as error:
            restore_counters(self._job, counters)
            return error
        if not is_counted:
            restore_counters(self._job, counters)
        return result

    # --- reduce ---

    def _reduce_twice(self, function: Callable[..., Any], key: Any, values: Any) -> Any:
        counters = job_counters(self._job).copy()
        copies = list(map(_copy, values)) if type(values) is list else values
        for _ in function(_copy(key), copies):
            pass
        restore_counters(self._job, counters)
        self._restart_record_timeout()
        return function(key, values)


def _copy(value: Any) -> Any:
    """Return a deep copy of a value, so that later calls of the job cannot change it. Immutable
    values are returned as they are."""
    items = value if type(value) is tuple else (value,)
    return value if _IMMUTABLE.issuperset(map(type, items)) else deepcopy(value)


def _map_in_pieces(
    map_records: Callable[..., None], task: Map, block: Block, lines: Any, start: int, end: int
) -> None:
    cuts = [start + (end - start) * piece // STREAM_PIECES for piece in range(STREAM_PIECES + 1)]
    for first, last in pairwise(cuts):
        map_records(task, block, lines, first, last)


def _own_methods(job: Job) -> list[str]:
    """Return the names of the job's methods whose calls are recorded: those that its author has
    written, and always `line`. That method formats an output line, so its calls link lines to keys.
    """
    written = (name for name in METHODS if name == "line" or has_method(job, name))
    return [name for name in written if not isinstance(getattr(job, name), Aggregation)]


def _note_drops(
    combine: Callable[..., Any], trace: TraceWriter, key: Any, values: list[Any]
) -> list[Pair]:
    if not (pairs := list(map(_copy, combine(key, values)))):
        trace.note(DROPPED, subject_of(key))
    return pairs


def _combine_nested(
    combine: Callable[..., Any], table: GroupTable, share: float, key: Any, values: list[Any]
) -> list[Pair]:
    """Split the values in two, combine each part recursively, and then combine the results. This
    tests whether `combine` is associative."""
    if len(values) > 2:
        cut = max(1, int(len(values) * share))
        nested = partial(_combine_nested, combine, table, share, key)
        pairs = nested(values[:cut]) + nested(values[cut:])
        values = _as_stored(table, [value for _, value in pairs])
    if len(values) < 2:  # as in the engine
        return [(key, value) for value in values]
    return list(map(_copy, combine(key, values)))


def _as_stored(table: GroupTable, values: list[Any]) -> list[Any]:
    """Return the values as `combine` would receive them after they were stored in `table`. For
    example, lists become tuples."""
    if _IMMUTABLE.issuperset(map(type, values)):
        return values
    found: list[Any] = []

    def take(key: str, stored: list[Any]) -> list[Pair]:
        found.extend(stored[1:])
        return []

    # Add a dummy value first, because the table does not combine a key with a single value.
    for value in (None, *values):
        table.add("", value)
    table.combine(take)
    return found
