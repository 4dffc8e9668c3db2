"""Harness that measures whole processes side by side, in interleaved rounds.

Figures of different hours or computers cannot be compared, but the ratio of two medians from the
same rounds can. In each *round* every competitor runs once, in an order that rotates, so that none
always follows the heaviest one. Before the rounds each competitor runs once without being counted.
This run warms byte code and page cache, and only in this run the memory of the process tree is
sampled, because sampling takes CPU time from the measured processes.

Every workload has the same four steps, and the last one checks the output of every run: `prepare`
(build programs, warm caches), `generate` (inputs and expected outputs), `execute`, `verify`.

Measurements of a command, started as by a shell:

* wall: from before spawn to after the exit of the command;
* CPU: user + system time of all its processes, orphans included;
* peak RSS of the largest process: exact, from the kernel;
* peak RSS of the tree: sampled, shared pages counted once for each process;
* foreign: cores that other processes used meanwhile. Runs above 0.2 are dropped from the medians if
  at least half of the runs were below; otherwise all are kept and the row is marked.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import psutil
from system_info import ROOT, describe, environment, filesystem

T = TypeVar("T")
HERE = ROOT / "benchmarks"
SAMPLE_SECONDS = 0.01
SAMPLE_SECONDS_MAX = 0.25
"""A long run is sampled less often, since its first run may be the only one that is measured."""
FOREIGN_MAX = 0.2
FOREIGN_WALL_MIN = 0.25
"""Below this duration, the kernel's ticks of 10 ms are too coarse to measure other processes."""
IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs")


class Measurement(NamedTuple):
    """Measurement of one run of a command, in seconds and bytes."""

    wall: float
    user: float
    system: float
    largest: int
    tree: int
    """0 if it was not sampled."""
    foreign: float | None
    code: int
    timed_out: bool
    left_behind: int

    @property
    def cpu(self) -> float:
        return self.user + self.system


class Result(NamedTuple):
    """Measurements of a competitor on one workload. The first, sampled run is separate."""

    name: str
    kind: str
    workers: int
    bytes: int
    first: Measurement
    turns: tuple[Measurement, ...]
    answer: str
    """ "equal", "n/a", or how the output differs."""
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


class Workload:
    """Base class of the benchmarks, with their steps in the order of the calls."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        self.options, self.work = options, work
        self.wrong: list[str] = []
        """Descriptions of wrong outputs of the engine, a sentence for each."""

    def prepare(self) -> None:
        """Build programs and warm caches."""

    def generate(self) -> None:
        """Create inputs and expected outputs."""

    def execute(self) -> None:
        raise NotImplementedError

    def verify(self) -> list[str]:
        """Return one sentence for each wrong output of engine. Load generators check the responses
        themselves, and end with an error."""
        return self.wrong

    def report(self) -> dict[str, Any]:
        """Return the results as JSON values."""
        raise NotImplementedError


def run_workload(workload: Workload) -> int:
    """Run the four steps. Returns the exit code."""
    workload.prepare()
    workload.generate()
    workload.execute()
    progress("")
    wrong = workload.verify()
    for sentence in wrong:
        print(f"WRONG ANSWER: {sentence}", file=sys.stderr)
    return 1 if wrong else 0


def run_and_report(
    name: str,
    workload: type[Workload],
    options: argparse.Namespace,
    show: Callable[[dict[str, Any], dict[str, Any]], None],
) -> int:
    """Run a benchmark on a real disk, write its results to `name`.json, and show them with the
    description of the machine. Returns the exit code."""
    with work_folder(options.folder, name) as work:
        running = workload(options, work)
        code = run_workload(running)
        report, machine = running.report(), describe(work)
    save_report(options.folder / f"{name}.json", machine, report)
    show(report, machine)
    return code


def save_report(path: Path, machine: dict[str, Any], report: dict[str, Any]) -> None:
    path.write_text(json.dumps({"machine": machine, **report}, indent=1, default=str) + "\n")


SUMMARY = ("when", "cpu", "cores", "load", "system", "filesystem", "python", "commit", "versions")


def print_machine(machine: dict[str, Any], names: Iterable[str] = SUMMARY) -> None:
    """Print these parts of the description of a machine."""
    for name in names:
        print(f"* {name}: {machine[name]}")


def print_computer(ending: str = "") -> None:
    """Print the description of this computer in two lines, for benchmarks that use no disk."""
    found = describe(Path(tempfile.gettempdir()))
    load = ", ".join(f"{one:.2f}" for one in found["load"])
    print(f"{found['cpu']}, {found['cores']} cores, load {load}; {found['system']}")
    print(f"{found['python']}, commit {found['commit']}, {found['when']}{ending}")


# --- the environment -----------------------------------------------------------------------------


def engine_command() -> list[str]:
    """Return the command `engine` beside this interpreter, as a user's shell finds it."""
    script = Path(sys.executable).parent / "engine"
    return [str(script)] if script.exists() else [sys.executable, "-m", "engine_cmd.main"]


