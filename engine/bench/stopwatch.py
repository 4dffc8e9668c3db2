"""Stopwatch for whole commands, started as by a shell, and the order of their rounds.

Figures of different hours cannot be compared, but those of the same rounds can. In each *round*
every competitor runs once, after one run of each that warms byte code and page cache.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import psutil

from engine.errors import EngineError
from engine.record import Record
from engine.runtime.system import descendants_of, is_in_disk_wait, proportional_memory_of

T = TypeVar("T")
Watch = Callable[[psutil.Process], float | None]
"""Observer of a run: the launcher, whose child is the command -> seconds until the next call."""

LAUNCHER = Path(__file__).with_name("stopwatch_process.py")
FOREIGN_WALL_MIN = 0.25
"""Below this duration, the kernel's ticks of 10 ms are too coarse to measure other processes."""
SAMPLE_SECONDS = 0.01
SAMPLE_SHARE = 0.02
"""Part of a core that sampling may take from a timed run; five times that with states."""
SAMPLES_PER_RUN = 200
"""A run is sampled less often the longer it lasts, but at least about this many times."""


class Measurement(Record):
    """One run of a command, in seconds and bytes."""

    wall: float
    """Time from before the command's start to after its exit."""
    user: float
    system: float
    """CPU time of all its processes, orphans included."""
    largest: int
    """Peak RSS of the largest process: exact, from the kernel."""
    tree: int
    """Sampled peak of the memory of all processes, as its `TreeSampler` counts it; or 0."""
    foreign: float | None
    """Cores that other programs used meanwhile."""
    code: int
    timed_out: bool
    left_behind: int
    started_at: float = 0.0
    """Time of `time.monotonic`."""

    @property
    def cpu(self) -> float:
        return self.user + self.system


class TreeSample(Record):
    """State of a command's processes at a time of `time.monotonic`."""

    at: float
    resident: int
    in_disk_wait: frozenset[int]
    """Processes with a thread in an uninterruptible wait."""


class TreeSampler:
    """`Watch` that samples the memory of a command's processes, and optionally their states.

    It sums their RSS, or with `proportional` their PSS, which counts shared pages once.
    """

    def __init__(self, *, states: bool = False, proportional: bool = False) -> None:
        self.samples: list[TreeSample] = []
        self._states, self._proportional = states, proportional

    def __call__(self, launcher: psutil.Process) -> float:
        cpu_before, now = time.thread_time(), time.monotonic()
        resident, waiting = 0, set()
        for pid in descendants_of(launcher.pid):
            with suppress(psutil.Error, OSError):  # the process has ended meanwhile
                pss = proportional_memory_of(pid) if self._proportional else 0
                resident += pss or psutil.Process(pid).memory_info().rss
                if self._states and is_in_disk_wait(pid):
                    waiting.add(pid)
        self.samples.append(TreeSample(now, resident, frozenset(waiting)))
        cost, elapsed = time.thread_time() - cpu_before, now - self.samples[0].at
        share = 5 * SAMPLE_SHARE if self._states else SAMPLE_SHARE
        # The first samples are the most costly, and must not make a short run go unobserved.
        return max(SAMPLE_SECONDS, min(cost / share, elapsed / 2), elapsed / SAMPLES_PER_RUN)


def measure(
    command: Sequence[str],
    folder: Path,
    environment: Mapping[str, str],
    *,
    timeout: float = 0.0,
    watch: Watch | None = None,
) -> Measurement:
    """Run a command to its end, and leave its output in `folder`/stdout and `folder`/stderr."""
    streams = [str(folder / "stdout"), str(folder / "stderr")]
    launch = [sys.executable, "-I", "-S", str(LAUNCHER), str(timeout), *streams, *command]
    before, begin = _foreign_seconds(), time.monotonic()
    with subprocess.Popen(launch, stdout=subprocess.PIPE, env=environment) as launcher:
        assert launcher.stdout is not None
        try:
            process, pause, result = psutil.Process(launcher.pid), 0.0, select.poll()
            result.register(launcher.stdout, select.POLLIN)
            while watch is not None and not result.poll(1000 * pause):
                pause = watch(process) or 0.0
            text = launcher.stdout.read()
        except BaseException:
            launcher.terminate()
            launcher.wait()
            raise
    if not text:
        raise EngineError(f"{command[0]} could not be started and measured: see the lines above.")
    cost = json.loads(text)
    foreign = max(0.0, _foreign_seconds() - before) / (time.monotonic() - begin)
    samples = watch.samples if isinstance(watch, TreeSampler) else []
    return Measurement(
        **cost,
        tree=max((sample.resident for sample in samples), default=0),
        foreign=foreign if cost["wall"] >= FOREIGN_WALL_MIN else None,
    )


def _foreign_seconds() -> float:
    """Return the CPU time of the machine, without this process and its finished children."""
    times = psutil.cpu_times()
    busy = sum(times) - times.idle - getattr(times, "iowait", 0.0)
    return float(busy - sum(os.times()[:4]))


def rotated(items: Sequence[T], turn: int) -> list[T]:
    """Return the order of a round. It rotates, so that no competitor always follows the heaviest
    one, which may leave the disk busy."""
    first = turn % len(items)
    return [*items[first:], *items[:first]]


def last_lines(path: Path, lines: int = 3) -> str:
    """Return the last lines of an output file, for a message."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 4096))
            text = file.read().decode(errors="replace").strip()
    except FileNotFoundError:
        return ""
    return " / ".join(text.splitlines()[-lines:])[-400:]
