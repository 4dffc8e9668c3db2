"""The critical path of a run: the time that it would take if no other program used the cores.

It has a run's work and its waits, but not the time in which a thread was ready and had no core.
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
"""Part of a core that sampling may take beside a run in turns, and for each program of a duet."""
SAMPLES_PER_RUN = 1000
SAMPLES_MIN = 10
"""With fewer samples, a run's waits are estimated from its totals."""

Threads = Sequence[tuple[int, ...]]
"""Keys of `thread_states`."""


class Interval(Record):
    """The time from one sample to the next, with the threads that were runnable at its start."""

    start: float
    end: float
    threads: Threads
    has_waiter: bool = False
    """Whether a further thread may have waited for a timer, the disk or the network."""


class ThreadSampler:
    """`Watch` that samples which threads of a command run or wait for a core.

    The launcher counts too: on a busy machine it may notice the command's exit late.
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
        """Classify a sleeping thread; if its wait is unknown, by its last known one."""
        if (is_internal := waits_for_a_thread(thread)) is not None:
            self._waiters[thread] = not is_internal
        return self._waiters.get(thread, True)

    def intervals(self, run: Measurement) -> list[Interval]:
        """Return the intervals from the first sample of the command to its exit."""
        end = run.started_at + run.wall
        samples = [sample for sample in self._samples if run.started_at <= sample.start < end]
        pairs = pairwise([*samples, Interval(end, end, ())])
        return [sample._replace(end=later.start) for sample, later in pairs]


# --- commands ------------------------------------------------------------------------------------


class Concurrency(Record):
    """The waits and the parallelism of a command in one run on all cores."""

    waiting: float
    """Seconds in which none of its threads was runnable."""
    cores: float
    """Mean number of the cores that it could use in the remaining time."""
    serial_share: float | None = None
    """Share of its waits and work that overlapped no other work; None if the run was too short."""
    covered: float = 0.0
    """Seconds in which one thread waited while another was runnable. They are not on the path,
    but might be if other load had not delayed that work."""

    def path(self, cpu: float) -> float:
        """Return the critical path for this CPU time, which is best taken from a duet."""
        return self.waiting + cpu / self.cores


def concurrency_of(run: Measurement, intervals: Sequence[Interval], cores: int) -> Concurrency:
    """Return the concurrency of a run on a machine with this number of cores."""
    seconds: defaultdict[int, float] = defaultdict(float)  # by the number of usable cores
    for interval in intervals:
        seconds[min(len(interval.threads), cores)] += interval.end - interval.start
    idle = seconds.pop(0, 0.0)
    if len(intervals) < SAMPLES_MIN or not seconds:
        return Concurrency(max(0.0, run.wall - run.cpu), max(1.0, run.cpu / run.wall))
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
    """Return the critical path of a job, with a core for each worker.

    A phase takes as long as its longest task, or as each worker's share of all tasks. Work and
    waits outside the tasks count in full.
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
    """Return the share of the tasks' blocked time in which no other thread or child of their
    process was runnable. The work of those counts as CPU time, and must not count as a wait too."""
    blocked = waiting = 0
    for task, interval in product(tasks, intervals):
        if task.start <= interval.start < task.end:
            runnable = [path[-1] for path in interval.threads if task.pid in path]
            if task.pid not in runnable:  # the main thread has the ID of its process
                blocked += 1
                if not runnable:
                    waiting += 1
    return waiting / blocked if blocked else 1.0
