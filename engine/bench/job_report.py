"""Report of a job's benchmark: its table, its conclusions and its plots."""

from __future__ import annotations

import os
from itertools import chain
from statistics import median
from typing import Any

from engine.bench.compare import Comparison, compare_cases
from engine.bench.job_limits import DISK, PLANNING, FunctionTime, PartTime, divide_time
from engine.bench.job_runs import JobRun, JobRuns, find_difference
from engine.bench.machine import BUSY_SHARE, IN_MEMORY
from engine.bench.results import Case, Metric, Report, Table
from engine.mapreduce.execution.probes import MAP, READING, REDUCE, SHUFFLE, STAGES
from engine.mapreduce.inputs.splits import SMALL_INPUT_BYTES
from engine.mapreduce.units import format_bytes, plural
from engine.web.plots import Plot, Series, format_number

MB = 1e6
PROFILE_ROWS = 10
TIMELINE_POINTS = 150
UNEVEN_SHARE = 0.7
"""A limit with fewer busy workers than this share of all is unevenly distributed."""
PART_TEXTS = {
    PLANNING: (
        "planning",
        "starting the job, listing inputs, scheduling",
        "More workers do not shorten it; a larger input shows how the job scales.",
    ),
    READING: (
        "reading",
        "fetching, unpacking and parsing inputs",
        "Local files, or formats that are cheaper to unpack and parse, shorten it.",
    ),
    MAP: (
        "the job's own map",
        "the job's map and combine",
        "--profile shows its hottest functions.",
    ),
    SHUFFLE: (
        "shuffle",
        "grouping, sorting, writing and merging the pairs",
        "Fewer or smaller pairs, a `combine`, or more --memory shorten it.",
    ),
    REDUCE: (
        "reduce",
        "the job's reduce, and the format of the output",
        "--profile shows its hottest functions.",
    ),
    DISK: (
        "the disk",
        "waiting for reads, writes and syncs",
        "--scratch names another disk for runs and outputs.",
    ),
}
"""Name, content and advice of each part."""
TASK_NAMES = {"map": ("scan", "decode"), "commit": ("commit",), "reduce": ("reduce",)}


def make_report(
    title: str, settings: dict[str, Any], machine: dict[str, Any], runs: JobRuns, busy: list[str]
) -> Report:
    """Return the report of these runs; `busy` are the warnings from before them."""
    counts = list(runs.rounds)
    size = runs.probed.summary["bytes"]
    cases = _cases(runs.rounds)
    if fallback := runs.probed.fallback:  # only workers have probes
        parts, limit, tables = {}, None, []
        findings = [f"The job ran in one process, {fallback} Only its totals were measured."]
    else:
        parts = divide_time(runs.probed.measurement, runs.tasks, runs.probed.samples)
        limit = max(parts, key=lambda part: parts[part].share)
        tables = [_parts_table(parts, counts[-1])]
        findings = [*_limit_findings(limit, parts[limit], runs), *_worker_findings(runs)]
    difference = runs.difference
    if difference:
        advice = "`engine mr chaos` names the first key and the likely cause"
        findings.insert(0, f"The outputs are not equal: {difference}; {advice}.")
    elif not runs.probed.has_result:
        findings.insert(0, "The job has no output and no counters, so no results were compared.")
    else:
        compared = len(runs.warm_ups + runs.timed)
        findings.append(f"The outputs and counters of all {compared} runs are equal.")
    details: dict[str, Any] = {
        "outputs_equal": not difference,
        "limit": limit,
        "parts": {name: part._asdict() for name, part in parts.items()},
    }
    if runs.profile is not None:
        details["profile"] = [function._asdict() for function in runs.profile]
        if runs.profile:
            tables.append(_profile_table(runs.profile))
        elif not fallback:
            findings.append("There is no profile: compiled kernels do all the work of this job.")
    return Report(
        kind="mr",
        title=f"{title}: {format_bytes(size)}, {plural(len(runs.rounds[counts[0]]), 'round')}",
        settings=settings | {"bytes": size},
        machine=machine | {"free_cores": _free_cores(runs)},
        cases=cases,
        findings=findings,
        warnings=_warnings(runs, machine, busy),
        plots=[_speed_up_plot(counts, cases), *_timelines(runs)],
        tables=tuple(tables),
        details=details,
    )