def warm_bytecode() -> None:
    """Compile all modules of engine, so that no measured run has to."""
    folders = [str(ROOT / "engine"), str(ROOT / "cmd")]
    command = [sys.executable, "-m", "compileall", "-q", *folders]
    subprocess.run(command, check=False, env=environment(), cwd=ROOT)


def read_all(paths: Iterable[str | Path]) -> None:
    """Read files into the page cache, which may have dropped them between runs."""
    block = bytearray(1 << 20)
    for path in paths:
        with open(path, "rb", buffering=0) as file:
            while file.readinto(block):
                pass


def evict(paths: Iterable[str | Path]) -> bool:
    """Drop files from the page cache. Returns False where this is not supported."""
    if not hasattr(os, "posix_fadvise"):
        return False
    for path in paths:
        fd = os.open(path, os.O_RDONLY)
        try:
            os.fsync(fd)  # only clean pages can be dropped
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)
    return True


def exit_once(number: int, _frame: object) -> None:
    """Exit by an exception, so that servers are stopped and folders removed. A repeated signal does
    not interrupt that."""
    signal.signal(number, lambda *_: None)
    sys.exit(128 + number)


@contextmanager
def work_folder(folder: Path, name: str) -> Iterator[Path]:
    """Create a temporary folder below `folder`, and remove it at the end. Exit if it is in memory,
    where syncs take no time."""
    folder.mkdir(parents=True, exist_ok=True)
    kind = filesystem(folder)
    if kind in IN_MEMORY:
        raise SystemExit(f"{folder} is on {kind}, in memory: choose another --folder.")
    signal.signal(signal.SIGTERM, exit_once)
    with tempfile.TemporaryDirectory(prefix=f"{name}-", dir=folder.resolve()) as work:
        yield Path(work)


# --- command line and waiting --------------------------------------------------------------------


def make_parser(doc: str | None, rounds: int) -> argparse.ArgumentParser:
    """Return a parser with the options that the benchmarks on real disks share."""
    parser = argparse.ArgumentParser(description=(doc or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=rounds)
    parser.add_argument("--folder", type=Path, default=HERE / "out", help="on a real disk")
    return parser


def parse_counts(text: str) -> tuple[int, ...]:
    """Parse comma-separated numbers."""
    return tuple(map(int, text.split(",")))


def parse_names(known: Sequence[str], text: str) -> tuple[str, ...]:
    """Parse comma-separated names of `known`, or "all"."""
    names = tuple(known) if text == "all" else tuple(name for name in text.split(",") if name)
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"there is no {name!r}; there are {', '.join(known)}")
    return names


def rotated(items: Sequence[T], turn: int) -> list[T]:
    """Return the items in an order that rotates from turn to turn, so that none always follows the
    heaviest one, which may leave the disk busy."""
    first = turn % len(items)
    return [*items[first:], *items[:first]]


def wait_until(what: str, condition: Callable[[], Any], seconds: float = 60.0) -> Any:
    """Return the first true result of `condition`. AssertionError after so many seconds."""
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.01)
    return found


# --- one run --------------------------------------------------------------------------------------


class Sampler:
    """Sampler of the peak of the total RSS of a process tree."""

    def __init__(self, root: int) -> None:
        self.root = psutil.Process(root)
        self.peak = 0

    def sample(self) -> None:
        try:
            tree = self.root.children(recursive=True)
        except psutil.NoSuchProcess:
            return
        total = 0
        for process in tree:
            try:
                total += process.memory_info().rss
            except psutil.Error:
                continue  # the process ended meanwhile
        self.peak = max(self.peak, total)


