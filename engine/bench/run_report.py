"""Metrics, findings and plots that the benchmarks of jobs and of shell commands both put in their
reports."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

from engine.bench.answers import ratio_sentence, speed_answer, speed_change
from engine.bench.compare import Change, Comparison, MetricPair
from engine.bench.machine import BUSY_SHARE
from engine.bench.results import Metric, Report, Table
from engine.bench.rounds import Program, RoundRunner, Run
from engine.bench.stopwatch import Measurement, ProcessSample
from engine.mapreduce.units import first_names, plural
from engine.runtime.system import allowed_cores
from engine.web.plots import Plot, Series

MB = 1e6
LAUNCHER_MARGIN = 1 << 19
"""Bytes by which the kernel's figures for the same peak memory may differ."""
CPU_WINDOW_SECONDS = 0.1
"""Time over which a plot averages CPU time, which the kernel reports in ticks of 10 ms."""
PLOTTED_PROCESSES = 17
PLOTTED_POINTS = 300
CPU_SHARE_MIN = 0.1
"""Lower bound, as a share of the elapsed time, for the CPU time of which the regression threshold
is a fraction. Otherwise a program that mostly waits could count as slower because of a few
microseconds."""
STRETCH = 1.1
"""Runs that take this many times their critical path count as stretched by other programs."""


def cost_metrics(runs: Sequence[Run]) -> list[Metric]:
    """Return three metrics of these runs: CPU time, peak memory of all processes together, and peak
    memory of the largest process."""
    costs = [run.measurement for run in runs]
    peaks, largest = [_peak_memory(one) / MB for one in costs], [one.largest / MB for one in costs]
    is_bound = median(cost.largest - cost.inherited for cost in costs) <= LAUNCHER_MARGIN
    is_sampled = median(cost.tree for cost in costs) > 0
    return [
        Metric("cpu_seconds", "CPU s", [cost.cpu for cost in costs], "lower"),
        Metric("memory_mb", "peak MB", peaks, too_few=is_bound and not is_sampled),
        Metric("largest_mb", "largest process MB", largest, "lower", is_bound=is_bound),
    ]


def _peak_memory(cost: Measurement) -> int:
    if cost.tree and cost.largest <= cost.inherited + LAUNCHER_MARGIN:
        return cost.tree
    return max(cost.tree, cost.largest)


def speeds_of(runs: Sequence[Run]) -> list[float]:
    """Return the MB/s of each run."""
    return [run.output.input_bytes / MB / run.measurement.wall for run in runs]


def path_metric(seconds: list[float]) -> Metric:
    return Metric("path_seconds", "idle machine s", seconds, "lower")


def cpu_pair(case: str, old: Program, new: Program) -> MetricPair:
    """Return the CPU times of two versions: those of the duets, if there are any."""
    before, after = (cost_metrics(one.duets or one.turns)[0] for one in (old, new))
    if new.duets:
        after = after._replace(label="CPU s in duets")
    elapsed = median(run.measurement.wall - run.measurement.queued for run in old.turns)
    return MetricPair(case, before, after, scale_min=CPU_SHARE_MIN * elapsed)


# --- additions to a report -----------------------------------------------------------------------


def add_conditions(report: Report, rounds: RoundRunner, busy: list[str]) -> Report:
    """Return the report with the conditions of the measurement added: the number of rounds, the
    load of other programs, and whether it was interrupted.

    `busy` has the warnings about load that were collected before the rounds.
    """
    costs = [run.measurement for group in rounds.groups for one in group for run in one.turns]
    used = [cost.foreign for cost in costs if cost.foreign is not None]
    cores, warnings = len(allowed_cores()), list(busy)
    if not busy and used and median(used) >= BUSY_SHARE * cores:
        warnings.append(
            f"The machine was busy: other programs used {median(used):.1f} cores during the "
            "rounds; measure again when it is idle."
        )
    if warnings and rounds.has_duets:
        warnings = ["The machine is busy, which stretches the measured times."]
    if rounds.interruption:
        finished = plural(rounds.finished, "finished round")
        warnings.append(f"Interrupted: the figures are from {finished}.")
    return report._replace(
        title=f"{report.title}, {plural(rounds.turns, 'round')}",
        machine=report.machine | {"free_cores": cores - median(used) if used else None},
        warnings=[*warnings, *report.warnings],
        details={**(report.details or {}), "interrupted": rounds.interruption is not None},
    )


def add_speeds(
    report: Report,
    first: str,
    others: Mapping[str, Sequence[Change]],
    baseline: Program,
    prefix: str = "",
) -> Report:
    """Return the report with the answer which version is faster. `others` has the changes of each
    version against `first`, the name of `baseline`. The report's answer becomes a finding."""
    seconds = median(run.measurement.wall for run in baseline.turns)
    changes = (change for own in others.values() for change in own)
    path = next((change.before for change in changes if change.metric == "path_seconds"), seconds)
    is_busy = seconds > STRETCH * path
    chosen = {name: speed_change(own, is_busy=is_busy) for name, own in others.items()}
    is_estimate = any(change.metric == "path_seconds" for change in chosen.values())
    sentences, bars = speed_answer(first, chosen, path if is_estimate else seconds)
    if is_busy and is_estimate:
        prefix += "Estimated for an idle machine: "
    sentences[0] = prefix + sentences[0]
    for name, own in others.items():  # without it, the answer would seem to deny the verdict
        cpu = next(change for change in own if change.metric == "cpu_seconds")
        if cpu.verdict == "worse" and not chosen[name].is_significant:
            sentences.append(ratio_sentence(cpu, first, name))
    return report._replace(answer=sentences, findings=[*report.answer, *report.findings], bars=bars)


