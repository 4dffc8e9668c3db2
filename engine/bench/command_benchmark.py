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
from engine.bench.answers import speed_answer
from engine.bench.command_runs import Command, CommandProgram
from engine.bench.compare import FIGURES, Comparison, MetricPair, compare_pairs
from engine.bench.critical_path import Concurrency, concurrency_of
from engine.bench.growth import Parameter, add_growth
from engine.bench.results import Bars, Case, Metric, Report, Table, format_seconds
from engine.bench.rounds import RoundRunner, Rules, find_difference
from engine.bench.run_report import MB, STRETCH, cost_metrics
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
TITLE_WIDTH = 40
"""The answer quotes a command of up to this many characters."""
LINGERING_SECONDS = 0.1


class CommandBenchmark:
    """Benchmark that measures shell commands for each value of a parameter, and compares every
    further command with the first command."""

    def __init__(
        self,
        commands: Sequence[Command],
        parameter: Parameter,
        rules: Rules,
        work: Path,
        progress: Callable[[str], None],
    ) -> None:
        self._commands, self._parameter, self._rules = commands, parameter, rules
        self._groups = [
            [CommandProgram(command, parameter, value) for command in commands]
            for value in parameter.values
        ]
        self._programs = [program for group in self._groups for program in group]
        self.rounds = RoundRunner(self._groups, self._groups, rules, work, progress)

    def run(self, total: int | None) -> None:
        """Run `total` rounds, or with None as many as `schedule.play_rounds` chooses. Raises
        EngineError if a command fails."""
        with self.rounds.interruptible():
            play_rounds(self.rounds, total, self._is_decided)

    def report(self, machine: dict[str, Any], busy: list[str]) -> Report:
        """Return the report of the finished rounds. `busy` has the warnings about other load on the
        machine that were collected before the first run."""
        commands, last = self._commands, self._groups[-1]
        is_busy = any(_seconds(one).median > STRETCH * _path(one).median for one in self._programs)
        cases = [_case(one, group, is_busy) for group in self._groups for one in group]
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
        if revision := self._rules.revision:
            old, new = (command.name for command in commands)
            title = f"{revision.title} ({old}) and the working tree ({new})"
        report = Report(
            "run", title, settings, machine, cases, findings, warnings, plots, (legend,)
        )
        curves = {one.name: cases[n :: len(commands)] for n, one in enumerate(commands)}
        report = add_growth(report, self._parameter, sizes, curves)
        if len(commands) > 1:
            report = self._add_comparison(report)
        elif not report.answer:
            report = self._add_times(report, is_busy)
        if commands[0].checks_output:
            report = self._add_outputs(report)
        return run_report.add_conditions(report, self.rounds, busy)

    def _compare(self) -> Comparison:
        pairs, threshold, figures = [], self._rules.threshold, self._rules.figures
        for first, *others in self._groups:
            for other in others:
                pairs += _pairs(first, other, threshold)
        has_duets = self.rounds.has_duets
        return Comparison(
            compare_pairs(pairs, threshold, sequential=has_duets, figures=figures), []
        )

    def _is_decided(self) -> bool:
        """Return whether the benchmark can stop early: each command is either known to be worse
        than the first command, or has no metric whose comparison is undecided because of noise."""
        for comparison in self._compare().by_case().values():
            is_noisy = any(one.verdict == "unknown" and not one.doubt for one in comparison.judged)
            if is_noisy and comparison.verdict != "worse":
                return False
        return True

    def _title(self, program: CommandProgram) -> str:
        """Return the name of a command in the answer, with its text or side if that is short."""
        text = program.command.text
        if revision := self._rules.revision:
            text = revision.name if program.command.cwd else "working tree"
        elif sum(command.text == text for command in self._commands) > 1:
            return program.name
        is_plain = len(text) <= TITLE_WIDTH and text.isprintable() and "`" not in text
        return f"{program.name} ({text})" if is_plain else program.name

    def _add_times(self, report: Report, is_busy: bool) -> Report:
        """Answer how long the only command takes, or for which value of a series it is faster."""
        first, *others = self._programs
        if others:
            figure = _path if is_busy else _seconds
            pairs = [MetricPair(one.case, figure(first), figure(one)) for one in others]
            changes = {change.case: change for change in compare_pairs(pairs, 0)}
            answer, bars = speed_answer(first.case, changes, figure(first).median)
            return report._replace(answer=answer, bars=bars)
        seconds, title = _seconds(first), self._title(first)
        usual, least, noise = seconds.median, min(seconds.samples), seconds.noise
        text = f"{title} takes {format_seconds(usual, noise)}"
        if seconds.spread is None:
            return report._replace(answer=[f"{text}, in a single run."])
        text += f" ±{seconds.spread:.0%}; the fastest of {len(seconds.samples):,} runs took "
        bars = Bars("Elapsed time", [(title, [usual, usual - noise, usual + noise])])
        answer = [f"{text}{format_seconds(least, noise)}."]
        if is_busy:
            idle = format_seconds(_path(first).median, _path(first).noise)
            answer.append(f"On an idle machine, it would take about {idle}.")
        return report._replace(answer=answer, bars=bars)

    def _add_comparison(self, report: Report) -> Report:
        comparison = self._compare()
        first, *others = (command.name for command in self._commands)
        verdicts, findings, by_case = {}, [], comparison.by_case()
        for case, own in by_case.items():
            found = verdicts[case] = {name: own.only(name).verdict for name in FIGURES}
            text = "CPU time {cpu}, elapsed time {elapsed}, memory {memory}".format(**found)
            findings.append(f"{case} against {first}: {text}.")
        baseline, *last = self._groups[-1]
        changes = {self._title(one): by_case[one.case].changes for one in last}
        name, value = self._parameter.name, self._parameter.values[-1]
        prefix = f"With {name}={value}: " if name else ""
        report = run_report.add_speeds(report, self._title(baseline), changes, baseline, prefix)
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
            return report._replace(answer=[text, *report.answer], details=details)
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
    first_cpu = 0.0 if program.has_inflated_warm_up else program.warm_ups[0].measurement.cpu
    if first_cpu > WARM_UP_FACTOR * usual_cpu + WARM_UP_SECONDS:
        yield (
            "the warm-up did far more work than the rounds; if they only reuse its results, "
            "remove those with --prepare."
        )
    if median(cost.lingered for cost in costs) > LINGERING_SECONDS:
        yield "processes outlive the command, whose time lacks theirs; end it with `wait $!`."
    if line := program.turns[-1].output.stderr:
        yield f"exit code 0, but stderr ends with: {line}"


def _seconds(program: CommandProgram) -> Metric:
    return Metric("seconds", "seconds", [run.measurement.wall for run in program.turns], "lower")


def _case(program: CommandProgram, group: Sequence[CommandProgram], is_busy: bool) -> Case:
    """Return a command's row. With `is_busy`, it also has the time on an idle machine."""
    seconds, costs = _seconds(program), [run.measurement for run in program.turns]
    metrics = [seconds, Metric("min_seconds", "min s", seconds.samples, "", min(seconds.samples))]
    if is_busy:
        metrics.append(_path(program)._replace(better="", is_shown=not program.duets))
    if len(group) > 1:
        first = _seconds(group[0]).median
        ratios = [own / first for own in seconds.samples]
        metrics.append(Metric("relative", "relative", ratios, is_shown=False))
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
    case = other.case
    old_alone, old_peak, old_largest = cost_metrics(first.turns)
    new_alone, new_peak, new_largest = cost_metrics(other.turns)
    pairs = [run_report.cpu_pair(case, first, other)]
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
    rounds = zip(_concurrencies(program), program.duets or program.turns, strict=True)
    return run_report.path_metric([turn.path(run.measurement.cpu) for turn, run in rounds])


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