def add_comparison(
    report: Report, runs: JobRuns, name: str, threshold: float
) -> tuple[Report, str]:
    """Return the report with a comparison to the baseline `name`, and its verdict."""
    assert runs.baseline is not None
    changes = compare_cases(_cases(runs.baseline), report.cases, threshold, paired=True)
    difference = find_difference([runs.timed[0], *chain(*runs.baseline.values())])
    warnings = [f"The two versions give different results: {difference}."] if difference else []
    comparison = Comparison(changes, warnings)
    title = f"{name} (A) and {report.settings['app']} (B) in alternating rounds"
    report = report._replace(
        findings=[comparison.summary(), *report.findings],
        warnings=[*warnings, *report.warnings],
        tables=(*report.tables, comparison.table()._replace(title=title)),
        details={**(report.details or {}), "comparison": {"against": name, **comparison.to_json()}},
    )
    return report, comparison.verdict


def _free_cores(runs: JobRuns) -> float | None:
    """Return the cores that other programs have left; None if the runs were too short to tell."""
    used = [cores for run in runs.timed if (cores := run.measurement.foreign) is not None]
    return (os.cpu_count() or 1) - median(used) if used else None


# --- tables --------------------------------------------------------------------------------------


def _cases(rounds: dict[int, list[JobRun]]) -> list[Case]:
    return [_case(workers, rounds) for workers in rounds]


def _case(workers: int, rounds: dict[int, list[JobRun]]) -> Case:
    """Return a row. Its speed-up is relative to the run with the fewest workers in each round."""
    fewest, own = min(rounds), rounds[workers]
    costs = [run.measurement for run in own]
    bases = [run.measurement.wall for run in rounds[fewest]]
    speed_ups = [base / cost.wall for base, cost in zip(bases, costs, strict=True)]
    speeds = [run.summary["bytes"] / MB / run.measurement.wall for run in own]
    metrics = [
        Metric("seconds", "seconds", [cost.wall for cost in costs]),
        Metric("mb_per_second", "MB/s", speeds, "higher"),
        Metric("speed_up", "speed-up", speed_ups),
        Metric("efficiency", "efficiency %", [100 * one * fewest / workers for one in speed_ups]),
        Metric("cpu_seconds", "CPU s", [cost.cpu for cost in costs], "lower"),
        Metric("memory_mb", "peak MB", [max(cost.tree, cost.largest) / MB for cost in costs]),
        Metric("largest_mb", "largest process MB", [cost.largest / MB for cost in costs], "lower"),
    ]
    return Case(plural(workers, "worker"), metrics, details={"workers": own[0].summary["workers"]})


def _parts_table(parts: dict[str, PartTime], workers: int) -> Table:
    rows = [["", "share", "busy workers", ""]]
    for name, part in parts.items():
        busy = f"{part.workers:.1f}" if part.share >= 0.005 and name in STAGES else ""
        rows.append([name, f"{part.share:.0%}", busy, PART_TEXTS[name][1]])
    return Table(f"Time of a run with {plural(workers, 'worker')}", rows)


def _profile_table(functions: list[FunctionTime]) -> Table:
    rows = [["", "own s", "with callees s", "calls and yields", ""]]
    for one in functions[:PROFILE_ROWS]:
        figures = (f"{one.own_seconds:.3f}", f"{one.total_seconds:.3f}", format_number(one.calls))
        rows.append([one.name, *figures, f"{os.path.basename(one.file)}:{one.line}"])
    return Table("The job's hottest functions; own time includes libraries", rows)


# --- sentences -----------------------------------------------------------------------------------


