"""Runs the programs of a benchmark: first a warm-up, then the measured rounds.

In a round the programs run in *turns* (one after the other, each on all cores), in a *duet* (at the
same time on one core), or both.
"""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from engine.bench.compare import FIGURES
from engine.bench.conflicts import WarmUp, changes_files, find_conflict
from engine.bench.critical_path import SAMPLE_SECONDS, SAMPLES_MIN, Interval, ThreadSampler
from engine.bench.footprint import Footprint, read_footprint, traced_command
from engine.bench.job_limits import TaskTime
from engine.bench.revision import Revision
from engine.bench.revision_changes import uses_a_change
from engine.bench.revision_check import check_repeats, check_sides
from engine.bench.stopwatch import (
    Launch,
    Launchers,
    Measurement,
    TreeSample,
    TreeSampler,
    Watch,
    measure_alone,
    measure_duet,
    rotated,
)
from engine.errors import EngineError
from engine.mapreduce.units import format_duration
from engine.record import Record
from engine.runtime.system import CAN_PIN, can_watch_threads

HANG_SECONDS, HANG_FACTOR = 60, 10
"""Timeout for programs that run at the same time on one core: `HANG_SECONDS`, plus `HANG_FACTOR`
times the total time of their warm-up runs."""
SHORT_SECONDS = SAMPLES_MIN * SAMPLE_SECONDS
"""A program whose last run was shorter is not sampled, which would disturb it and show nothing."""
QUICK_ROUND_SECONDS, QUICK_ROUNDS_SHOWN = 0.2, 50
"""Rounds of less than 0.2 s are too many to show: the progress line names every 50th."""


class Rules(Record):
    """The user's choices for a comparison."""

    method: str = "auto"
    """Either "turns" (versions run one after the other), "duet" (they also run at the same time on
    one core), or "auto" for duets where they are possible."""
    threshold: float = 0.05
    figures: Collection[str] = FIGURES
    revision: Revision | None = None
    """The revision in whose folder each baseline runs, if there is one."""


class RunOutput(Record):
    """The results of one run."""

    input_bytes: int
    digests: dict[str, str]
    """SHA-256 of each output that must be equal in all runs, by its name."""
    has_result: bool
    """Whether the run produced anything to compare: a non-empty output file or a counter."""
    summary: dict[str, Any]
    """The JSON object that a job has printed."""
    tasks: Sequence[TaskTime] = ()
    fallback: str = ""
    """If the job ran in one process without workers, the reason that it printed, beginning with
    "since"; else ""."""
    stderr: str = ""
    """The last line that a command has printed on stderr."""


class Run(Record):
    """One run of a program, with a name such as "round 2 with 4 workers (B)"."""

    name: str
    measurement: Measurement
    output: RunOutput
    samples: list[TreeSample]
    intervals: list[Interval]


class Program(ABC):
    """A job or a command with fixed arguments, and its finished runs."""

    samples_threads = False
    """Selects the runs in which the states of the program's threads are sampled. If True, those in
    which it runs alone; if False, those in which it shares one core with another version."""

    def __init__(self, name: str, label: str, paths: Sequence[str]) -> None:
        """Create a program without runs. `name` names its version, such as "A". `label` is appended
        to the name of each run. `paths` are those of its arguments that may name files."""
        self.name, self.label, self.paths = name, label, paths
        self.warm_ups: list[Run] = []
        self.turns: list[Run] = []
        self.duets: list[Run] = []
        self.is_short = self.has_inflated_warm_up = False

    @property
    def runs(self) -> list[Run]:
        return [*self.warm_ups, *self.turns, *self.duets]

    def set_up(self, folder: Path, measure: Callable[[Launch], Measurement]) -> None:  # noqa: B027
        """Run the user's preparation for one run in the empty `folder`, through `measure`."""

    @abstractmethod
    def prepare(self, folder: Path, in_duet: bool) -> Launch:
        """Return the command to launch for one run in `folder`. `in_duet` is true if it will share
        one core with another version."""

    @abstractmethod
    def read_output(self, name: str, folder: Path, measurement: Measurement) -> RunOutput:
        """Return the results of the run `name`. Raises EngineError if it has failed."""


