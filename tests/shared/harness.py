"""Test harness for the real command line: starts it, finds its processes, kills them."""

from __future__ import annotations

import json
import random
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import accumulate
from pathlib import Path
from typing import Any

import psutil
from support import WATCHDOG, engine_command, is_running
from support import eventually as until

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
            self.process = subprocess.Popen(command, start_new_session=True, **streams)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def wait(self, seconds: float = WATCHDOG) -> int:
        return self.process.wait(seconds)

    def stdout(self) -> str:
        return self.out.read_text()

    def stderr(self) -> str:
        return self.err.read_text()

    def json(self) -> Any:
        return json.loads(self.stdout())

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

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def interrupt(self) -> None:
        self.process.send_signal(signal.SIGINT)


@contextmanager
def programs(folder: Path) -> Iterator[Callable[..., Program]]:
    """Return a function that starts programs; all of them, and their children, end with the
    block."""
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
        _, left = psutil.wait_procs(families, timeout=WATCHDOG)
        alive = list(filter(is_running, left))
        for process in alive:
            process.kill()
        assert not alive, f"left behind: {alive}"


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
