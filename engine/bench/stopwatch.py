"""Stopwatch for whole commands: measures their elapsed time, CPU time and memory.

A machine's speed drifts, so only figures from the same rounds can be compared. In each *round*
every compared command runs once. Before the first round, one run of each warms the byte code and
page caches.

In a *duet*, the commands run at the same time on one core. A slowdown of that core affects them
all, so the ratio of their CPU times varies far less than if they run one after the other.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.record import Record
from engine.runtime.system import (
    CAN_PIN,
    allowed_cores,
    descendants_of,
    is_in_disk_wait,
    pin_thread,
    proportional_memory_of,
)

Watch = Callable[[psutil.Process], float | None]
"""Observer that is called repeatedly during a run. It receives the launcher process, whose child is
the measured command, and returns the seconds until its next call."""

LAUNCHER = Path(__file__).with_name("stopwatch_process.py")
STOP_STEP = "kill -s STOP $$; "
FOREIGN_WALL_MIN = 0.25
"""Shortest run, in seconds, for which the CPU use of other programs is reported. The kernel counts
it in ticks of 10 ms, which is too coarse for shorter runs."""
SAMPLE_SECONDS = 0.01
SAMPLE_SHARE = 0.02
"""Share of a core that sampling may use during a timed run. Five times as much is allowed if disk
waits are sampled too."""
SAMPLES_PER_RUN = 200
"""A run is sampled less often the longer it lasts, but at least about this many times."""


class Measurement(Record):
    """The measured cost of one run of a command. Times are in seconds, and sizes in bytes."""

    wall: float
    """Time from before the command's start to after its exit. Like `cpu`, it leaves out the start
    of a shell."""
    cpu: float
    """CPU time of all processes of the command, orphans included."""
    largest: int
    """Peak RSS of the largest process: exact, from the kernel."""
    tree: int
    """Peak memory of all the command's processes together, as sampled by a `TreeSampler`; 0 without
    one."""
    foreign: float | None
    """Mean number of cores that other programs used during the run; None if the run was too short
    to tell."""
    code: int
    timed_out: bool
    left_behind: int
    started_at: float = 0.0
    """Reading of `time.monotonic` at the command's start."""
    read: int | None = None
    written: int | None = None
    """Bytes that the command wrote to files and pipes; `read` counts its reads likewise. Both are
    None on macOS."""
    inherited: int = 0
    """Peak RSS of the launcher, the process that starts the command. Linux passes it on to the
    command, so the command's own peak RSS, `largest`, is never reported as smaller."""
    lingered: float = 0.0
    """Seconds for which processes that the command had started kept running after its exit."""
    queued: float = 0.0
    """Part of `wall` in which the command's first thread waited for a core, or the launcher did
    before it noticed the exit; 0 on macOS."""


class ProcessSample(Record):
    """The CPU seconds that one process has used so far, and its bytes of memory."""

    pid: int
    name: str
    cpu: float
    resident: int


class TreeSample(Record):
    """State of a command's processes at a time of `time.monotonic`."""

    at: float
    resident: int
    in_disk_wait: frozenset[int]
    """Processes with a thread in an uninterruptible wait."""
    processes: tuple[ProcessSample, ...] = ()


class TreeSampler:
    """Observer (a `Watch`) that samples the CPU time and memory of all processes of a command. With
    `states` it also records which of them wait for the disk.

    It sums their RSS, or with `proportional` their PSS, which counts shared pages once.
    """

    def __init__(self, *, states: bool = False, proportional: bool = False) -> None:
        self.samples: list[TreeSample] = []
        self._states, self._proportional = states, proportional

    def __call__(self, launcher: psutil.Process) -> float:
        cpu_before, now = time.thread_time(), time.monotonic()
        processes, waiting = [], set()
        for pid in descendants_of(launcher.pid):
            with suppress(psutil.Error, OSError):  # the process has ended meanwhile
                pss = proportional_memory_of(pid) if self._proportional else 0
                process = psutil.Process(pid)
                with process.oneshot():
                    cpu, memory = sum(process.cpu_times()[:2]), pss or process.memory_info().rss
                    processes.append(ProcessSample(pid, process.name(), cpu, memory))
                if self._states and is_in_disk_wait(pid):
                    waiting.add(pid)
        resident = sum(process.resident for process in processes)
        self.samples.append(TreeSample(now, resident, frozenset(waiting), tuple(processes)))
        cost, elapsed = time.thread_time() - cpu_before, now - self.samples[0].at
        share = 5 * SAMPLE_SHARE if self._states else SAMPLE_SHARE
        # The first samples are the most costly, and must not make a short run go unobserved.
        return max(SAMPLE_SECONDS, min(cost / share, elapsed / 2), elapsed / SAMPLES_PER_RUN)


