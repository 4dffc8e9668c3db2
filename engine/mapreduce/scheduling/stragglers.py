"""Straggler detection: finds workers that are slow because they do not get to run.

A task that takes long is no reason for a copy: if its records are slow, the copy is just as slow,
and repeats their side effects. So the detector ignores the duration of tasks. It *probes* the
workers, that is, it asks the operating system for their state and CPU time. A worker is a
*straggler* if it is

* *stopped* in most of the last probes (SIGSTOP, also if it continues for a moment in between), or
* *starved*: it is ready to run, but gets a far smaller share of a core than the other workers
  have got, so that more workers than cores make no stragglers, or
* *silent*: its progress page, heartbeat included, has not changed for half of the lease. This
  finds frozen processes, hanging disks, and workers on other hosts, which cannot be probed.

A worker that sleeps or waits for another program in the job's own code is none of these.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from engine.mapreduce.messages import Activity, Probe
from engine.mapreduce.scheduling.attempts import WorkerState
from engine.mapreduce.scheduling.outbox import Outbox
from engine.mapreduce.scheduling.scheduler_types import SchedulerConfig
from engine.sansio import Nanos

STOPPED_PROBES, STOPPED_WINDOW = 3, 4
"""A worker counts as stopped, as by SIGSTOP, if `STOPPED_PROBES` of the last `STOPPED_WINDOW`
checks of its process state found it so."""
STARVED_WINDOW = 25
"""Number of samples of a worker's CPU time over which its share of a core is averaged, enough to
cover many time slices of the operating system."""
STARVED_FACTOR = 3
"""A worker counts as starved if its share of a core is this many times smaller than that of the
other workers. Uneven placement of equal processes on cores makes a difference of at most two."""
WORKERS_PER_INTERVAL = 20
"""Number of workers for which the time between probes grows by one `probe_interval`: with 20, a job
of 40 workers is probed every three intervals. So probing takes about 3 % of one core at most."""
PROBES_PER_SPLIT, STRETCH_MAX = 4, 5
"""If splits take long, the workers are probed less often: about `PROBES_PER_SPLIT` times per split,
but at most `STRETCH_MAX` times less often than usual.

More probes would gain little, since a backup copy takes as long as a split anyway. A worker's CPU
share is then averaged over fewer probes, so that the average covers the same time.
"""

_STOPPED_STATES, _READY_STATE = ("T", "t"), "R"


class _History:
    """Results of the consecutive probes of one worker."""

    def __init__(self, now: Nanos, activity: Activity) -> None:
        self.at, self.last = now, activity
        self.stopped = deque([activity.state in _STOPPED_STATES], STOPPED_WINDOW)
        self.speeds: deque[float] = deque(maxlen=STARVED_WINDOW)
        """For each interval between probes: the fraction of it in which the worker had a core. A
        worker that sleeps by its own choice counts as 1."""

    def add(self, now: Nanos, activity: Activity) -> None:
        stopped = activity.state in _STOPPED_STATES
        self.stopped.append(stopped)
        speed = 1.0
        if (stopped or activity.state == _READY_STATE) and activity.running and now > self.at:
            speed = (activity.running - self.last.running) / (now - self.at)
        self.speeds.append(speed)
        self.at, self.last = now, activity


class StragglerDetector:
    """Finds workers that are stopped, starved of CPU time or silent, and sets their `slow_since`.
    It probes them only while `observe` is told that this is wanted.

    Time in which a worker is found stopped does not count towards `record_timeout`.
    """

    def __init__(
        self, config: SchedulerConfig, workers: Mapping[int, WorkerState], outbox: Outbox
    ) -> None:
        self._config, self._workers, self._outbox = config, workers, outbox
        self._histories: dict[int, _History] = {}
        self._asleep: set[int] = set()
        """Idle, sleeping workers that the last probe has skipped, since it would have found nothing
        new about them."""
        self._slow: set[int] = set()
        """Workers that are stopped or starved according to the probes so far."""
        self._probe_job = 0
        self._window = STARVED_WINDOW
        self.probe_at: Nanos | None = None
        """Time of the next probe; None while there is no reason for one."""

    def observe(
        self, now: Nanos, workers: Sequence[WorkerState], wanted: bool, split_time: Nanos
    ) -> None:
        """Mark the workers that are stragglers, and request a new probe of their process states if
        one is due. If detection is not `wanted`, clear all marks and stop probing instead."""
        if not wanted and self.probe_at is None:
            return
        if not wanted:
            self.probe_at = None
            self._histories.clear()
            self._slow.clear()
            for worker in workers:
                worker.slow_since = None
            return
        if self.probe_at is None or now >= self.probe_at:
            interval = self._config.probe_interval * (1 + len(workers) // WORKERS_PER_INTERVAL)
            stretch = 1 if self._needs_detail() else split_time // (PROBES_PER_SPLIT * interval)
            stretch = max(1, min(STRETCH_MAX, stretch))
            # The first probe waits, too: the last tasks of a small job end sooner.
            if self.probe_at is not None and not self._probe_job:
                self._asleep = {w.node for w in workers if stretch > 1 and self._is_asleep(w)}
                processes = tuple((w.node, w.pid) for w in workers if w.node not in self._asleep)
                self._probe_job = self._outbox.start(Probe(processes))
            self.probe_at, self._window = now + stretch * interval, STARVED_WINDOW // stretch
        silent_before = now - self._config.lease // 2
        for worker in workers:
            silent = worker.last_progress_at <= silent_before and worker.busy
            if not silent and worker.node not in self._slow:
                worker.slow_since = None
            elif worker.slow_since is None:
                worker.slow_since = now

    def _needs_detail(self) -> bool:
        """Return whether the workers' process states must be checked at the full rate, even if
        splits take long. That is so if the job has a record timeout, if no worker has been checked
        yet, or if a worker was recently found stopped."""
        if self._config.record_timeout is not None or not self._histories:
            return True
        return any(any(history.stopped) for history in self._histories.values())

    def _is_asleep(self, worker: WorkerState) -> bool:
        history = self._histories.get(worker.node)
        if history is None or worker.busy or worker.node in self._slow:
            return False
        return history.last.state != _READY_STATE

    def on_probed(self, now: Nanos, job: int, found: Iterable[Activity]) -> None:
        """Take in the workers' process states that a `Probe` request has `found`, and decide which
        workers are stopped or starved. Do nothing if `job` is the number of another I/O request."""
        if job != self._probe_job:
            return
        self._probe_job = 0
        if self.probe_at is None:
            return
        earlier = self._histories
        self._histories = {node: earlier[node] for node in self._asleep & earlier.keys()}
        for activity in found:
            history = earlier.get(activity.node)
            if history is None:
                history = _History(now, activity)
            else:
                if activity.state in _STOPPED_STATES:
                    worker = self._workers[activity.node]
                    worker.record_started_at = min(now, worker.record_started_at + now - history.at)
                history.add(now, activity)
            self._histories[activity.node] = history
        self._slow = {
            node
            for node, history in self._histories.items()
            if sum(history.stopped) >= STOPPED_PROBES or self._is_starved(node)
        }

    def _is_starved(self, node: int) -> bool:
        history = self._histories[node]
        if len(history.speeds) < self._window:
            return False
        speed = sum(list(history.speeds)[-self._window :]) / self._window
        if speed * STARVED_FACTOR >= 1:
            return False
        # The share of a core that each has got since its start, while it was ready to run.
        probed = (one.last for other, one in self._histories.items() if other != node)
        others = sorted(one.running / (one.running + one.waiting) for one in probed if one.running)
        return not others or speed * STARVED_FACTOR < others[len(others) // 2]
