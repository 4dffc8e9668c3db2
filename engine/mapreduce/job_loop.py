"""Main loop of a job: runs its scheduler in an environment until the job has ended."""

from __future__ import annotations

from engine.mapreduce.job_environment import JobEnvironment
from engine.mapreduce.progress_bar import ProgressBar
from engine.mapreduce.scheduler import JobResult, Scheduler
from engine.sansio import Server


def run_to_end(scheduler: Scheduler, environment: JobEnvironment) -> JobResult:
    """Return the result of the job, and show its progress meanwhile."""
    plan = environment.plan
    server = Server(scheduler, environment)
    total_bytes = sum(end - start for _, start, end, _ in plan.planned.splits)
    with ProgressBar(plan.request.progress, total_bytes) as progress_bar:
        while scheduler.outcome is None:
            wake_at = server.run_once()
            progress_bar.update(scheduler, environment)
            if scheduler.outcome is None:
                environment.wait(wake_at)
    return scheduler.outcome
