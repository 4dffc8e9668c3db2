"""Interleaved rounds of whole commands, timed with the stopwatch of `engine bench`.

Memory is sampled only in the first run of each competitor, which does not count for its time. Runs
during which other processes used more than 0.2 cores are dropped from the medians, as long as at
least half of the runs remain. Otherwise all are kept, and the row is marked.
"""

from __future__ import annotations

import shutil
import statistics
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from engine.bench.stopwatch import (
    Launch,
    Measurement,
    TreeSampler,
    Watch,
    last_lines,
    measure,
    measure_duet,
    rotated,
)
from harness.system_info import environment
from harness.workload import progress

FOREIGN_MAX = 0.2


class Result(NamedTuple):
    """Measurements of one competitor on one workload. `first` is the warm-up run, in which memory
    is sampled, and `turns` are the timed runs."""

    name: str
    kind: str
    workers: int
    bytes: int
    first: Measurement
    turns: tuple[Measurement, ...]
    answer: str
    """Result of checking the output: "equal", "n/a" if it is not checked, or a description of how
    it differs."""
    note: str = ""

    @property
    def counted(self) -> tuple[Measurement, ...]:
        """Return the runs that the medians are taken of; the first run if there are no others."""
        turns = self.turns or (self.first,)
        quiet = tuple(turn for turn in turns if (turn.foreign or 0) <= FOREIGN_MAX)
        return quiet if 2 * len(quiet) >= len(turns) else turns

    @property
    def wall(self) -> float:
        return statistics.median(turn.wall for turn in self.counted)

    @property
    def cpu(self) -> float:
        return statistics.median(turn.cpu for turn in self.counted)

    @property
    def foreign(self) -> float | None:
        known = [turn.foreign for turn in self.counted if turn.foreign is not None]
        return statistics.median(known) if known else None

    @property
    def largest(self) -> int:
        return max(turn.largest for turn in (self.first, *self.turns))

    @property
    def tree(self) -> int:
        return max(self.first.tree, self.largest)

    @property
    def failed(self) -> bool:
        return any(turn.code for turn in (self.first, *self.turns))


class Competitor(NamedTuple):
    """A program to measure. `command(folder)` writes its output below `folder`."""

    name: str
    kind: str
    """The role of the program: "engine"; "peer", another tool for the same work; "limit", a
    hand-tuned best case; or "floor", which does only an unavoidable part of the work."""
    workers: int
    command: Callable[[Path], list[str]]
    check: Callable[[Path], str] | None = None
    """Function that checks the output in a run's folder, and returns "equal" or how the output
    differs."""
    extra: Mapping[str, str] = MappingProxyType({})
    """Additional environment variables."""
    note: str = ""
    watch: Watch | None = None


class Rounds(NamedTuple):
    """Number of rounds and time limits."""

    number: int
    timeout: float = 300.0
    time_budget: float = 60.0
    """Maximum seconds for all runs of a competitor. Slower ones take part in fewer rounds, possibly
    only in the uncounted first run."""


def run_rounds(
    competitors: Sequence[Competitor],
    inputs: Sequence[Path],
    size: int,
    work: Path,
    rounds: Rounds,
) -> list[Result]:
    """Run all competitors in rounds over the same inputs. Returns one result for each, in this
    order."""
    first = {}
    turns: dict[str, list[Measurement]] = {competitor.name: [] for competitor in competitors}
    outputs: dict[str, str] = {}
    for competitor in competitors:
        progress(f"{competitor.name}: first run")
        read_all(inputs)
        first[competitor.name] = run_competitor(competitor, work, rounds, outputs, sampled=True)
    for turn in range(rounds.number if competitors else 0):
        for competitor in rotated(competitors, turn):
            if turn >= rounds_allowed(first[competitor.name], rounds):
                continue
            progress(f"round {turn + 1}/{rounds.number}: {competitor.name}")
            read_all(inputs)
            turns[competitor.name].append(run_competitor(competitor, work, rounds, outputs))
    progress("")
    return [
        Result(
            name=competitor.name,
            kind=competitor.kind,
            workers=competitor.workers,
            bytes=size,
            first=first[competitor.name],
            turns=tuple(turns[competitor.name]),
            answer=outputs[competitor.name],
            note=competitor.note,
        )
        for competitor in competitors
    ]


def rounds_allowed(first: Measurement, rounds: Rounds) -> int:
    """Return the number of rounds for a competitor, by the duration of its first run."""
    if first.code or first.timed_out:
        return 0
    return int(min(rounds.number, rounds.time_budget / max(first.wall, 1e-3)))


def run_competitor(
    competitor: Competitor,
    work: Path,
    rounds: Rounds,
    outputs: dict[str, str],
    sampled: bool = False,
) -> Measurement:
    folder = work / "run"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    command, variables = competitor.command(folder), environment(competitor.extra)
    watch = competitor.watch or (TreeSampler() if sampled else None)
    turn = measure(command, folder, variables, timeout=rounds.timeout, watch=watch)
    answer = check_output(competitor, folder, turn)
    if outputs.get(competitor.name, "equal") in ("equal", "n/a"):
        outputs[competitor.name] = answer  # keep the first wrong output
    shutil.rmtree(folder)
    return turn


def run_duet(pair: Sequence[Competitor], work: Path, turn: int, timeout: float) -> list[float]:
    """Run two competitors at once on one core, and return their CPU times. Exit if one of them
    fails or has a wrong output."""
    with tempfile.TemporaryDirectory(dir=work) as parent:
        launches = []
        for one in pair:
            folder = Path(tempfile.mkdtemp(dir=parent))
            launches.append(Launch(one.command(folder), folder, environment(one.extra)))
        runs = measure_duet(launches, turn, timeout)
        for one, launch, run in zip(pair, launches, runs, strict=True):
            if (answer := check_output(one, launch.folder, run)) != "equal":
                raise SystemExit(f"WRONG ANSWER: {one.name} in a duet: {answer}")
    return [run.cpu for run in runs]


def check_output(competitor: Competitor, folder: Path, turn: Measurement) -> str:
    if turn.timed_out:
        return f"stopped after {turn.wall:.0f} s"
    if turn.code:
        message = last_lines(folder / "stderr") or last_lines(folder / "stdout")
        return f"failed with {turn.code}: {message}"
    return competitor.check(folder) if competitor.check else "n/a"


def read_all(paths: Iterable[str | Path]) -> None:
    """Read files into the page cache, which may have dropped them between runs."""
    block = bytearray(1 << 20)
    for path in paths:
        with open(path, "rb", buffering=0) as file:
            while file.readinto(block):
                pass
