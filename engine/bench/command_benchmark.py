"""Benchmark of shell commands (`engine bench run`): runs them, compares them and builds the report.

CPU time is compared in duets, in which the commands run at the same time on one core. Memory,
waiting time and parallelism are measured while each command runs alone ("in turns"), since a
command that sees only one core may start fewer threads. Both kinds of run go into the critical
path, the estimated elapsed time on an idle machine.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from engine.bench import run_report
from engine.bench.command_runs import Command, CommandProgram
from engine.bench.compare import FIGURES, Comparison, MetricPair, compare_pairs
from engine.bench.critical_path import Concurrency, concurrency_of
from engine.bench.growth import Parameter, add_growth
from engine.bench.results import Case, Metric, Report, Table
from engine.bench.rounds import RoundRunner, find_difference
from engine.bench.run_report import MB, cost_metrics
from engine.bench.schedule import play_rounds
from engine.mapreduce.units import plural
from engine.runtime.system import usable_cores

HIDDEN_SHARE = 0.05
"""Margin for sampling errors, as a fraction of a command's time. It is added to the regression
threshold when the benchmark checks whether the load of other programs may hide a slowdown."""
WARM_UP_FACTOR, WARM_UP_SECONDS = 3, 0.03
"""The report warns that the warm-up did more work than the timed runs if its CPU time exceeds
`WARM_UP_FACTOR` times their median, plus `WARM_UP_SECONDS`."""
SAMPLED_MB_MIN = 300
"""Lower bound, in MB, for the memory peak of which the regression threshold is a fraction. With a
smaller peak, an increase counts only if it exceeds that fraction of this value, since small peaks
vary too much with the timing of the samples."""
SHORT_SECONDS = 0.01
LINGERING_SECONDS = 0.1


class CommandBenchmark:
    """Benchmark that measures shell commands for each value of a parameter, and compares every
    further command with the first command."""

    def __init__(
        self,
        commands: Sequence[Command],
        parameter: Parameter,
        method: str,
        threshold: float,
        work: Path,
        progress: Callable[[str], None],
    ) -> None:
        self._commands, self._parameter, self._threshold = commands, parameter, threshold
        self._groups = [
            [CommandProgram(command, parameter, value) for command in commands]
            for value in parameter.values
        ]
        self._programs = [program for group in self._groups for program in group]
        self.rounds = RoundRunner(self._groups, self._groups, method, work, progress)

    def run(self, total: int | None) -> None:
        """Run `total` rounds, or with None as many as `schedule.play_rounds` chooses. Raises
        EngineError if a command fails."""
        with self.rounds.interruptible():
            play_rounds(self.rounds, total, self._is_decided)

    def report(self, machine: dict[str, Any], busy: list[str]) -> Report:
        """Return the report of the finished rounds. `busy` has the warnings about other load on the
        machine that were collected before the first run."""
        commands, last = self._commands, self._groups[-1]
        cases = [_case(program, group) for group in self._groups for program in group]
        settings: dict[str, Any] = {f"command {one.name}": one.text for one in commands}
        settings |= {f"prepare {one.name}": one.preparation for one in commands if one.preparation}
        sizes = [group[0].turns[0].output.input_bytes for group in self._groups]
        if commands[0].inputs:
            settings |= {"inputs": list(commands[0].inputs), "bytes": sizes[-1]}
        findings, plots = [], []
        for program in last:
            plots += run_report.process_plots(program.turns[-1], program.case)
            if (share := _serial_share(program)) is not None:
                findings.append(run_report.serial_finding(program.name, share, machine["cores"]))
        legend = Table("", [["", "command"], *([one.name, one.text] for one in commands)])
        title, warnings = plural(len(commands), "command"), self._warnings()
        report = Report(
            "run", title, settings, machine, cases, findings, warnings, plots, (legend,)
        )
        curves = {one.name: cases[n :: len(commands)] for n, one in enumerate(commands)}
        report = add_growth(report, self._parameter, sizes, curves)
        if len(commands) > 1:
            report = self._add_comparison(report)
        if commands[0].checks_output:
            report = self._add_outputs(report)
        return run_report.add_conditions(report, self.rounds, busy)

    def _compare(self) -> Comparison:
        pairs = []
        for first, *others in self._groups:
            for other in others:
                pairs += _pairs(first, other, self._threshold)
        changes = compare_pairs(pairs, self._threshold, sequential=self.rounds.has_duets)
        return Comparison(changes, [])

    def _is_decided(self) -> bool:
        """Return whether the benchmark can stop early: each command is either known to be worse
        than the first command, or has no metric whose comparison is undecided because of noise."""
        for comparison in self._compare().by_case().values():
            is_noisy = any(one.verdict == "unknown" and not one.doubt for one in comparison.judged)
            if is_noisy and comparison.verdict != "worse":
                return False
        return True

    def _add_comparison(self, report: Report) -> Report:
        comparison = self._compare()
        first, *others = (command.name for command in self._commands)
        verdicts, findings = {}, []
        for case, own in comparison.by_case().items():
            verdicts[case] = {figure: own.only(figure).verdict for figure in FIGURES}
            text = "CPU time {cpu}, elapsed time {elapsed}, memory {memory}".format(
                **verdicts[case]
            )
            findings.append(f"{case} against {first}: {text}.")
        table = comparison.table(first, "other" if len(others) > 1 else others[0])
        return run_report.add_comparison(
            report._replace(findings=[*findings, *report.findings]),
            self.rounds,
            comparison,
            table._replace(title=f"Compared with {first}"),
            {"against": first, "verdicts": verdicts},
        )

    def _add_outputs(self, report: Report) -> Report:
        runs = [[run for program in group for run in program.runs] for group in self._groups]
        difference = next(filter(None, map(find_difference, runs)), "")
        if not difference and not any(group[0].output.has_result for group in runs):
            text = "No outputs were compared: the commands must write to stdout or into {dir}."
            details = {**(report.details or {}), "outputs_equal": None}
            return report._replace(findings=[text, *report.findings], details=details)
        if not difference:
            report.findings.append(f"The outputs of all {sum(map(len, runs))} runs are equal.")
        return run_report.add_difference(report, difference)

    def _warnings(self) -> list[str]:
        cases: defaultdict[str, list[str]] = defaultdict(list)
        for program in self._programs:
            for text in _warnings_of(program):
                cases[text].append(program.case)
        return [f"{'; '.join(names)}: {text}" for text, names in cases.items()]


def _warnings_of(program: CommandProgram) -> Iterator[str]:
    costs = [run.measurement for run in program.turns]
    usual_cpu = median(cost.cpu for cost in costs)
    if program.warm_ups[0].measurement.cpu > WARM_UP_FACTOR * usual_cpu + WARM_UP_SECONDS:
        yield (
            "the warm-up did far more work than the rounds; if they only reuse its results, "
            "remove those with --prepare."
        )
    elif median(cost.wall for cost in costs) < SHORT_SECONDS:
        yield "the shell's start is a large part of so short a run; give it more work."
    if median(cost.lingered for cost in costs) > LINGERING_SECONDS:
        yield "processes outlive the command, whose time lacks theirs; end it with `wait $!`."
    if line := program.turns[-1].output.stderr:
        yield f"exit code 0, but stderr ends with: {line}"


def _seconds(program: CommandProgram) -> Metric:
    return Metric("seconds", "seconds", [run.measurement.wall for run in program.turns], "lower")


def _case(program: CommandProgram, group: Sequence[CommandProgram]) -> Case:
    seconds, costs = _seconds(program), [run.measurement for run in program.turns]
    metrics = [seconds]
    if len(group) > 1:
        first = _seconds(group[0]).median
        metrics.append(Metric("relative", "relative", [own / first for own in seconds.samples]))
    if program.command.inputs:
        metrics.append(Metric("mb_per_second", "MB/s", run_report.speeds_of(program.turns)))
    metrics += cost_metrics(program.turns)
    if costs[0].read is not None:
        metrics += [
            Metric("read_mb", "read MB", [(cost.read or 0) / MB for cost in costs]),
            Metric("written_mb", "written MB", [(cost.written or 0) / MB for cost in costs]),
        ]
    details = {"command": program.command.text, "serial_share": _serial_share(program)}
    return Case(program.case, metrics, details=details)


def _concurrencies(program: CommandProgram) -> list[Concurrency]:
    cores = usable_cores()
    return [concurrency_of(run.measurement, run.intervals, cores) for run in program.turns]


def _serial_share(program: CommandProgram) -> float | None:
    shares = [one.serial_share for one in _concurrencies(program) if one.serial_share is not None]
    return median(shares) if shares and usable_cores() > 1 else None


def _pairs(first: CommandProgram, other: CommandProgram, threshold: float) -> list[MetricPair]:
    """Return the pairs of metrics by which the command `other` is compared with the command
    `first`."""
    case, versions = other.case, (first, other)
    old_cpu, new_cpu = (cost_metrics(one.duets or one.turns)[0] for one in versions)
    old_alone, old_peak, old_largest = cost_metrics(first.turns)
    new_alone, new_peak, new_largest = cost_metrics(other.turns)
    pairs = [run_report.cpu_pair(case, old_cpu, new_cpu, _seconds(first))]
    if other.duets:
        doubt = "other load may hide waits" if _may_hide_waits(first, other, threshold) else ""
        pairs.append(MetricPair(case, _path(first), _path(other), doubt=doubt))
        new_alone = new_alone._replace(key="cpu_seconds_in_turns", label="CPU s in turns")
        pairs.append(pairs[0]._replace(old=old_alone, new=new_alone, is_cross_check=True))
    return [
        *pairs,
        MetricPair(case, _seconds(first), _seconds(other), is_cross_check=bool(other.duets)),
        MetricPair(case, old_largest, new_largest),
        MetricPair(case, old_peak, new_peak, is_cross_check=True, scale_min=SAMPLED_MB_MIN),
    ]


def _path(program: CommandProgram) -> Metric:
    rounds = zip(_concurrencies(program), program.duets, strict=True)
    return run_report.path_metric([turn.path(duet.measurement.cpu) for turn, duet in rounds])


def _may_hide_waits(first: CommandProgram, other: CommandProgram, threshold: float) -> bool:
    """Return whether the load of other programs may hide that `other` is slower than `first`.

    Load prolongs computation, so that one thread's wait, for example for the disk, may overlap
    another thread's work. On an idle machine, that wait could add to the elapsed time.

    The time that `other` would take on an idle machine has two upper bounds: its fastest run, and
    its estimated critical path plus the overlapped waits. The result is true only if both exceed
    the critical path of `first` by more than the fraction `threshold` plus `HIDDEN_SHARE`.
    """
    factor = 1 + threshold + HIDDEN_SHARE
    old = zip(_concurrencies(first), first.turns, strict=True)
    allowed = factor * median(one.path(run.measurement.cpu) for one, run in old)
    if min(_seconds(other).samples) <= allowed:
        return False
    covered = median(one.covered for one in _concurrencies(other))
    return _path(other).median + covered > factor * _path(first).median
