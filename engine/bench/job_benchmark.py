"""Benchmark of a job: its rounds, its comparison with another version, and its report."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from engine.bench import job_diagnosis, run_report
from engine.bench.compare import Comparison, MetricPair, compare_pairs
from engine.bench.confidence import lower_bound
from engine.bench.critical_path import job_path
from engine.bench.growth import Parameter, add_growth
from engine.bench.job_limits import FunctionTime, divide_time
from engine.bench.job_runs import DEFAULT_WORKERS, JobProgram
from engine.bench.machine import IN_MEMORY
from engine.bench.results import Case, Metric, Report
from engine.bench.rounds import RoundRunner, Rules, Run, find_difference
from engine.bench.run_report import cost_metrics
from engine.bench.schedule import play_rounds
from engine.mapreduce.units import format_bytes, plural
from engine.web.plots import Plot, Series

TURNS_BESIDE_DUETS = 3
"""Default number of rounds in which each version also runs alone on all cores, when versions are
compared in duets on one core. These runs measure throughput and speed-up."""

Versions = Sequence[JobProgram]
"""The versions of a job that run with the same number of workers: first the baseline, if there is
one, then the job under test."""
Sweep = Sequence[Versions]
"""The `Versions` of a job for each number of workers, from the fewest workers to the most. A run
without `--workers` that differs from all of them comes first."""


def with_default_run(sweep: Sweep, default: JobProgram, progress: Callable[[str], None]) -> Sweep:
    """Return the sweep with `default`, the job that runs without `--workers`.

    It runs once to show its choice. If that is the one of the last row, it replaces this row and
    takes its name. With a single worker it never does, since it may run without ZeroMQ.
    """
    progress(name := f"first warm-up{default.label}")
    default.find_workers(name)
    most = sweep[-1][-1]
    if most.workers == 1 or default.workers != most.workers:
        return [[default], *sweep]
    default.name_row(most.setting)
    return [*sweep[:-1], [default]]


def _main_row(sweep: Sweep) -> Versions:
    """Return the versions that run without `--workers`, or else those with the most workers."""
    return sweep[0] if sweep[0][0].is_default else sweep[-1]


class JobBenchmark:
    """Benchmark that measures a job with several numbers of workers, for each value of a parameter.

    The *main row* is the run without `--workers`, or else that with the most workers. Only it runs
    in duets, in which two versions share one core. Timers inside the job ("probes") would slow the
    timed runs down, so the main row of the last value is run once more to time its stages.
    """

    def __init__(
        self,
        sweeps: Sequence[Sweep],
        parameter: Parameter,
        rules: Rules,
        work: Path,
        progress: Callable[[str], None],
    ) -> None:
        self._sweeps, self._parameter, self._rules = sweeps, parameter, rules
        self._groups = [versions for sweep in sweeps for versions in sweep]
        self._last, self._progress = _main_row(sweeps[-1])[-1], progress
        self._probed: Run | None = None
        self._profile: list[FunctionTime] | None = None
        self.rounds = RoundRunner(
            self._groups, [_main_row(sweep) for sweep in sweeps], rules, work, progress
        )

    def run(self, total: int | None, *, profile: bool) -> None:
        """Run `total` rounds, or with None as many as `schedule.play_rounds` chooses. Then time the
        job's stages, and profile it if `profile` is true. Raises the job's error if a run fails."""
        self._last.compile_probes()
        with self.rounds.interruptible():
            play_rounds(self.rounds, total, self._is_decided, self._needs_turns)
            self._progress(name := f"timing of the stages{self._last.label}")
            self._probed = self._last.time_stages(name)
            if profile:
                self._progress(name := f"profile{self._last.label}")
                self._profile = self._last.profile(name)

    def report(self, blank: Report, against: str | None) -> Report:
        """Fill in the results and return the report.

        `blank` has only the title, settings, machine and the warnings from before the runs.
        `against` is the name of the baseline version, or None.
        """
        cases = [_cases([versions[-1] for versions in sweep]) for sweep in self._sweeps]
        sizes = [sweep[0][-1].turns[0].output.input_bytes for sweep in self._sweeps]
        shown_sizes = " to ".join(map(format_bytes, sorted({min(sizes), max(sizes)})))
        programs = [versions[-1] for versions in self._sweeps[-1]]
        report = blank._replace(
            title=f"{blank.title}: {shown_sizes}",
            settings=blank.settings | {"bytes": sizes[-1]},
            cases=[case for rows in cases for case in rows.values()],
            warnings=self._warnings(blank.machine),
            plots=[_speed_up_plot(programs)],
            answer=[_answer(self._last, programs)] if against is None else (),
        )
        report = self._add_diagnosis(report)
        subject = f"a run with {self._last.case}"
        report.plots.extend(run_report.process_plots(self._last.turns[-1], subject))
        # A curve that changed its workers between two values would not show how the job grows.
        names = [name for name in cases[0] if all(name in rows for rows in cases)]
        curves = {name: [rows[name] for rows in cases] for name in names}
        report = add_growth(report, self._parameter, sizes, curves)
        if not (difference := self._difference()):
            self._note_equal_outputs(report.findings)
        if against is not None:
            report = self._add_comparison(report, against)
        report = run_report.add_difference(report, difference)
        return run_report.add_conditions(report, self.rounds, blank.warnings)

    # --- the comparison --------------------------------------------------------------------------

    def _add_comparison(self, report: Report, against: str) -> Report:
        comparison, (old, new) = self._compare(), _main_row(self._sweeps[-1])
        names = against, report.settings["app"]
        title = f"{against} (A) and {names[1]} (B)"
        if revision := self._rules.revision:
            names, title = (
                (against, "working tree"),
                f"{revision.title} (A) and the working tree (B)",
            )
        changes = {f"B ({names[1]})": comparison.by_case()[new.case].changes}
        prefix = f"With {new.prefix.rstrip(', ')}: " if new.prefix else ""
        report = run_report.add_speeds(report, f"A ({against})", changes, old, prefix)
        table, details = comparison.table()._replace(title=title), {"against": against}
        return run_report.add_comparison(report, self.rounds, comparison, table, details)

    def _compare(self) -> Comparison:
        has_duets, (_, threshold, figures, _) = self.rounds.has_duets, self._rules
        pairs = [pair for old, new in self._groups for pair in _pairs(old, new, has_duets)]
        changes = compare_pairs(pairs, threshold, sequential=has_duets, figures=figures)
        warnings = []
        if difference := self._difference():
            warnings.append(f"The two versions give different results: {difference}.")
        return Comparison(changes, warnings)

    def _is_decided(self) -> bool:
        return self._compare().verdict != "undecided"

    def _needs_turns(self) -> bool:
        """Return whether the next round must run each version alone on all cores, in addition to
        running both together on one core.

        It must if there are too few runs on all cores so far, or if these hint at a regression and
        the comparison has no verdict yet.
        """
        if self.rounds.turns < TURNS_BESIDE_DUETS:
            return True
        has_verdict = self._compare().verdict != "undecided"
        pairs = [pair for old, new in self._groups for pair in _pairs(old, new, has_duets=True)]
        cross_checks = compare_pairs([p for p in pairs if p.is_cross_check], self._rules.threshold)
        return not has_verdict and any(change.judged for change in cross_checks)

    def _difference(self) -> str:
        """Describe the first two runs whose results differ although they should be equal. Return ""
        if there are none."""
        for sweep in self._sweeps:
            for version in zip(*sweep, strict=True):
                if difference := find_difference([run for one in version for run in one.runs]):
                    return (
                        f"{difference}; `engine mr chaos` names the first key and the likely cause"
                    )
            if difference := find_difference([version.runs[0] for version in _main_row(sweep)]):
                return difference
        return ""

    # --- sentences -------------------------------------------------------------------------------

    def _note_equal_outputs(self, findings: list[str]) -> None:
        runs = [run for versions in self._groups for one in versions for run in one.runs]
        if len(runs) == 1:
            return
        if any(run.output.has_result for run in runs):
            scope = f" for each {self._parameter.name}" if self._parameter.name else ""
            findings.append(f"The outputs and counters of all {len(runs)} runs are equal{scope}.")
        else:
            findings.insert(
                0, "The job has no output and no counters, so no results were compared."
            )

    def _add_diagnosis(self, report: Report) -> Report:
        """Return the report with the job's time by stage, its bottleneck and its profile.

        These come from extra runs after the timed rounds. They are left out if Ctrl-C has prevented
        those runs, or if the job ran in one process without workers.
        """
        details: dict[str, Any] = {"limit": None, "parts": {}, "serial_share": None}
        if self._profile is not None:
            details["profile"] = [function._asdict() for function in self._profile]
        if self._probed is None:
            return report._replace(details=details)
        cost, output, workers = self._probed.measurement, self._probed.output, self._last.workers
        setting = self._last.setting
        report.plots.append(job_diagnosis.tasks_plot(cost, output.tasks, setting))
        if output.fallback:
            text = f"The job ran in one process, {output.fallback} Only its totals were measured."
            return report._replace(findings=[text], details=details)
        parts = divide_time(cost, output.tasks, self._probed.samples)
        limit = max(parts, key=lambda part: parts[part].share)
        details |= {"limit": limit, "parts": {name: one._asdict() for name, one in parts.items()}}
        tables = [job_diagnosis.parts_table(parts, setting)]
        is_kernel = bool(output.summary["notes"].get("kernel"))
        findings = job_diagnosis.limit_findings(
            parts, workers, setting, is_kernel=is_kernel, has_profile=self._profile is not None
        )
        if workers > 1:
            share = details["serial_share"] = job_diagnosis.serial_share(cost, output.tasks)
            findings.append(run_report.serial_finding("the job", share, workers))
            if (splits := output.summary["notes"].get("splits", workers)) < workers:
                findings.append(
                    f"The input has only {plural(splits, 'split')}, so not all of the {workers} "
                    "workers can map: give more or larger files."
                )
        if self._profile:
            tables.append(job_diagnosis.profile_table(self._profile))
        elif self._profile is not None:
            findings.append("There is no profile: compiled kernels do all the work of this job.")
        return report._replace(findings=findings, tables=tuple(tables), details=details)

    def _warnings(self, machine: dict[str, Any]) -> list[str]:
        warnings = list(self._last.turns[-1].output.summary.get("warnings", ()))
        if (workers := self._last.workers) > machine["cores"]:
            cores = plural(machine["cores"], "core")
            warnings.append(f"{workers} workers share {cores}, which limits their speed-up.")
        runs = [run for versions in self._groups for one in versions for run in one.turns]
        if deaths := sum(run.output.summary["deaths"] for run in runs):
            warnings.append(f"{plural(deaths, 'worker')} died during the rounds, which took time.")
        if skipped := max(run.output.summary["skipped"] for run in runs):
            warnings.append(
                f"A run has skipped {plural(skipped, 'bad record')}, whose errors took time too."
            )
        if machine["filesystem"] in IN_MEMORY:
            warnings.append(
                f"Runs and outputs were written to memory ({machine['filesystem']}), where syncs "
                "cost nothing: name a folder on a disk with --scratch."
            )
        return warnings


def _answer(main: JobProgram, programs: Sequence[JobProgram]) -> str:
    """Return the sentence with the time of the `main` row, and with a speed-up if the rounds show
    one: its own over the fewest workers, or else that of the fastest row over it."""
    workers = plural(_used_workers(main), "worker")
    subject = "Without --workers, a run" if main.is_default else "A run"
    text = (
        f"{subject} takes {_seconds(main).figure()} s ({_speed(main).figure()} MB/s) with "
        f"{main.prefix}{workers}"
    )
    fewest, fastest = _fewest(programs), min(programs, key=lambda one: _seconds(one).median)
    if _is_faster(speed_up := _speed_up(main, fewest)):
        return f"{text}, and is {speed_up.figure()} times as fast as with {fewest.setting}."
    if _is_faster(speed_up := _speed_up(fastest, main)):
        return f"{text}; with --workers {fastest.workers} it is {speed_up.figure()} times as fast."
    return f"{text}."


def _is_faster(speed_up: Metric) -> bool:
    """Return whether a speed-up is beyond the noise, and still shows after rounding."""
    gains = [math.log(sample) for sample in speed_up.samples]
    return len(gains) > 1 and lower_bound(gains) > 0 and float(speed_up.figure()) > 1


# --- metrics -------------------------------------------------------------------------------------


def _seconds(program: JobProgram) -> Metric:
    return Metric("seconds", "seconds", [run.measurement.wall for run in program.turns])


def _speed(program: JobProgram) -> Metric:
    return Metric("mb_per_second", "MB/s", run_report.speeds_of(program.turns), "higher")


def _path(program: JobProgram) -> Metric:
    seconds = []
    for run in program.duets:
        workers = 1 if run.output.fallback else program.workers
        seconds.append(job_path(run.measurement, run.output.tasks, run.intervals, workers))
    return run_report.path_metric(seconds)


def _used_workers(program: JobProgram) -> int:
    return 1 if program.turns[0].output.fallback else program.workers


def _fewest(programs: Sequence[JobProgram]) -> JobProgram:
    return min(programs, key=lambda program: program.workers)


def _speed_up(program: JobProgram, base: JobProgram) -> Metric:
    """Return the speed-up of a job over `base`, computed round by round."""
    rounds = zip(_seconds(base).samples, _seconds(program).samples, strict=True)
    return Metric("speed_up", "speed-up", [other / own for other, own in rounds])


def _cases(programs: Sequence[JobProgram]) -> dict[str, Case]:
    """Return the table's row for each number of workers, by its `JobProgram.setting`."""
    cases, fewest = {}, _fewest(programs)
    for program in programs:
        speed_up = _speed_up(program, fewest)
        efficiencies = [100 * one * fewest.workers / program.workers for one in speed_up.samples]
        metrics = [
            _seconds(program),
            _speed(program),
            speed_up,
            Metric("efficiency", "efficiency %", efficiencies),
            *cost_metrics(program.turns),
        ]
        details = {"workers": _used_workers(program), "default": program.is_default}
        cases[program.setting] = Case(program.case, metrics, details=details)
    return cases


