"""Main loop of a job: runs its scheduler in an environment until the job has ended."""

from __future__ import annotations

import sys
from time import monotonic

from engine.mapreduce.environments.job_environment import JobEnvironment
from engine.mapreduce.scheduling.scheduler import JobResult, Scheduler
from engine.sansio import Event, Ready, Server
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.monitoring.monitor import Monitor


def run_to_end(scheduler: Scheduler, environment: JobEnvironment) -> JobResult:
    """Return the result of the job, and show its progress meanwhile if that is requested."""
    request = environment.plan.request
    if not request.progress and request.monitor is None:
        return _run(Server(scheduler, environment), scheduler, environment)
    server = _ObservedServer(scheduler, environment)
    try:
        return _run(server, scheduler, environment)
    finally:
        server.close()


def _run(server: Server, scheduler: Scheduler, environment: JobEnvironment) -> JobResult:
    while scheduler.outcome is None:
        wake_at = server.run_once()
        if scheduler.outcome is None:
            environment.wait(wake_at)
    return scheduler.outcome


class _ObservedServer(Server):
    """Server that passes the inputs and outputs of each iteration to the job's observers."""

    def __init__(self, scheduler: Scheduler, environment: JobEnvironment) -> None:
        from engine.mapreduce.monitoring.progress_bar import ProgressBar
        from engine.mapreduce.monitoring.progress_meter import ProgressMeter

        super().__init__(scheduler, environment)
        request, now = environment.plan.request, monotonic()
        self._events: list[Event] = []
        self._meter = ProgressMeter(scheduler, environment.plan, now)
        draws = request.progress and sys.stderr is not None
        self._bar = ProgressBar(self._meter, now) if draws else None
        self._monitor: Monitor | None = request.monitor
        if self._monitor is not None:
            self._monitor.begin_step(self._meter, environment.bytes_read, environment.is_local)

    def filter_events(self, events: list[Event]) -> list[Event]:
        self._events = events
        return events

    def apply_ready(self, ready: Ready) -> None:
        now = monotonic()
        self._meter.observe(now, self._events, ready)
        if self._monitor is not None:
            self._monitor.observe(self._events, ready)
        if self._bar is not None:
            self._bar.update(now)

    def close(self) -> None:
        """End the observation while the environment is still open."""
        if self._bar is not None:
            self._bar.close()
        if self._monitor is not None:
            self._monitor.end_step()
