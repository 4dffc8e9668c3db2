"""Progress line of a job on Spark, and the notices for a cluster that lets the job wait."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from engine.mapreduce.monitoring.progress_bar import LOG_SECONDS, show_line
from engine.mapreduce.request import Request
from engine.mapreduce.spark.messages import MAP, PROBE, REDUCE, ClusterStatus
from engine.mapreduce.units import format_duration, plural
from engine.terminal import can_redraw, print_notice

NOTICE_SECONDS = 30.0
"""Time without any executor, or without an answer, after which the user gets a notice."""


class StatusLine:
    """Shows the progress of one Spark job on stderr: redrawn in place on a terminal, and appended
    now and then to a log."""

    def __init__(self, kind: str, request: Request, now: float) -> None:
        self._kind, self._request = kind, request
        self._in_place = request.progress and can_redraw()
        self._starved_since: float | None = None
        self._noticed = False
        self._phase, self._next_log = "", now
        self._timed_phase, self._phase_began = kind, now
        self._seconds_per_task, self._tasks_timed = 0.0, 0
        if kind == PROBE:
            self._show("starting Spark", "", now)

    def update(self, status: ClusterStatus, now: float) -> None:
        """Show the status of the Spark job in the progress line, or a notice if the job has long
        been waiting for executors."""
        if not status.is_known:
            self._show(self._with_step("running"), "", now)
            return
        if not status.cores:
            self._on_no_executor(now)
            return
        self._starved_since = None
        if self._kind == PROBE:
            return
        phase = REDUCE if self._kind == MAP and status.in_last_stage else self._kind
        details = f"  {status.tasks_done}/{status.tasks} tasks"
        if (left := self._seconds_left(phase, status, now)) > 0:
            details += f"  {format_duration(left)} left"
        details += f"  {plural(status.cores, 'core')}"
        if status.executors_lost:
            details += f"  {plural(status.executors_lost, 'executor')} lost"
        self._show(self._with_step(phase), details, now)

    def _with_step(self, phase: str) -> str:
        step, steps = self._request.step
        return f"step {step}/{steps} {phase}" if steps > 1 else phase

    def erase(self) -> None:
        """Remove the line from a terminal."""
        if self._in_place:
            show_line("")

    def _seconds_left(self, phase: str, status: ClusterStatus, now: float) -> float:
        """Estimate the seconds until the phase ends from its finished tasks. A result of 0 or less
        means that there is no estimate."""
        if phase != self._timed_phase:
            self._timed_phase, self._phase_began, self._tasks_timed = phase, now, 0
        if not 0 < status.tasks_done < status.tasks:
            return 0.0
        elapsed = now - self._phase_began
        if status.tasks_done != self._tasks_timed:
            self._seconds_per_task = elapsed / status.tasks_done
            self._tasks_timed = status.tasks_done
        return self._seconds_per_task * status.tasks - elapsed

    def _on_no_executor(self, now: float) -> None:
        if self._starved_since is None:
            self._starved_since = now
        if now - self._starved_since >= NOTICE_SECONDS and not self._noticed:
            self._noticed = True
            self.erase()
            notice(
                "Spark has no executor for this job, which waits for one with a free core and the "
                "memory of spark.executor.memory; other sessions may hold them. Ctrl-C cancels."
            )
        self._show("waiting for an executor", "", now)

    def _show(self, phase: str, details: str, now: float) -> None:
        if self._in_place:
            show_line(phase + details)
        elif self._request.progress and (phase != self._phase or now >= self._next_log):
            self._phase, self._next_log = phase, now + LOG_SECONDS
            show_line(phase + details)


@contextmanager
def awaiting_connect(is_connect: bool) -> Iterator[Callable[[], None]]:
    """Context that prints a notice if a Spark Connect server has not answered after
    `NOTICE_SECONDS`. It yields a function to call when the server answers.

    Spark's client retries silently for ten minutes. That is not treated as an error, since a
    cluster may be starting.
    """
    sentence = (
        "the Spark Connect server has not answered yet, and the job waits; check that it runs, and "
        "that the address is not that of a master or another service. Ctrl-C cancels."
    )
    timer = threading.Timer(NOTICE_SECONDS, notice, [sentence])
    if is_connect:
        timer.start()
    try:
        yield timer.cancel
    finally:
        timer.cancel()


def notice(sentence: str) -> None:
    """Print a notice on stderr at once, instead of as a warning at the end of the job."""
    try:
        print_notice(sentence)
    except OSError:
        pass  # a closed terminal or a full log must not end the job
