"""Analysis of where a job's time goes, from the files written by timers ("probes") in its
processes.

Each moment of a run is divided equally among the tasks that run at that moment, and each task's
time is divided among its stages. A process that is sampled in an uninterruptible wait counts as
waiting for the disk. Moments in which no task runs count as planning, or as writing the result
table once `engine count` has begun that.

Time spent waiting for a core is left out. Load from other programs prolongs only the stages that
compute, and would otherwise hide a stage that waits.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from engine.bench.stopwatch import Measurement, TreeSample
from engine.mapreduce.execution.executor import MAP, READING, REDUCE, SHUFFLE, STAGES
from engine.record import Record

PLANNING, START, TABLE, DISK = "planning", "start", "table", "disk"
PARTS = (PLANNING, START, *STAGES, TABLE, DISK)
METHOD_PARTS = {
    "load": START, "start": START, "teardown": START, "sample": MAP, "scan": MAP,
    "decode": READING, "commit": SHUFFLE, "reduce": REDUCE, "table": TABLE,
}  # fmt: skip
"""For each kind of task, the stage to which its time is charged if the task has no finer timings in
`TaskTime.seconds`."""


class TaskTime(Record):
    """Timings of one task of a job, as recorded in the thread that ran it. `start` and `end` are
    readings of `time.monotonic`."""

    pid: int
    method: str
    """The kind of task, a key of `METHOD_PARTS`. `load` is the job's own start-up code in the main
    process, and `start` is that code in a worker before its first task. A process may record
    several of these."""
    start: float
    end: float
    seconds: dict[str, float]
    """Seconds by stage (reading, map, shuffle, reduce), without the overhead of measuring them;
    empty if the task was only timed as a whole."""
    cpu: float = 0.0
    """CPU seconds that the process and its reaped children used during the task. For a task that
    sorts or writes the table of `engine count`, only those of its own thread."""
    blocked: float = 0.0
    """Seconds in which the thread neither ran nor waited for a core."""
    job: str = ""
    """Label that tells apart tasks of different phases: the steps of a pipeline, their sampling
    passes, and the phases of writing a table. It is "" for the job's start-up code in the main
    process."""
    queued: float = 0.0
    """Seconds in which the thread waited for a core."""
    contention: float = 0.0
    """Seconds that the thread has waited for a core per second of its CPU time, since it began."""


class PartTime(Record):
    """One stage's share of a run's time, and the mean number of workers that were busy during that
    stage."""

    share: float
    workers: float


class FunctionTime(Record):
    """Profile entry for one function of the job, with calls and seconds summed over all workers."""

    name: str
    file: str
    line: int
    calls: int
    own_seconds: float
    total_seconds: float


def read_tasks(folder: Path) -> list[TaskTime]:
    """Read the task timings that all processes of a job wrote into `folder`. An incomplete last
    line, left by a killed worker, is ignored."""
    texts = (path.read_text() for path in folder.glob("*.tasks"))
    return [TaskTime(*json.loads(line)) for text in texts for line in text.split("\n")[:-1]]


def read_profile(folder: Path) -> list[FunctionTime]:
    """Merge the profiles that a job's workers wrote into `folder`. Return an entry for each
    function, sorted by the time spent in the function itself, longest first."""
    found: defaultdict[tuple[str, str, int], list[list[float]]] = defaultdict(list)
    for path in folder.glob("*.profile"):
        for name, file, line, *figures in json.loads(path.read_text()):
            found[name, file, line].append(figures)
    functions = []
    for place, rows in found.items():
        calls, own, total = map(sum, zip(*rows, strict=True))
        functions.append(FunctionTime(*place, int(calls), own, total))
    return sorted(functions, key=lambda function: -function.own_seconds)


def divide_time(
    run: Measurement, tasks: Sequence[TaskTime], samples: Sequence[TreeSample]
) -> dict[str, PartTime]:
    """Divide the time of a run among the stages in `PARTS`, such as planning, map and disk. Return
    each stage's share and its mean number of busy workers."""
    start, end = run.started_at, run.started_at + run.wall
    begins, ends = defaultdict(set), defaultdict(set)
    for number, task in enumerate(tasks):
        begins[task.start].add(number)
        ends[task.end].add(number)
    waits = {sample.at: sample.in_disk_wait for sample in samples if start <= sample.at < end}
    wall: defaultdict[str, float] = defaultdict(float)
    busy: defaultdict[str, float] = defaultdict(float)
    weights, blocked = [0.0] * len(tasks), [0.0] * len(tasks)
    running: set[int] = set()
    waiting: frozenset[int] = frozenset()
    table_start = min((task.start for task in tasks if task.method == TABLE), default=end)
    for now, later in pairwise(sorted({start, end, *begins, *ends, *waits})):
        running = (running | begins.get(now, set())) - ends.get(now, set())
        waiting = waits.get(now, waiting)
        if not running:
            if waiting:
                wall[DISK] += later - now
            elif now < table_start:
                wall[PLANNING] += later - now
            else:
                wall[TABLE] += later - now
        for number in running:
            weights[number] += (later - now) / len(running)
            if tasks[number].pid in waiting:
                blocked[number] += later - now
    unqueued = _unqueued_share(wall[PLANNING] + wall[TABLE], run, tasks)
    wall[PLANNING] *= unqueued
    wall[TABLE] = busy[TABLE] = wall[TABLE] * unqueued  # one thread joins or prints it
    for task, weight, disk in zip(tasks, weights, blocked, strict=True):
        if not weight:
            continue
        for part, seconds in _task_parts(task, disk).items():
            wall[part] += weight * seconds / (task.end - task.start)
            busy[part] += seconds
    total = sum(wall.values())
    return {part: PartTime(wall[part] / total, busy[part] / (wall[part] or 1)) for part in PARTS}


def _unqueued_share(seconds: float, run: Measurement, tasks: Sequence[TaskTime]) -> float:
    """Estimate which share of `seconds`, the time of a run in which no task ran, was not spent
    waiting for a core.

    It assumes that each CPU second outside tasks caused as much waiting for a core as a CPU second
    of the job's main process did.
    """
    loads = [task for task in tasks if task.method == "load"]
    cpu = max(0.0, run.cpu - sum(task.cpu for task in tasks))
    if not loads or seconds <= cpu:
        return 1.0
    return max(cpu, seconds - cpu * max(loads, key=lambda task: task.end).contention) / seconds


def _task_parts(task: TaskTime, disk: float) -> dict[str, float]:
    """Return the seconds that a task spent in each stage, not counting its wait for a core.

    `disk` seconds are moved from the other stages to the stage `DISK`, first from the stages that
    use files.
    """
    wall = task.end - task.start
    seconds = task.seconds or {METHOD_PARTS[task.method]: wall}
    disk = min(disk, max(0.0, wall - task.queued))
    unqueued = max(0.0, 1 - task.queued / (wall - disk)) if wall > disk else 0.0
    parts = {DISK: 0.0}
    for part in (READING, SHUFFLE, REDUCE, MAP, START, TABLE):
        spent = max(0.0, seconds.get(part, 0.0))
        moved = min(spent, max(0.0, disk - parts[DISK]))
        parts[part] = (spent - moved) * unqueued
        parts[DISK] += moved
    return parts