class Launch(Record):
    """A command to measure. Its output goes to `folder`/stdout and `folder`/stderr."""

    command: Sequence[str]
    folder: Path
    environment: Mapping[str, str]
    watches: Sequence[Watch] = ()
    cwd: Path | None = None
    is_shell: bool = False
    """True if the command is a shell, with its script as the last argument."""


class Launchers(Closeable):
    """The helper processes that run and measure commands. They are reused, since starting one takes
    longer than many commands do."""

    def __init__(self) -> None:
        self._processes: dict[int | None, subprocess.Popen[bytes]] = {}

    def get(self, seat: int | None) -> subprocess.Popen[bytes]:
        """Return the launcher for commands that run alone (None), or for one seat of a duet.

        It is outside this process's group, so that it survives a kill of the group and can still
        end its command. In a duet it has its own session, since Linux may divide a core's time by
        session.
        """
        if seat not in self._processes:
            self._processes[seat] = subprocess.Popen(
                [sys.executable, "-I", "-S", str(LAUNCHER)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                process_group=0 if seat is None else None,
                start_new_session=seat is not None,
            )
        return self._processes[seat]

    def close(self) -> None:
        """End the launchers, and the commands that they still run."""
        with suppress(BrokenPipeError), ExitStack() as stack:
            while self._processes:
                stack.enter_context(self._processes.popitem()[1]).terminate()


def measure(
    command: Sequence[str],
    folder: Path,
    environment: Mapping[str, str],
    *,
    timeout: float = 0.0,
    watch: Watch | None = None,
) -> Measurement:
    """Run a command to its end, and leave its output in `folder`/stdout and `folder`/stderr."""
    return measure_alone(Launch(command, folder, environment, [watch] if watch else []), timeout)


def measure_alone(
    launch: Launch, timeout: float = 0.0, launchers: Launchers | None = None
) -> Measurement:
    """Run and measure one command, which may use all cores. A `timeout` of 0 means no limit."""
    return _measure([launch], None, timeout, launchers)[0]


def measure_duet(
    launches: Sequence[Launch], turn: int, timeout: float = 0.0, launchers: Launchers | None = None
) -> list[Measurement]:
    """Run and measure several commands at the same time on one core. `turn`, the number of the
    round, selects the core and the order in which they start."""
    return rotated(_measure(rotated(launches, turn), duet_core(turn), timeout, launchers), -turn)


def duet_core(turn: int) -> int:
    """Return the core on which the commands of round `turn` run together. It depends on the pid
    too, so that benchmarks that run side by side tend to use different cores."""
    return rotated(sorted(allowed_cores()), os.getpid() + turn)[0]


def pin_processes(pids: Iterable[int], core: int) -> None:
    """Restrict all threads of those of these processes that still run to one core."""
    for pid in pids if CAN_PIN else ():
        with suppress(psutil.NoSuchProcess):
            for thread in psutil.Process(pid).threads():
                with suppress(ProcessLookupError):
                    pin_thread(thread.id, {core})


def _measure(
    launches: Sequence[Launch], core: int | None, timeout: float, launchers: Launchers | None
) -> list[Measurement]:
    if launchers is None:
        with Launchers() as own:
            return _measure(launches, core, timeout, own)
    before, begin = _foreign_seconds(), time.monotonic()
    try:
        used = [launchers.get(None if core is None else seat) for seat in range(len(launches))]
        for launch, launcher in zip(launches, used, strict=True):
            _request(launcher, launch, core, timeout)
        texts = _watch_until_done(launches, used)
    except BaseException:
        launchers.close()
        raise
    costs = list(map(_measurement, launches, texts))
    foreign = _foreign_seconds() - before - sum(cost.cpu for cost in costs)
    cores = max(0.0, foreign) / (time.monotonic() - begin)
    return [one._replace(foreign=cores) if one.wall >= FOREIGN_WALL_MIN else one for one in costs]


def _request(
    launcher: subprocess.Popen[bytes], launch: Launch, core: int | None, timeout: float
) -> None:
    """Ask a launcher to run a command. A shell stops itself before its script, so that the launcher
    can start the clocks there."""
    *command, last = launch.command
    request = {
        "command": [*command, STOP_STEP + last if launch.is_shell else last],
        "stops_itself": launch.is_shell,
        "environment": dict(launch.environment),
        "cwd": str(launch.cwd or Path.cwd()),
        "cores": [] if core is None else [core],
        "timeout": timeout,
        **{name: str(launch.folder.absolute() / name) for name in ("stdout", "stderr")},
    }
    assert launcher.stdin is not None
    with suppress(BrokenPipeError):  # the launcher has ended, and gives no measurement
        launcher.stdin.write(json.dumps(request).encode() + b"\n")
        launcher.stdin.flush()


def _watch_until_done(
    launches: Sequence[Launch], launchers: Sequence[subprocess.Popen[bytes]]
) -> list[bytes]:
    """Call the observers of each command, such as its memory sampler, at the intervals that they
    request, until all commands have ended. Return what each of the `launchers` has printed: the
    measurement of its command."""
    pipes = [launcher.stdout for launcher in launchers if launcher.stdout]
    processes = [psutil.Process(launcher.pid) for launcher in launchers]
    running = {pipe.fileno(): index for index, pipe in enumerate(pipes)}
    due = {(index, watch): 0.0 for index, one in enumerate(launches) for watch in one.watches}
    results = select.poll()
    for fd in running:
        results.register(fd, select.POLLIN)
    while due:
        index, watch = min(due, key=due.__getitem__)
        ready = results.poll(1000 * max(0.0, due[index, watch] - time.monotonic()))
        for fd, _ in ready:
            results.unregister(fd)
            due = {key: at for key, at in due.items() if key[0] != running[fd]}
        if not ready:
            due[index, watch] = (watch(processes[index]) or 0.0) + time.monotonic()
    return [pipe.readline() for pipe in pipes]


def _measurement(launch: Launch, text: bytes) -> Measurement:
    if not text:
        program = launch.command[0]
        raise EngineError(f"{program} could not be started and measured: see the lines above.")
    cost = json.loads(text)
    samplers = [watch for watch in launch.watches if isinstance(watch, TreeSampler)]
    executed_at = cost.pop("executed_at")  # until then, the command has the launcher's memory
    samples = [sample for one in samplers for sample in one.samples if sample.at >= executed_at]
    return Measurement(**cost, tree=max((one.resident for one in samples), default=0), foreign=None)


def _foreign_seconds() -> float:
    """Return the seconds for which the usable cores have been busy, minus the CPU time of this
    process. The time of guests is part of `user` and `nice`."""
    times, allowed = psutil.cpu_times(percpu=True), allowed_cores()
    times = [one for core, one in enumerate(times) if core in allowed] or times
    left_out = ("idle", "iowait", "guest", "guest_nice")
    busy = sum(sum(one) - sum(getattr(one, name, 0.0) for name in left_out) for one in times)
    return float(busy - time.process_time())


def rotated[T](items: Sequence[T], turn: int) -> list[T]:
    """Return `items` rotated left by `turn`, as the order for that round. The order changes so that
    no program always runs right after the heaviest one, which may leave the disk busy."""
    first = turn % len(items)
    return [*items[first:], *items[:first]]


def last_lines(path: Path, lines: int = 3) -> str:
    """Return the last lines of an output file, for a message. Indented lines, such as those of a
    stack, are left out."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 4096))
            text = file.read().decode(errors="replace").strip()
    except FileNotFoundError:
        return ""
    return " / ".join([line for line in text.splitlines() if line[:1].strip()][-lines:])[-400:]