class RoundRunner:
    """Runs the rounds of a benchmark. Each group lists the program versions to compare, the
    baseline first.

    Only the groups in `duet_groups` run as duets. Nothing is written outside `work`.
    """

    def __init__(
        self,
        groups: Sequence[Sequence[Program]],
        duet_groups: Sequence[Sequence[Program]],
        rules: Rules,
        work: Path,
        progress: Callable[[str], None],
    ) -> None:
        self.groups, self.finished, self.revision = groups, 0, rules.revision
        self.uses_a_change = True
        """False if both sides of a comparison with a revision have read only equal files."""
        self.interruption: KeyboardInterrupt | None = None
        self.obstacle = ""
        """Why the versions cannot run at the same time and so run only one after the other, worded
        to follow "because"; "" if nothing prevents it."""
        self._duet_groups = [group for group in duet_groups if len(group) > 1]
        self._compared_groups, self._launchers = self._duet_groups, Launchers()
        self._method, self._work, self._progress = rules.method, work, progress
        self._round_seconds = 0.0
        if rules.method == "turns":
            self._end_duets("--method asks for that")
        elif not CAN_PIN or not can_watch_threads():
            self._end_duets("this system cannot pin processes to a core and watch their threads")

    @property
    def has_duets(self) -> bool:
        return bool(self._duet_groups)

    @property
    def turns(self) -> int:
        """The number of finished rounds in which each program had a run by itself on all cores."""
        return len(self.groups[0][0].turns)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Return a context that catches Ctrl-C and stores it in `interruption`, so that the
        finished rounds can be reported. If no round has finished yet, Ctrl-C is raised as usual."""
        try:
            with self._launchers:
                yield
        except KeyboardInterrupt as interruption:
            if not self.turns:
                raise
            self.interruption = interruption

    def warm_up(self) -> None:
        """Run each program once without counting the run.

        With the method "auto", compared programs are traced to find out whether they conflict, for
        example over a file or a server. If they do, they never run at the same time. With a
        revision, raises UsageError unless each side has run its own code.
        """
        old, new, conflict = Footprint(), Footprint(), ""
        for group in sorted(self.groups, key=lambda one: one in self._compared_groups)[::-1]:
            seeks_conflict = self._method == "auto" and group in self._duet_groups
            if self.revision and group in self._compared_groups:
                first, last = self._trace_sides(self.revision, *group)
                old, new = old.joined(first.whole), new.joined(last.whole)
                warm_ups = {group[0].name: first, group[1].name: last}
                conflict = find_conflict(warm_ups, self._work.resolve(), str(self.revision.tree))
            elif seeks_conflict:
                conflict = self._find_conflict(group)
            else:
                for program in group:
                    program.warm_ups.append(self._run_alone(program, "warm-up", ""))
            if seeks_conflict and conflict:
                self._end_duets(conflict)
        if self.revision:
            check_sides(self.revision, old, new)
            self.uses_a_change = uses_a_change(self.revision, old, new)
        runs = (program.warm_ups[0] for group in self.groups for program in group)
        self._round_seconds = sum(run.measurement.wall for run in runs)

    def _trace_sides(self, revision: Revision, old: Program, new: Program) -> tuple[WarmUp, WarmUp]:
        """Warm up the working tree, and then the revision with the files that it needs.

        The revision first runs without the files that the working tree has only checked for, so
        that it writes them itself if they are results. A second warm-up shows if they are reused.
        """
        last = self._trace(new, "look")
        revision.supply(last, new.paths)
        first = self._trace(old, "read")
        written = set(filter(os.path.exists, first.run.written | last.run.written))
        if revision.add_seen(last.whole) or written:
            old.warm_ups, new.warm_ups = [], []
            last, first = self._trace(new, "look"), self._trace(old, "look")
            for warm_up in (last, first):
                check_repeats(revision, written, warm_up)
        return first, last

    def _find_conflict(self, group: Sequence[Program]) -> str:
        """Warm the programs up, and return why they cannot run at once, or "". The files that they
        read are traced in a second run, and only if one of them has changed some."""
        work = self._work.resolve()
        for verb in ("", "read"):
            warm_ups = {one.name: self._trace(one, verb) for one in group}
            conflict = find_conflict(warm_ups, work, None)
            if conflict or not any(changes_files(one, work) for one in warm_ups.values()):
                break
        return conflict

    def _trace(self, program: Program, verb: str) -> WarmUp:
        """Warm a program up under the tracer, and return what it has used. `verb` is that of
        `traced_command`."""
        name, footprints = f"warm-up{program.label}", [Footprint()]
        self._progress(name)

        def measure(launch: Launch) -> Measurement:
            result = launch.folder / f"footprint-{len(footprints)}"
            command = traced_command(launch.command, result, verb)
            cost = self._measure(launch._replace(command=command, is_shell=False))
            footprints.append(found := read_footprint(result))
            return cost._replace(cpu=found.cpu, code=found.code)

        try:
            with run_folder(self._work) as folder:
                program.set_up(folder, measure)
                preparation, launch = footprints[-1], program.prepare(folder, in_duet=False)
                cost = measure(launch._replace(watches=[TreeSampler(proportional=True)]))
                run = Run(name, cost, program.read_output(name, folder, cost), [], [])
        except EngineError:
            if not (preparation := footprints[-1]).gap:
                raise
            run = self._run_alone(program, "warm-up", "")  # the tracer may be the cause
        program.warm_ups.append(run)
        program.has_inflated_warm_up |= footprints[-1].is_inflated
        return WarmUp(
            preparation, footprints[-1], max(run.measurement.tree, run.measurement.largest)
        )

    def _measure(self, launch: Launch) -> Measurement:
        return measure_alone(launch, launchers=self._launchers)

    def play(self, total: int | None, *, with_turns: bool = True) -> None:
        """Run one more round. Its runs are recorded only after all of them have ended.

        The programs first run together on one core, if the benchmark uses that method. Then each
        runs alone on all cores. With `with_turns` false, this second part is skipped if the first
        is in use. `total` is the planned number of rounds, if known, for the progress line.
        """
        purpose, left, begin = f"round {self.finished + 1}", "", time.monotonic()
        if total is not None:
            purpose += f" of {total}"
            left = f", about {format_duration(self._round_seconds * (total - self.finished))} left"
        duets = self._play_duets(purpose, left)
        turns = {}
        if with_turns or not self.has_duets:
            for group in rotated(self.groups, self.turns):
                for program in rotated(group, self.turns):
                    turns[program] = self._run_alone(program, purpose, left)
        for program, run in duets.items():
            program.duets.append(run)
        for program, run in turns.items():
            if program.turns:
                program.turns[-1].samples.clear()  # only the last run is plotted
            program.turns.append(run)
        self.finished = self.finished + 1 if self.has_duets else self.turns
        self._round_seconds = time.monotonic() - begin

    def _show(self, text: str) -> None:
        is_quick = self.finished >= 2 and self._round_seconds < QUICK_ROUND_SECONDS
        if not is_quick or (self.finished + 1) % QUICK_ROUNDS_SHOWN == 0:
            self._progress(text)

    def _run_alone(self, program: Program, purpose: str, left: str) -> Run:
        """Run and measure one program by itself, on all cores."""
        name = purpose + program.label
        self._show(name + left)
        memory, threads = TreeSampler(proportional=True), ThreadSampler(in_duet=False)
        watches: list[Watch] = [memory, threads] if program.samples_threads else [memory]
        with run_folder(self._work) as folder:
            program.set_up(folder, self._measure)
            launch = program.prepare(folder, in_duet=False)
            cost = self._measure(launch._replace(watches=() if program.is_short else watches))
            output = program.read_output(name, folder, cost)
        program.is_short = cost.wall - cost.queued < SHORT_SECONDS
        return Run(name, cost, output, memory.samples, threads.intervals(cost))

    def _play_duets(self, purpose: str, left: str) -> dict[Program, Run]:
        """Run the compared versions of each program at the same time on one core, and return the
        runs by program.

        With the method "auto", a failure or an output that differs from the warm-up's makes the
        benchmark give up such simultaneous runs for good. The result is then empty.
        """
        runs: dict[Program, Run] = {}
        for group in self._duet_groups:
            self._show(f"{purpose}, duet{left}")
            try:
                runs.update(zip(group, self._duet(group, purpose), strict=True))
            except EngineError as error:
                if self._method == "duet":
                    raise
                self._end_duets(f"a duet failed ({str(error).rstrip('.')})")
                return {}
        for program, run in runs.items():
            if self._method == "auto" and (changed := find_difference([*program.warm_ups, run])):
                self._end_duets(changed)
                return {}
        return runs

    def _duet(self, group: Sequence[Program], purpose: str) -> list[Run]:
        alone = [program.warm_ups[0].measurement for program in group]
        timeout = HANG_SECONDS + HANG_FACTOR * sum(max(cost.wall, cost.cpu) for cost in alone)
        samplers, launches, runs = [ThreadSampler(in_duet=True) for _ in group], [], []
        with ExitStack() as stack:
            for program, sampler in zip(group, samplers, strict=True):
                program.set_up(folder := stack.enter_context(run_folder(self._work)), self._measure)
                launch = program.prepare(folder, in_duet=True)
                watches = [] if program.samples_threads else [sampler]
                launches.append(launch._replace(watches=watches))
            costs = measure_duet(launches, self.finished, timeout, self._launchers)
            for program, launch, sampler, cost in zip(
                group, launches, samplers, costs, strict=True
            ):
                name = f"duet of {purpose}{program.label}"
                if cost.timed_out:
                    raise EngineError(f"The {name} has not ended in {format_duration(timeout)}.")
                output = program.read_output(name, launch.folder, cost)
                runs.append(Run(name, cost, output, [], sampler.intervals(cost)))
        return runs

    def _end_duets(self, obstacle: str) -> None:
        for group in self._duet_groups:
            for program in group:
                program.duets.clear()
        self.obstacle, self._duet_groups = obstacle, []


@contextmanager
def run_folder(work: Path) -> Iterator[Path]:
    """Create the folder of one run, and remove it afterwards."""
    with TemporaryDirectory(prefix="run-", dir=work) as folder:
        yield Path(folder)


def digest_of(path: Path) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()


def find_difference(runs: Sequence[Run]) -> str:
    """Compare each run's output files and counters with those of the first run. Return a phrase
    that describes the first difference and names the two runs, or "" if there is none."""
    first, *others = runs
    expected = first.output
    for run in others:
        files = sorted(name for name, _ in expected.digests.items() ^ run.output.digests.items())
        if files or expected.summary.get("counters") != run.output.summary.get("counters"):
            what = f"{files[0]} differs" if files else "the counters differ"
            return f"{what} between the {first.name} and the {run.name}"
    return ""
