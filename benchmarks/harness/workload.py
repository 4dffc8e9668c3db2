"""Common parts of all benchmarks: their steps, options, work folder and saved results.

Every workload has the same four steps, and the last one checks the output of every run: `prepare`
(build programs, warm caches), `generate` (inputs and expected outputs), `execute`, `verify`.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import engine
import engine_cmd
from engine.bench.machine import IN_MEMORY, filesystem
from harness.system_info import ROOT, describe, environment
from harness.targets import Target, target_lines, target_values

HERE = ROOT / "benchmarks"


class Workload:
    """Base class of the benchmarks. Its methods are the steps, which run in this order: `prepare`,
    `generate`, `execute`, `verify`, `report`."""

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
    """Prepare, generate, execute and verify a benchmark. Return the exit code, which is 1 if an
    output was wrong."""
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


def run_parts(
    name: str,
    parts: Mapping[str, Callable[[argparse.Namespace, Path], Iterable[Target]]],
    options: argparse.Namespace,
) -> int:
    """Run a benchmark that consists of independent parts: call the functions that `--parts`
    selects, then save and print the targets that they yield. Return the exit code."""
    targets: list[Target] = []
    with work_folder(options.folder, name) as work:
        for part in options.parts:
            progress(part)
            (work / part).mkdir()
            targets += parts[part](options, work / part)
        machine = describe(work)
    save_report(options.folder / f"{name}.json", machine, {"goals": target_values(targets)})
    progress("")
    print(target_lines(targets), end="\n\n")
    print_machine(machine)
    return 0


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
    folders = filter(os.path.isdir, [*engine.__path__, *engine_cmd.__path__])
    command = [sys.executable, "-m", "compileall", "-q", *folders]
    subprocess.run(command, check=False, env=environment())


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
    """Handle a signal by raising SystemExit, so that servers are stopped and folders removed.
    Further signals of this kind are ignored, so they cannot interrupt that cleanup."""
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


def add_names(
    parser: argparse.ArgumentParser, flag: str, known: Iterable[str], default: str = "all"
) -> None:
    """Add an option that takes a comma-separated selection of the `known` names, or "all"."""
    names = tuple(known)
    about = f"of {','.join(names)}; all, or '' for none (default %(default)s)"
    parser.add_argument(flag, type=partial(parse_names, names), default=default, help=about)


def parse_names(known: Sequence[str], text: str) -> tuple[str, ...]:
    """Parse comma-separated names of `known`, or "all"."""
    names = tuple(known) if text == "all" else tuple(name for name in text.split(",") if name)
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"there is no {name!r}; there are {', '.join(known)}")
    return names


def progress(text: str) -> None:
    """Print a progress line that overwrites itself, if stderr is a terminal."""
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)
