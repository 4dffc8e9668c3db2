"""Test harness for the real command line: starts it, finds its processes, kills them.

A job recovers from the crash of a worker, so its result does not show one. Programs therefore run
with `faulthandler`, whose reports fail the test. A planted crash calls `faulthandler.disable()`.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import accumulate
from pathlib import Path
from typing import Any

import psutil
import pytest
from support import WATCHDOG, engine_command, is_running
from support import eventually as until

from engine.runtime.workers import supervisor
from engine.sansio import ProcessExited

__all__ = ["until"]
APPS = Path(__file__).parents[1] / "mapreduce/processes/apps"
BOOKS = (
    "pg-being_ernest",
    "pg-dorian_gray",
    "pg-frankenstein",
    "pg-grimm",
    "pg-huckleberry_finn",
    "pg-metamorphosis",
    "pg-sherlock_holmes",
    "pg-tom_sawyer",
)
"""The eight file names of MIT's labs, which the labs' apps expect."""


class Program:
    """A running `engine …`, whose output goes to files so that no pipe can fill."""

    def __init__(self, *arguments: object, folder: Path, code: str | None = None) -> None:
        self.arguments = [str(argument) for argument in arguments]
        number = len(list(folder.glob("program-*.out")))
        self.out = folder / f"program-{number}.out"
        self.err = folder / f"program-{number}.err"
        with open(self.out, "wb") as out, open(self.err, "wb") as err:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": err}
            command = engine_command(*arguments, code=code)
            variables = os.environ | {"PYTHONFAULTHANDLER": "1"}
            self.process = subprocess.Popen(
                command, env=variables, start_new_session=True, **streams
            )

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def wait(self) -> int:
        return self.process.wait(WATCHDOG)

    def stdout(self) -> str:
        return self.out.read_text()

    def stderr(self) -> str:
        return self.err.read_text()

    def json(self) -> Any:
        return json.loads(self.stdout())

    def announcement(self) -> Any:
        """Wait until a server has printed its JSON line, and return that."""
        until(lambda: self.stdout().endswith("\n") or not self.running, f"{self.arguments}")
        assert self.running, self.stdout() + self.stderr()
        return self.json()

    def succeed(self) -> Program:
        code = self.wait()
        assert code == 0, f"exit {code}: {self.stdout()}\n{self.stderr()}"
        return self

    def workers(self) -> list[psutil.Process]:
        """Return the living worker processes, oldest first."""
        found = []
        for process in self.family():
            try:
                if "engine: worker" in " ".join(process.cmdline()):
                    found.append(process)
            except psutil.NoSuchProcess:
                continue
        return sorted(found, key=lambda process: process.pid)

    def family(self) -> list[psutil.Process]:
        try:
            return list(filter(is_running, psutil.Process(self.pid).children(recursive=True)))
        except psutil.NoSuchProcess:
            return []

    def has_crashed(self) -> bool:
        """Return whether it or a descendant has died of a fatal signal, a job has gone on after an
        exception that ended one of its workers, or a process of a store has raised one."""
        errors = self.err.read_bytes()
        has_gone_on = self.arguments[:1] == ["mr"] and self.process.poll() in (0, -signal.SIGKILL)
        has_gone_on |= self.arguments[:1] in (["kv"], ["raft"], ["shards"], ["playground"])
        return b"Fatal Python error" in errors or (has_gone_on and b"Traceback (most" in errors)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def interrupt(self) -> None:
        self.process.send_signal(signal.SIGINT)


Start = Callable[..., Program]


@contextmanager
def programs(folder: Path) -> Iterator[Start]:
    """Return a function that starts programs; all of them, and their children, end with the
    block. A crash fails the block, even if that has raised an error."""
    started: list[Program] = []

    def start(*arguments: object, code: str | None = None) -> Program:
        program = Program(*arguments, folder=folder, code=code)
        started.append(program)
        return program

    try:
        yield start
    finally:
        families = [child for program in started for child in program.family()]
        for program in started:
            if program.running:
                program.kill()
        with suppress(pytest.fail.Exception):
            until(lambda: not any(map(is_running, families)))
        alive = list(filter(is_running, families))
        for process in alive:
            process.kill()
        problems = [f"left behind: {process}" for process in alive]
        for program in filter(Program.has_crashed, started):
            problems.append(f"a process of {program.arguments} has crashed:\n{program.stderr()}")
        assert not problems, "\n".join(problems)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Apply `programs` to the `tmp_path` of a test, in a module that imports this."""
    with programs(tmp_path) as start_program:
        yield start_program


@contextmanager
def checked_workers() -> Iterator[list[ProcessExited]]:
    """Fail the block if a worker of a job that this process coordinates dies of a fatal signal."""
    from engine.mapreduce.environments import forked_environment  # only for suites of jobs
    from engine.mapreduce.scheduling.failure_tracker import is_crash

    crashes: list[ProcessExited] = []

    def note(node: int, code: int) -> ProcessExited:
        if is_crash(code):
            crashes.append(ProcessExited(node, code))
        return ProcessExited(node, code)

    with pytest.MonkeyPatch.context() as patch:
        for module in (forked_environment, supervisor):
            patch.setattr(module, "ProcessExited", note)
        try:
            yield crashes
        finally:
            assert not crashes, f"workers have crashed: {crashes}"


def write_books(folder: Path, size: int = 60_000, seed: int = 1) -> list[Path]:
    """Write eight texts under the labs' names, with a small vocabulary and some non-ASCII
    letters."""
    paths = [folder / f"{name}.txt" for name in BOOKS]
    for path, text in zip(paths, _books(size, seed), strict=True):
        path.write_text(text)
    return paths


@cache
def _books(size: int, seed: int) -> list[str]:
    rng = random.Random(seed)
    letters = "abcdefghijklmnopqrstuvwxyzABCDEFGéüßЖяλ"
    words = ["".join(rng.choices(letters, k=rng.randint(1, 11))) for _ in range(3000)]
    cumulative = list(accumulate(1 / (rank + 2.7) for rank in range(len(words))))
    texts = []
    for _ in BOOKS:
        lines = []
        total = 0
        while total < size:
            line = " ".join(rng.choices(words, cum_weights=cumulative, k=rng.randint(3, 14)))
            lines.append(line + rng.choice(["", ".", ",", "!", "'s", " 1881"]))
            total += len(line.encode()) + 1
        texts.append("\n".join(lines) + "\n")
    return texts


def merged(out: Path) -> list[bytes]:
    """Return all lines of an output directory, sorted, as the labs compare them."""
    lines = [
        line for path in out.glob("mr-out-*") for line in path.read_bytes().split(b"\n") if line
    ]
    return sorted(lines)


def digest(out: Path) -> dict[str, bytes]:
    """Return the bytes of every output file and of the manifest."""
    return {path.name: path.read_bytes() for path in sorted(out.iterdir()) if path.is_file()}