def _pairs(old: JobProgram, new: JobProgram, has_duets: bool) -> list[MetricPair]:
    """Return the pairs of metrics by which two versions of a job are compared.

    `has_duets` is true if versions are also measured at the same time on one core. The noisier
    metrics from separate runs then affect the verdict only if they show a regression.
    """
    old_largest, new_largest = (cost_metrics(one.duets or one.turns)[2] for one in (old, new))
    speed = MetricPair(new.case, _speed(old), _speed(new), is_cross_check=has_duets)
    costs = [
        run_report.cpu_pair(new.case, old, new),
        MetricPair(new.case, old_largest, new_largest),
    ]
    if new.duets:
        return [speed, *costs, MetricPair(new.case, _path(old), _path(new))]
    return [speed, *(pair._replace(is_cross_check=has_duets) for pair in costs)]


def _speed_up_plot(programs: Sequence[JobProgram]) -> Plot:
    fewest, rows = _fewest(programs), [one for one in programs if one.setting != DEFAULT_WORKERS]
    measured = Series("measured", [(one.workers, _speed_up(one, fewest).median) for one in rows])
    points = [(one.workers, one.workers / fewest.workers) for one in rows]
    ideal = Series("ideal", list(points), ideal=True)
    return Plot("Speed-up", "workers", "speed-up", [measured, ideal])
