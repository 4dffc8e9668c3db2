"""Estimate of a run's critical path: the time that it would take if no other program used the
cores.

The estimate includes the run's CPU work and its waits for timers, disk and network. It excludes the
time in which a thread was ready to run but got no core.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise, product

import psutil

from engine.bench.job_limits import TaskTime
from engine.bench.stopwatch import Measurement
from engine.record import Record
from engine.runtime.system import thread_states, waits_for_a_thread

SAMPLE_SECONDS = 0.003
TURN_SHARE, DUET_SHARE = 0.03, 0.08
"""Share of a core that the sampling of threads may use: for a program that runs alone, and for each
program of a duet (programs that share one core)."""
SAMPLES_PER_RUN = 1000
SAMPLES_MIN = 10
"""Minimum number of thread samples for a run. With fewer, its waiting time is estimated from its
elapsed time, its CPU time, and the time that its first thread waited for a core."""

Threads = Sequence[tuple[int, ...]]
"""A list of threads, each identified as in `system.thread_states`: by the pids from the launcher
down to its process, followed by its thread ID."""


class Interval(Record):
    """The time from one sample to the next, with the threads that were runnable at its start."""

    start: float
    end: float
    threads: Threads
    has_waiter: bool = False
    """Whether a sleeping thread may have been waiting for a timer, the disk or the network during
    the interval."""


class ThreadSampler:
    """Observer (a `Watch`) that samples which threads of a command are running or waiting for a
    core.

    The launcher process that times the command is sampled too, because on a busy machine it may
    notice the command's exit late.
    """

    def __init__(self, *, in_duet: bool) -> None:
        self._in_duet, self._cost = in_duet, 0.0
        self._samples: list[Interval] = []
        self._waiters: dict[int, bool] = {}

    def __call__(self, launcher: psutil.Process) -> float:
        cpu_before, now = time.thread_time(), time.monotonic()
        states = thread_states(launcher.pid)
        runnable = [path for path, state in states.items() if state == b"R"]
        # The paths of the launcher's own threads have two parts. In duets, tasks time their waits.
        asleep = [path[-1] for path, state in states.items() if len(path) > 2 and state in b"SD"]
        has_waiter = not self._in_duet and any(map(self._is_waiter, asleep))
        self._samples.append(Interval(now, now, runnable, has_waiter))
        self._cost += time.thread_time() - cpu_before
        # With the cost of the last sample, a state that is slow to read would seem to last longer.
        cost, elapsed = self._cost / len(self._samples), now - self._samples[0].start
        share = DUET_SHARE if self._in_duet else TURN_SHARE
        return max(SAMPLE_SECONDS, cost / share, elapsed / SAMPLES_PER_RUN)

    def _is_waiter(self, thread: int) -> bool:
        """Return whether a sleeping thread waits for a timer or a device, and not for another
        thread. If the kernel does not show that, reuse the last answer for this thread, or assume
        that it does."""
        if (is_internal := waits_for_a_thread(thread)) is not None:
            self._waiters[thread] = not is_internal
        return self._waiters.get(thread, True)

    def intervals(self, run: Measurement) -> list[Interval]:
        """Return the intervals between the thread samples that were taken during `run`. The last
        one ends at the command's exit."""
        end = run.started_at + run.wall
        samples = [sample for sample in self._samples if run.started_at <= sample.start < end]
        pairs = pairwise([*samples, Interval(end, end, ())])
        return [sample._replace(end=later.start) for sample, later in pairs]


# --- commands ------------------------------------------------------------------------------------


class Concurrency(Record):
    """The waits and the parallelism of a command in one run on all cores."""

    waiting: float
    """Seconds in which none of the command's threads was runnable."""
    cores: float
    """Mean number of cores that the command could use while it was not waiting."""
    serial_share: float | None = None
    """Serial fraction, as in Amdahl's law: the share of the command's waiting and CPU time that
    overlapped no other work. None if the run was too short to tell."""
    covered: float = 0.0
    """Seconds in which one thread waited while another was runnable. They do not count for the
    critical path, but might on an idle machine, where the other thread would finish sooner."""

    def path(self, cpu: float) -> float:
        """Estimate the elapsed seconds that the command would take on an idle machine if it needs
        `cpu` seconds of CPU time: its waiting time, plus `cpu` divided by the cores that it can
        use."""
        return self.waiting + cpu / self.cores


def concurrency_of(run: Measurement, intervals: Sequence[Interval], cores: int) -> Concurrency:
    """Compute from the thread samples of a run how long it waited and how many cores it could use,
    on a machine with `cores` cores."""
    seconds: defaultdict[int, float] = defaultdict(float)  # by the number of usable cores
    for interval in intervals:
        seconds[min(len(interval.threads), cores)] += interval.end - interval.start
    idle = seconds.pop(0, 0.0)
    if len(intervals) < SAMPLES_MIN or not seconds:
        return Concurrency(max(0.0, run.wall - run.cpu - run.queued), max(1.0, run.cpu / run.wall))
    work = sum(count * spent for count, spent in seconds.items())
    used = work / sum(seconds.values())
    # A sample can miss a thread that is just starting, but cannot make the run longer than it was.
    waiting = max(0.0, min(idle, run.wall - run.cpu / used))
    serial = waiting + run.cpu * seconds[1] / work
    covered = sum(one.end - one.start for one in intervals if one.threads and one.has_waiter)
    return Concurrency(waiting, used, serial / (waiting + run.cpu), covered)


# --- jobs ----------------------------------------------------------------------------------------


def job_path(
    run: Measurement, tasks: Sequence[TaskTime], intervals: Sequence[Interval], workers: int
) -> float:
    """Estimate the seconds that a job would take on an idle machine with a core for each worker.

    A phase lasts as long as its longest task, or as the sum of its tasks divided by the workers,
    whichever is more. CPU time and waits outside the tasks are added in full.
    """
    phases: defaultdict[tuple[str, str], list[TaskTime]] = defaultdict(list)
    for task in tasks:
        phase = "scan" if task.method == "decode" else task.method  # these two overlap
        phases[task.job, phase].append(task)
    in_tasks = 0.0
    for (_, phase), own in phases.items():
        waiting = _waiting_share(own, intervals)
        seconds = [task.cpu + waiting * task.blocked for task in own]
        processes = 1 if phase == "load" else workers
        in_tasks += max(*seconds, sum(seconds) / processes)
    other_work = max(0.0, run.cpu - sum(task.cpu for task in tasks))
    other_waits = sum(
        interval.end - interval.start
        for interval in intervals
        if not interval.threads and not any(one.start <= interval.start < one.end for one in tasks)
    )
    return in_tasks + other_work + other_waits


def _waiting_share(tasks: Sequence[TaskTime], intervals: Sequence[Interval]) -> float:
    """Return the share of the tasks' blocked time that they spent waiting for something else than
    the CPU, such as a timer or the disk.

    A task is also blocked while another thread or a child of its process works for it. That work
    already counts as CPU time, so it must not count as waiting too.
    """
    blocked = waiting = 0
    for task, interval in product(tasks, intervals):
        if task.start <= interval.start < task.end:
            runnable = [path[-1] for path in interval.threads if task.pid in path]
            if task.pid not in runnable:  # the main thread has the ID of its process
                blocked += 1
                if not runnable:
                    waiting += 1
    return waiting / blocked if blocked else 1.0
