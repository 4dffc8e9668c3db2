"""Helpers that start a store with any build of engine, and measure its CPU time."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import psutil


def interpreters(against: str | None) -> list[str]:
    """Return a list with this interpreter, followed by that of `--against` if it is given."""
    return [sys.executable, against] if against else [sys.executable]


@contextmanager
def started_store(python: str, folder: Path, *flags: str, command: str = "kv") -> Iterator[str]:
    """Run `engine COMMAND up` with this interpreter, and stop the store at the end."""
    program = [python, "-P", "-m", "engine_cmd.main", command]
    run = partial(subprocess.run, check=True, stdout=subprocess.DEVNULL)
    run([*program, "up", "--detach", "--dir", str(folder), *flags])
    try:
        yield str(folder)
    finally:
        run([*program, "down", "--cluster", str(folder)])


def pids_of(folder: str) -> list[int]:
    """Return the pids of a store's replicas and supervisors, found as the processes whose arguments
    name a path in its folder."""
    return [
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if any(f"{folder}/" in f"{argument}/" for argument in process.info["cmdline"] or ())
    ]


def thread_seconds(pids: list[int]) -> float:
    """Return the CPU time of processes, more precisely than in clock ticks where Linux has it."""
    files = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    if not files:
        return sum([sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids])
    return sum([int(file.read_text().split()[0]) for file in files]) / 1e9