def _limit_findings(limit: str, part: PartTime, runs: JobRuns) -> list[str]:
    name, _, advice = PART_TEXTS[limit]
    workers, kernel = max(runs.rounds), runs.probed.summary["notes"].get("kernel")
    if limit in (MAP, REDUCE) and (kernel or runs.profile is not None):
        advice = "It is a compiled kernel." if kernel else ""
    share = f"{part.share:.0%} of the time with {plural(workers, 'worker')}"
    findings = [f"The limit is {name}: {share}. {advice}".strip()]
    if limit not in (PLANNING, DISK) and part.workers < UNEVEN_SHARE * workers:
        cause = "one key or partition has" if limit == REDUCE else "few tasks have"
        findings.append(
            f"Only {part.workers:.1f} of {workers} workers were busy meanwhile: "
            f"{cause} most of this work."
        )
    return findings


def _worker_findings(runs: JobRuns) -> list[str]:
    workers, summary = max(runs.rounds), runs.probed.summary
    findings = []
    if (splits := summary["notes"].get("splits", workers)) < workers:
        findings.append(
            f"The input has only {plural(splits, 'split')}, so not all of the {workers} workers "
            "can map: give more or larger files."
        )
    if summary["bytes"] < SMALL_INPUT_BYTES:
        findings.append(
            "Every run started its workers; without --workers, `engine mr run` may use one "
            "process for an input this small."
        )
    return findings


def _warnings(runs: JobRuns, machine: dict[str, Any], busy: list[str]) -> list[str]:
    warnings = [*busy, *runs.probed.summary.get("warnings", ())]
    foreign = median([run.measurement.foreign or 0.0 for run in runs.timed])
    if not busy and foreign >= BUSY_SHARE * (os.cpu_count() or 1):
        warnings.append(
            f"The machine was busy: other programs used {foreign:.1f} cores during the rounds; "
            "measure again when it is idle."
        )
    if (workers := max(runs.rounds)) > machine["cores"]:
        cores = plural(machine["cores"], "core")
        warnings.append(f"{workers} workers share {cores}, which limits their speed-up.")
    if deaths := sum(run.summary["deaths"] for run in runs.timed):
        warnings.append(f"{plural(deaths, 'worker')} died during the rounds, which took time.")
    if machine["filesystem"] in IN_MEMORY:
        warnings.append(
            f"Runs and outputs were written to memory ({machine['filesystem']}), where syncs cost "
            "nothing: name a folder on a disk with --scratch."
        )
    return warnings


# --- plots ---------------------------------------------------------------------------------------


def _speed_up_plot(counts: list[int], cases: list[Case]) -> Plot:
    speed_ups = [metric.median for case in cases if (metric := case.metric("speed_up"))]
    measured = Series("measured", list(zip(counts, speed_ups, strict=True)))
    ideal = Series("ideal", [(workers, workers / counts[0]) for workers in counts], ideal=True)
    return Plot("Speed-up", "workers", "speed-up", [measured, ideal])


def _timelines(runs: JobRuns) -> list[Plot]:
    """Return the tasks of the probed run, and the memory of the last timed one."""
    workers, probed = max(runs.rounds), runs.probed.measurement
    step = probed.wall / TIMELINE_POINTS
    series = []
    for name, methods in TASK_NAMES.items():
        busy = [0.0] * TIMELINE_POINTS
        for task in (task for task in runs.tasks if task.method in methods):
            start, end = ((at - probed.started_at) / step for at in (task.start, task.end))
            for index in range(int(start), min(int(end) + 1, TIMELINE_POINTS)):
                busy[index] += min(end, index + 1) - max(start, index)
        points = [(round((n + 0.5) * step, 4), round(value, 3)) for n, value in enumerate(busy)]
        series.append(Series(name, points))
    run = f"a run with {plural(workers, 'worker')}"
    memory = [_memory_series(runs.rounds[workers][-1])]
    return [
        Plot(f"Tasks of {run}", "seconds", "busy workers", series),
        Plot(f"Memory of {run}", "seconds", "MB", memory),
    ]


def _memory_series(run: JobRun) -> Series:
    start = run.measurement.started_at
    points = [(round(one.at - start, 4), round(one.resident / MB, 1)) for one in run.samples]
    return Series("all processes", [(0.0, 0.0), *(point for point in points if point[0] > 0)])
