"""Start-up code that all processes which run a job's code share: local and joined workers, the
sampler for `total_order`, and tasks on Spark.

So all of them set the same limits, and protect the job's open files in the same way.
"""

from __future__ import annotations

import gc
import os

from engine.errors import EngineError
from engine.mapreduce import messages, progress
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.execution.job_files import flush_job_files, watch_job_files
from engine.mapreduce.execution.task_runner import attach_any_probe, make_executor
from engine.mapreduce.job import Job
from engine.mapreduce.loading.worker_job import create_in_worker
from engine.mapreduce.request import NotForWorkers, probed
from engine.runtime.system import raise_descriptor_limit
from engine.runtime.workers.thread_pools import limit_new_pools
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.execution.job_watch import JobWatch

HEARTBEAT_MS = 200
HEARTBEAT_PHASES = sum(
    1 << phase
    for phase in (
        progress.MAPPING,
        progress.COMMITTING,
        progress.REDUCING,
        *progress.TIMED_METHODS,
        *progress.HOOK_PHASES,
    )
)
"""Bit mask of the phases of a task in which a thread sends heartbeats to the coordinator, because
the worker may otherwise show no progress for long.

Reading is not among these phases. A worker that reads shows progress anyway, so a lack of it then
means that the disk hangs.
"""


_watch: JobWatch | None = None


def use_watch(watch: JobWatch) -> None:
    """Give the workers that are forked from this process the watch that their program has prepared
    for its job."""
    global _watch
    _watch = watch


def own_watch() -> JobWatch | None:
    """Return the watch over the job of this process; None for a built-in job."""
    return _watch


def start_job(config: messages.JobConfig, threads: int = 1, folder: str = "") -> Job:
    """Set the limits of this process, and create its job. Raises an EngineError.

    `threads` is the number of threads that libraries may use in this process. On Spark, `folder` is
    where the job's archive is unpacked.
    """
    raise_descriptor_limit()
    of_program = set(os.environ)
    limit_new_pools(threads)
    of_worker = os.environ.keys() - of_program
    gc.disable()
    create = probed(create_in_worker, "start", config.label)
    if config.app in BUILT_IN:
        job = create(config, folder)
    else:
        from engine.mapreduce.execution.job_watch import JobWatch
        from engine.mapreduce.loading.reachable import Reachable
        from engine.mapreduce.random_states import CommonSeed

        watch_job_files()
        seed = CommonSeed(config.run_seed)
        seed.seed_imported()
        job = create(config, folder)
        use_watch(watch := _watch or JobWatch(Reachable.from_job(type(job))))
        watch.enter_worker()
        watch.start(job, config, seed, folder, of_worker)
    flush_job_files()  # this finds the files of `__init__`, before `tune_gc` freezes them
    if not job.native:
        tune_gc()
    return job


def start_worker(
    config: messages.JobConfig, page: memoryview, threads: int
) -> Executor | messages.Failed:
    """Create the job and its executor in a worker. Return the executor, or the `Failed` message to
    send to the coordinator if that fails."""
    from engine.kernels.process import start_heartbeat

    start_heartbeat(page, progress.HEARTBEAT, progress.PHASE, HEARTBEAT_PHASES, HEARTBEAT_MS)
    # Imports may take long, so use a phase that has heartbeats, but without a record.
    page[progress.RECORD] = 0
    page[progress.PHASE] = progress.MAPPING
    try:
        job = start_job(config, threads)
    except EngineError as error:
        return messages.Failed(0, messages.NOT_CREATED, str(error), 0, cause_of(error))
    try:
        executor = probed(make_executor, "start", config.label)(config, page, job)
    except EngineError as error:
        return messages.Failed(0, "user", str(error), 0, "")
    executor.watch = _watch
    attach_any_probe(executor)
    page[progress.PHASE] = progress.IDLE
    return executor


def cause_of(error: EngineError) -> str:
    """Explain why a worker could not create the job, as the rest of a sentence that begins with
    "The job". It becomes the `cause` of a `NotForWorkers`."""
    if isinstance(error, NotForWorkers):
        return error.cause
    return (
        f"cannot be created a second time, in a worker ({str(error).removesuffix('.')}); move "
        "that to its setup, or under the guard of the script"
    )


def tune_gc() -> None:
    """Make the garbage collector run rarely, since a worker's table has millions of objects without
    cycles.

    Only the job's own code may create cycles. Objects that exist already are never scanned again,
    so a forked worker neither copies their memory nor runs their finalizers.
    """
    gc.freeze()
    gc.set_threshold(50_000, 10, 50)
    gc.enable()
