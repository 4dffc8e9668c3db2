"""Finds what limits a job, from the files that the probes in its processes have written.

Every moment of one run is divided among the tasks that run in it, and the time of a task among its
stages. A process that is sampled in an uninterruptible wait waits for the disk. The remaining
moments, in which no task runs, count as planning, or as the table once `engine count` has begun it.

Time spent waiting for a core is left out. Other programs stretch only the parts that compute, and
would so hide a part that waits.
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
"""Each kind of task, and its part unless it has seconds by stage."""


class TaskTime(Record):
    """One task of a thread; `start` and `end` are times of `time.monotonic`."""

    pid: int
    method: str
    """One of `METHOD_PARTS`. `load` is the job's own code in the first process, and `start` that
    in another process before its first task; a process has several of these."""
    start: float
    end: float
    seconds: dict[str, float]
    """Time by stage, without the overhead of measuring it; empty if the task was not divided."""
    cpu: float = 0.0
    """CPU seconds of the process and of its reaped children; for `table`, of the thread."""
    blocked: float = 0.0
    """Seconds in which the thread neither ran nor waited for a core."""
    job: str = ""
    """Text that differs between steps, their samplers and the phases of a table; "" for `load`."""
    queued: float = 0.0
    """Seconds in which the thread waited for a core."""
    contention: float = 0.0
    """Seconds of such waiting for each CPU second, since the thread began."""


class PartTime(Record):
    """Share of a run's time, and the mean number of workers that had a task during it."""

    share: float
    workers: float


class FunctionTime(Record):
    """A function of the job, with the seconds of all workers."""

    name: str
    file: str
    line: int
    calls: int
    own_seconds: float
    total_seconds: float


def read_tasks(folder: Path) -> list[TaskTime]:
    """Return the tasks of all processes. A worker that was killed may have left part of a line."""
    texts = (path.read_text() for path in folder.glob("*.tasks"))
    return [TaskTime(*json.loads(line)) for text in texts for line in text.split("\n")[:-1]]


def read_profile(folder: Path) -> list[FunctionTime]:
    """Return the job's functions, the hottest first."""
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
    """Return the time of each of `PARTS` in a run."""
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
            wall[DISK if waiting else PLANNING if now < table_start else TABLE] += later - now
        for number in running:
            weights[number] += (later - now) / len(running)
            blocked[number] += (later - now) * (tasks[number].pid in waiting)
    unqueued = _unqueued_share(wall[PLANNING] + wall[TABLE], run, tasks)
    wall[PLANNING] *= unqueued
    wall[TABLE] = busy[TABLE] = wall[TABLE] * unqueued  # one thread joins or prints it
    for task, weight, disk in zip(tasks, weights, blocked, strict=True):
        for part, seconds in _task_parts(task, disk).items() if weight else ():
            wall[part] += weight * seconds / (task.end - task.start)
            busy[part] += seconds
    total = sum(wall.values())
    return {part: PartTime(wall[part] / total, busy[part] / (wall[part] or 1)) for part in PARTS}


def _unqueued_share(seconds: float, run: Measurement, tasks: Sequence[TaskTime]) -> float:
    """Return the share of the `seconds` without a task that was not spent waiting for a core.

    This is an estimate: all CPU time outside tasks is taken to wait like that of the first process.
    """
    loads = [task for task in tasks if task.method == "load"]
    cpu = max(0.0, run.cpu - sum(task.cpu for task in tasks))
    if not loads or seconds <= cpu:
        return 1.0
    return max(cpu, seconds - cpu * max(loads, key=lambda task: task.end).contention) / seconds


def _task_parts(task: TaskTime, disk: float) -> dict[str, float]:
    """Return the seconds of a task in each part, without its wait for a core.

    `disk` seconds of waiting are subtracted from the other parts, first from those that use files.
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
