"""Diagnosis of a job for its report: where its time goes, and what would shorten it."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from itertools import pairwise

from engine.bench.job_limits import (
    DISK,
    METHOD_PARTS,
    PLANNING,
    START,
    TABLE,
    FunctionTime,
    PartTime,
    TaskTime,
)
from engine.bench.results import SINGLE_SAMPLE_NOISE, Table, format_figure
from engine.bench.stopwatch import Measurement
from engine.mapreduce.execution.executor import MAP, READING, REDUCE, SHUFFLE, STAGES
from engine.record import Record
from engine.web.plots import Plot, Series, format_number

PROFILE_ROWS = 10
TIMELINE_POINTS = 150
UNEVEN_SHARE = 0.7
"""If on average fewer than this share of the workers are busy during the slowest stage of a job,
the report says so."""
LEAD_MIN = 1.3
"""Factor by which a stage must take longer than another to rank above it. The shares come from a
single run, and vary from run to run."""


class PartText(Record):
    """The texts that a report shows for one stage of a job, such as reading or shuffle: its name,
    what it includes, and advice on shortening it."""

    name: str
    content: str
    advice: str
    kernel_advice: str = ""
    """Advice to show instead of `advice` if the job runs in compiled code and not in Python."""


PART_TEXTS = {
    PLANNING: PartText(
        "planning",
        "starting processes, listing inputs, scheduling",
        "More workers do not shorten it; a larger input shows how the job scales.",
    ),
    START: PartText(
        "the job's own start",
        "the job's imports, __init__, setup and teardown",
        "More workers do not shorten it: `__init__` runs in the first process and again in each "
        "worker, a `setup` hook only in the workers.",
        "More workers do not shorten it; a larger input shows how the job scales.",
    ),
    READING: PartText(
        "reading",
        "fetching, unpacking and parsing inputs",
        "Local files, or formats that are cheaper to unpack and parse, may shorten it.",
    ),
    MAP: PartText(
        "the job's own map",
        "the job's map and combine",
        "",
        "It is a compiled kernel; more cores may shorten it.",
    ),
    SHUFFLE: PartText(
        "shuffle",
        "grouping, sorting, writing and merging the pairs",
        "Fewer or smaller pairs, more --memory, or a `combine` in a job of your own may shorten "
        "it.",
        "It is a compiled kernel; more cores may shorten it, or more --memory if the keys do not "
        "fit.",
    ),
    REDUCE: PartText(
        "reduce",
        "the job's reduce, and the format of the output",
        "It includes formatting and compressing the output.",
        "It merges the workers' results and writes them; more cores and --reducers may shorten it.",
    ),
    TABLE: PartText(
        "the table",
        "sorting, formatting and writing the table, in threads",
        "Fewer rows (--top, --min-count), or a cheaper format or compression, may shorten it.",
    ),
    DISK: PartText(
        "the disk",
        "waiting for reads, writes and syncs",
        "--scratch names another disk for runs and outputs.",
    ),
}
PARALLEL_PARTS = (*STAGES, TABLE)
"""The stages of a run whose work is divided among the workers."""
TASK_NAMES = {MAP: "map", READING: "map", SHUFFLE: "commit"}
"""Labels in the plot of running tasks, by stage. A stage that is not listed is labelled with its
own name."""


def parts_table(parts: Mapping[str, PartTime], setting: str) -> Table:
    """Return the table that shows each stage's share of a run's time. The stage that writes the
    result table gets a row only if it took time, as in `engine count`. `setting` names the run's
    workers, such as "2 workers"."""
    rows = [["", "share", "busy workers", ""]]
    for name, part in parts.items():
        if name != TABLE or part.share:
            busy = f"{part.workers:.1f}" if part.share >= 0.005 and name in PARALLEL_PARTS else ""
            rows.append([name, f"{part.share:.0%}", busy, PART_TEXTS[name].content])
    return Table(f"Time of one run with {setting}", rows)


def profile_table(functions: Sequence[FunctionTime]) -> Table:
    """Return a table of the first `PROFILE_ROWS` functions of a profile, which is sorted hottest
    first."""
    rows = [["", "own s", "with callees s", "calls and yields", ""]]
    for one in functions[:PROFILE_ROWS]:
        times = (
            format_figure(seconds, SINGLE_SAMPLE_NOISE * seconds)
            for seconds in (round(one.own_seconds, 3), round(one.total_seconds, 3))
        )
        place = f"{os.path.basename(one.file)}:{one.line}"
        rows.append([one.name, *times, format_number(one.calls), place])
    return Table("The job's hottest functions; own time includes libraries", rows)


def limit_findings(
    parts: Mapping[str, PartTime], workers: int, setting: str, *, is_kernel: bool, has_profile: bool
) -> list[str]:
    """Return the report's sentences about the job's bottleneck: its share of the time, and advice
    on shortening it. Stages that one run cannot rank are named together, without advice."""
    ranked = sorted(parts, key=lambda name: -parts[name].share)
    limits = [name for name in ranked if LEAD_MIN * parts[name].share > parts[ranked[0]].share]
    names = [name if is_kernel and name == MAP else PART_TEXTS[name].name for name in limits]
    shares = " and ".join(f"{parts[name].share:.0%}" for name in limits)
    sentences = [f"The limit is {' or '.join(names)}: {shares} of one run with {setting}."]
    limit, text, busy = limits[0], PART_TEXTS[limits[0]], parts[limits[0]].workers
    if len(limits) == 1:
        sentences.append(text.kernel_advice if is_kernel and text.kernel_advice else text.advice)
    if {START, MAP, REDUCE} & set(limits) and not is_kernel and not has_profile:
        sentences.append("--profile shows the job's hottest Python functions.")
    findings = [" ".join(filter(None, sentences))]
    if limit in PARALLEL_PARTS and workers > 1 and busy < UNEVEN_SHARE * workers:
        cause = "one key or partition has" if limit == REDUCE else "a few tasks have"
        findings.append(
            f"On average, only {busy:.1f} of {workers} workers were busy with {names[0]}, perhaps "
            f"because {cause} most of that work."
        )
    return findings


def tasks_plot(measurement: Measurement, tasks: Sequence[TaskTime], setting: str) -> Plot:
    """Return a plot of the number of running tasks over time, with a line for each kind of task."""
    step = measurement.wall / TIMELINE_POINTS
    lines: dict[str, list[float]] = {}
    for task in sorted(tasks, key=lambda task: task.start):
        part = METHOD_PARTS[task.method]
        busy = lines.setdefault(TASK_NAMES.get(part, part), [0.0] * TIMELINE_POINTS)
        start, end = ((at - measurement.started_at) / step for at in (task.start, task.end))
        for index in range(int(start), min(int(end) + 1, TIMELINE_POINTS)):
            busy[index] += min(end, index + 1) - max(start, index)
    series = [
        Series(name, [(round((n + 0.5) * step, 4), round(one, 3)) for n, one in enumerate(busy)])
        for name, busy in lines.items()
    ]
    return Plot(f"Tasks of a run with {setting}", "seconds", "busy workers", series)


def serial_share(measurement: Measurement, tasks: Sequence[TaskTime]) -> float:
    """Return Amdahl's serial fraction of a run with two or more workers.

    Time counts as serial while at most one task runs. The job's set-up and teardown do not count as
    tasks here, since each worker repeats them.
    """
    work = [task for task in tasks if METHOD_PARTS[task.method] != START]
    changes = sorted(change for task in work for change in ((task.start, 1), (task.end, -1)))
    serial, parallel, running = measurement.wall, 0.0, 0
    for (now, change), (later, _) in pairwise(changes):
        running += change
        if running > 1:
            serial -= later - now
            parallel += running * (later - now)
    return serial / (serial + parallel)
