"""Finds what limits a job, from the files that the probes in its workers have written.

Every moment of one run is divided among the tasks that run in it, and the time of a task among its
stages. A process that is sampled in an uninterruptible wait waits for the disk. The remaining
moments, in which no worker has a task, count as planning.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from engine.bench.stopwatch import Measurement, TreeSample
from engine.mapreduce.execution.probes import MAP, READING, REDUCE, SHUFFLE, STAGES
from engine.record import Record

PLANNING, DISK = "planning", "disk"
PARTS = (PLANNING, *STAGES, DISK)


class TaskTime(Record):
    """One task of a worker; `start` and `end` are times of `time.monotonic`."""

    pid: int
    method: str
    """`scan`, `decode`, `commit` or `reduce`."""
    start: float
    end: float
    seconds: dict[str, float]
    """Time by stage, without the overhead of measuring it."""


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
    """Return the tasks of all workers. A worker that was killed may have left part of a line."""
    texts = (path.read_text() for path in folder.glob("*.stages"))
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
    for now, later in pairwise(sorted({start, end, *begins, *ends, *waits})):
        running = (running | begins.get(now, set())) - ends.get(now, set())
        waiting = waits.get(now, waiting)
        if not running:
            wall[DISK if waiting else PLANNING] += later - now
        for number in running:
            weights[number] += (later - now) / len(running)
            blocked[number] += (later - now) * (tasks[number].pid in waiting)
    for task, weight, disk in zip(tasks, weights, blocked, strict=True):
        for part, seconds in _with_disk(task.seconds, disk).items() if weight else ():
            wall[part] += weight * seconds / (task.end - task.start)
            busy[part] += seconds
    total = sum(wall.values())
    return {part: PartTime(wall[part] / total, busy[part] / (wall[part] or 1)) for part in PARTS}


def _with_disk(seconds: dict[str, float], disk: float) -> dict[str, float]:
    """Return the seconds of each stage, with `disk` seconds of waiting as a stage of its own. They
    are subtracted from the other stages, first from those that use files."""
    parts = {DISK: 0.0}
    for stage in (READING, SHUFFLE, REDUCE, MAP):
        spent = max(0.0, seconds[stage])
        moved = min(spent, max(0.0, disk - parts[DISK]))
        parts[stage] = spent - moved
        parts[DISK] += moved
    return parts