def add_comparison(
    report: Report,
    rounds: RoundRunner,
    comparison: Comparison,
    table: Table,
    details: dict[str, Any],
) -> Report:
    """Return the report with a comparison of versions added: its verdict, its `table`, and a note
    on the method. `details` become further keys of the comparison in the JSON."""
    if rounds.has_duets:
        method, title = "duet", f"{table.title} in {plural(rounds.finished, 'duet')}"
        explanation = (
            "Method: duets, in which the versions run at once on one core. They cannot see "
            "costs that arise only on several cores; the turns show those only if they are large."
        )
    else:
        method, title = "turns", f"{table.title} in alternating rounds"
        explanation = (
            f"Method: turns, because {rounds.obstacle}. They cannot see a change that is smaller "
            "than the variation of the machine's speed."
        )
    details = details | {"method": method, "reason": rounds.obstacle, "rounds": rounds.finished}
    answer, findings = [*report.answer, comparison.summary()], [*report.findings, explanation]
    if revision := rounds.revision:
        details |= {"commit": revision.commit}
        if not rounds.uses_a_change:
            answer.append("Both sides have read equal files.")
        if copied := sorted(map(str, revision.borrowed)):
            findings.insert(0, f"Both sides have read the working tree's {first_names(copied)}.")
    return report._replace(
        answer=answer,
        findings=findings,
        warnings=[*comparison.warnings, *report.warnings],
        tables=(*report.tables, table._replace(title=title)),
        details={**(report.details or {}), "comparison": details | comparison.to_json()},
    )


def add_difference(report: Report, difference: str) -> Report:
    """Return the report with a record of whether all runs had equal outputs. `difference` describes
    the first mismatch, or is "" if there was none."""
    answer = [f"The outputs are not equal: {difference}."] if difference else []
    return report._replace(
        answer=[*answer, *report.answer],
        details={**(report.details or {}), "outputs_equal": not difference},
    )


def serial_finding(subject: str, share: float, cores: int) -> str:
    """Return a sentence that gives the serial `share` of a program, and the speed-up that Amdahl's
    law allows it on 2 and 8 times `cores` cores."""
    text = f"{share:.0%} of {subject} runs alone"
    if share > 0.9:
        return f"{text}, so more cores hardly help."
    more, many = (1 / (share + (1 - share) / count) for count in (2 * cores, 8 * cores))
    return (
        f"{text}, which allows a speed-up over one core of at most {more:.1f} on {2 * cores} "
        f"cores and {many:.1f} on {8 * cores}."
    )


# --- plots ---------------------------------------------------------------------------------------


def process_plots(run: Run, subject: str) -> list[Plot]:
    """Return plots of the memory and the CPU use of a run's processes over time. Only the
    `PLOTTED_PROCESSES` busiest processes get their own lines."""
    start = run.measurement.started_at
    total = [(0.0, 0.0)]
    histories: defaultdict[int, list[tuple[float, ProcessSample]]] = defaultdict(list)
    for sample in run.samples[:: 1 + len(run.samples) // PLOTTED_POINTS]:
        if (at := round(sample.at - start, 4)) > 0:
            total.append((at, round(sample.resident / MB, 1)))
            for process in sample.processes:
                histories[process.pid].append((at, process))
    memory, cpu = [Series("all processes", total, ideal=True)], []
    busiest = sorted(histories, key=lambda pid: -histories[pid][-1][1].cpu)[:PLOTTED_PROCESSES]
    window = min(CPU_WINDOW_SECONDS, run.measurement.wall / 4)
    for pid in sorted(busiest):
        history = histories[pid]
        name = f"{history[-1][1].name.strip()} {pid}"
        memory.append(Series(name, [(at, round(one.resident / MB, 1)) for at, one in history]))
        cpu.append(Series(name, _cores_used([(at, one.cpu) for at, one in history], window)))
    plots = [Plot(f"Memory of {subject}", "seconds", "MB", memory)] if histories else []
    if any(series.points for series in cpu):
        plots.append(Plot(f"CPU of {subject}", "seconds", "cores", cpu))
    return plots


def _cores_used(history: list[tuple[float, float]], window: float) -> list[tuple[float, float]]:
    """Convert (time, total CPU seconds) points to (time, cores in use) points, each averaged over
    at least `window` seconds."""
    steps = history[:1]
    for point in history:
        if point[0] - steps[-1][0] >= window:
            steps.append(point)
    return [
        (round((start + end) / 2, 4), round((after - before) / (end - start), 2))
        for (start, before), (end, after) in pairwise(steps)
    ]