def system_busy_seconds() -> float:
    times = psutil.cpu_times()
    return float(sum(times) - times.idle - getattr(times, "iowait", 0.0))


def measure(
    command: Sequence[str],
    *,
    folder: Path,
    timeout: float,
    sampled: bool = False,
    extra: Mapping[str, str] | None = None,
    on_poll: Callable[[psutil.Process], None] | None = None,
) -> Measurement:
    """Run `command` to its end and leave its output in `folder`/stdout and `folder`/stderr.

    `on_poll` is called repeatedly with the launcher's process while the command runs.
    """
    launcher = [sys.executable, "-I", "-S", str(HERE / "measure_command.py"), str(timeout)]
    streams = [str(folder / "stdout"), str(folder / "stderr")]
    before, begin = system_busy_seconds(), time.monotonic()
    with subprocess.Popen(
        [*launcher, *streams, *command], stdout=subprocess.PIPE, env=environment(extra), text=True
    ) as process:
        peak = observe(process, sampled, on_poll)
        assert process.stdout is not None
        text = process.stdout.read()
    if process.returncode:
        raise SystemExit(f"Could not start {command[0]!r}: see the message above.")
    cost = json.loads(text)
    elapsed = time.monotonic() - begin
    busy = system_busy_seconds() - before - cost["user"] - cost["system"]
    known = cost["wall"] >= FOREIGN_WALL_MIN and not sampled
    return Measurement(**cost, tree=peak, foreign=max(0.0, busy / elapsed) if known else None)


def observe(
    process: subprocess.Popen[str], sampled: bool, on_poll: Callable[[psutil.Process], None] | None
) -> int:
    """Wait for the launcher. Returns the peak RSS of the process tree if `sampled`."""
    if on_poll is not None:
        root = psutil.Process(process.pid)
        while process.poll() is None:
            on_poll(root)
        return 0
    if not sampled:
        process.wait()
        return 0
    sampler = Sampler(process.pid)
    begin = time.monotonic()
    while True:
        try:
            interval = max(SAMPLE_SECONDS, (time.monotonic() - begin) / 50)
            process.wait(min(interval, SAMPLE_SECONDS_MAX))
            return sampler.peak
        except subprocess.TimeoutExpired:
            sampler.sample()


def last_lines(path: Path, lines: int = 3) -> str:
    """Return the last lines of an output file, for a message."""
    text = path.read_text(errors="replace").strip() if path.exists() else ""
    return " / ".join(text.splitlines()[-lines:])[-400:]


# --- rounds --------------------------------------------------------------------------------------


class Competitor(NamedTuple):
    """A program to measure. `command(folder)` writes its output below `folder`."""

    name: str
    kind: str
    """ "floor", "limit", "engine" or "peer"."""
    workers: int
    command: Callable[[Path], list[str]]
    check: Callable[[Path], str] | None = None
    """Compares the output in the folder. Returns "equal" or how it differs."""
    extra: Mapping[str, str] = MappingProxyType({})
    """Additional environment variables."""
    note: str = ""
    watch: Callable[[psutil.Process], None] | None = None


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
    cold: bool = False,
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
            evict(inputs) if cold else read_all(inputs)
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
    turn = measure(
        competitor.command(folder),
        folder=folder,
        timeout=rounds.timeout,
        sampled=sampled and competitor.watch is None,
        extra=competitor.extra,
        on_poll=competitor.watch,
    )
    answer = check_output(competitor, folder, turn)
    if outputs.get(competitor.name, "equal") in ("equal", "n/a"):
        outputs[competitor.name] = answer  # keep the first wrong output
    shutil.rmtree(folder)
    return turn


def check_output(competitor: Competitor, folder: Path, turn: Measurement) -> str:
    if turn.timed_out:
        return f"stopped after {turn.wall:.0f} s"
    if turn.code:
        message = last_lines(folder / "stderr") or last_lines(folder / "stdout")
        return f"failed with {turn.code}: {message}"
    return competitor.check(folder) if competitor.check else "n/a"


def progress(text: str) -> None:
    """Print a progress line that overwrites itself, if stderr is a terminal."""
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)
