"""Runs a job in this process, in supervised child processes, on worker processes or on Spark."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from time import monotonic

from engine.errors import JobFailed, UsageError
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.handover import hand_to_local_workers, hand_to_spark, note_fallback
from engine.mapreduce.inputs import chunk_files
from engine.mapreduce.inputs.document_counts import document_counts, named_documents, skip_warnings
from engine.mapreduce.inputs.file_types import SKIPPABLE, resume_advice
from engine.mapreduce.inputs.input_warnings import check_inputs
from engine.mapreduce.job import hooks_of, is_join, is_map_only
from engine.mapreduce.loading.job_loader import find_job_class, is_native
from engine.mapreduce.loading.step_classes import place_of
from engine.mapreduce.messages import INPUT_ERRORS, ReadsRecorded
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan, make_job_config, make_plan, plan_for_this_process
from engine.mapreduce.request import (
    ATTEMPT_OUTCOMES,
    MEMORY_BYTES,
    ChangesProgram,
    NotForWorkers,
    Request,
    Summary,
)
from engine.mapreduce.transports import Transport, start_with_socket_pairs, start_with_zeromq
from engine.runtime.system import own_peak_memory, usable_cores
from engine.sansio import SECOND
from engine.static_typing import TYPE_CHECKING
from engine.storage.files import remove_tree
from engine.storage.journal import Journal
from engine.terminal import print_notice

if TYPE_CHECKING:
    from engine.mapreduce.environments.job_environment import JobEnvironment
    from engine.mapreduce.scheduling.scheduler import JobResult
    from engine.mapreduce.spark.cluster_job import Destination

Runner = Callable[[Request, OutputDirectory, bool, float], Summary]
"""A function that runs a job. It gets the request, the locked output directory, whether to resume,
and the start time, and returns the summary."""

LEASE_SECONDS = 10.0
"""Time after which a busy worker counts as hung if its progress page has not changed. MIT's labs
use the same value."""
NO_LEASE = 1 << 62
"""A timeout that never expires, for a job that runs in the caller's own process."""
KEPT_BYTES_MIN = 1 << 20
"""A job that ends at an unreadable input keeps its work if it has mapped this much."""
SPARK_PLANNED_WORKERS = 64
"""Number of workers that is assumed when the input of a job on Spark is cut, since the session is
still starting then. The splits are later grouped into tasks to suit the session's cores."""


# --- choice of the runner ------------------------------------------------------------------------


def choose_runner(request: Request, *, small: bool) -> Runner:
    """Return the function that runs the job.

    `small` is true if the inputs are small and the request does not say where the job runs.
    """
    if request.is_on_spark:
        return run_spark
    if request.spark_settings:
        raise UsageError("--conf configures a Spark session; add --on spark://HOST:PORT.")
    if request.on == "inline":
        return run_inline
    if not small:
        return run_forked if request.fork else run_local
    cls = request.job or request.loaded or find_job_class(request.app)
    # Only the cost of a kernel is known from the size of its input.
    return run_inline if is_native(cls) else run_forked


# --- runners -------------------------------------------------------------------------------------


def run_inline(request: Request, output: OutputDirectory, resume: bool, start: float) -> Summary:
    """Run the job in this process. If the job's code raises an exception, it becomes the
    `__cause__` of the `JobFailed`."""
    return _run_plan_inline(make_plan(request, output, resume, workers=1), output, start)


def _run_plan_inline(plan: Plan, output: OutputDirectory, start: float) -> Summary:
    from engine.mapreduce.environments.inline_environment import InlineEnvironment

    with (
        _open_journal(plan, output) as journal,
        closing(InlineEnvironment(plan, journal, output)) as environment,
    ):
        result = _run_scheduler(environment, workers=1, lease=NO_LEASE)
    if plan.request.job is None and plan.request.app not in BUILT_IN:
        from engine.mapreduce.loading.program_copy import flush_files
        from engine.mapreduce.loading.reachable import Reachable

        flush_files(Reachable([("job", plan.job)]))  # a command exits without closing them
    return _summary(environment, result, start, workers=1)


def run_forked(request: Request, output: OutputDirectory, resume: bool, start: float) -> Summary:
    """Run the job on local workers that are connected by socket pairs.

    A job of the function `run` gets one worker per core by default. A small job of the command line
    gets one worker.
    """
    workers = (request.workers or usable_cores()) if request.fork else 1
    return _run_on_workers(request, output, resume, start, workers, start_with_socket_pairs)


def run_local(request: Request, output: OutputDirectory, resume: bool, start: float) -> Summary:
    """Run the job on workers that are connected by ZeroMQ, so that others can join them."""
    workers = usable_cores() if request.workers is None else request.workers
    return _run_on_workers(request, output, resume, start, workers, start_with_zeromq)


def _run_on_workers(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    start: float,
    workers: int,
    transport: Transport,
) -> Summary:
    """Run a job on local workers. If it cannot be passed to them, run it in this process
    instead."""
    with ExitStack() as processes:
        make_environment = None
        try:
            handover = hand_to_local_workers(request, workers)
            supervisor, make_environment = transport(processes, request, output, handover, workers)
        except NotForWorkers as error:
            _allow_inline(request, error)
        if make_environment is None:
            return run_inline(request._replace(on="inline"), output, resume, start)
        plan = make_plan(request, output, resume, workers, handover._replace(supervisor=supervisor))
        with _open_journal(plan, output) as journal:
            try:
                with closing(make_environment(plan, journal, output)) as environment:
                    result = _run_scheduler(environment, workers, int(LEASE_SECONDS * SECOND))
            except NotForWorkers as error:
                _allow_inline(request, error)
                keeps_work = not isinstance(error, ChangesProgram)
            else:
                return _summary(environment, result, start, workers)
            processes.close()
            journal.close()
            plan = plan_for_this_process(plan, output, keeps_work=keeps_work)
            return _run_plan_inline(plan, output, start)


def _allow_inline(request: Request, error: NotForWorkers) -> None:
    """Print a notice that the job will run in this process. Raise `error` instead if the request
    needs workers, for example for `--record-timeout`."""
    if not request.can_run_inline:
        raise error
    note_fallback(request)
    print_notice(f"the job runs on one core, in this process, since it {error.cause}.")


def run_spark(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    start: float,
    destination: Destination | None = None,
) -> Summary:
    """Run the job on the executors of a Spark cluster; see `engine.mapreduce.spark.cluster_job`.

    If a `destination` is given, the executors write the output there, and `output` only holds the
    planner's files.
    """
    from engine.mapreduce.spark.archive import JobArchive
    from engine.mapreduce.spark.cluster_job import SparkJob, in_shared_folder
    from engine.mapreduce.spark.session import open_session

    if request.listen is not None:
        raise UsageError("On Spark the executors are the workers, so others cannot join.")
    cls = request.job or request.loaded or find_job_class(request.app)
    handover = hand_to_spark(request, cls)
    # The default of a local job depends on the memory of this computer.
    request = request._replace(loaded=cls, memory=request.memory or MEMORY_BYTES)
    archive = JobArchive(cls, handover.state)
    with open_session(request) as session:
        destination = destination or in_shared_folder(output)
        job = SparkJob(session, request, output, archive.write(session.folder), destination)
        workers = SPARK_PLANNED_WORKERS
        plan = make_plan(request, output, resume, workers, handover, reader=job)
        with _open_journal(plan, output):
            result = job.run(plan)
    _raise_if_failed(result)
    return _summary_of(plan, output, result, start, session.cores, job.peak_memory)


@contextmanager
def _open_journal(plan: Plan, output: OutputDirectory) -> Iterator[Journal]:
    """Context that creates the job's journal, or opens it for a resume, and yields it.

    It also creates the scratch directory, and deletes it at the end unless the job is to be
    resumed.
    """
    scratch = plan.planned.scratch
    path = output.journal_path
    journal = Journal.open(path)[0] if os.path.exists(path) else Journal.create(path)
    if not plan.recovered.resumed:
        journal.append([plan.planned, ReadsRecorded(plan.reads)] if plan.reads else [plan.planned])
        journal.sync()
        output.sync_path()
    output.has_plan = True
    try:
        os.makedirs(scratch, mode=0o700, exist_ok=True)
        chunk_files.remove_all(scratch)
        os.makedirs(output.parts_path, mode=0o700, exist_ok=True)
        yield journal
    finally:
        journal.close()
        if not output.interrupted:
            remove_tree(scratch)


def _run_scheduler(environment: JobEnvironment, workers: int, lease: int) -> JobResult:
    from engine.mapreduce.environments.job_environment import run_to_end
    from engine.mapreduce.scheduling.scheduler import Scheduler, SchedulerConfig

    plan = environment.plan
    request, planned = plan.request, plan.planned
    timeout = request.record_timeout
    job_config = make_job_config(plan, environment.output)
    job_config = job_config._replace(has_one_worker=workers == 1 and request.listen is None)
    scheduler_config = SchedulerConfig(
        plan.splits,
        planned.partitions,
        job_config,
        workers,
        lease=lease,
        record_timeout=None if timeout is None else int(timeout * SECOND),
        skip_bad=request.skip_bad,
        streams=plan.streams,
        check_inputs=check_inputs,
        check_counters=plan.check_counters,
        has_teardown="teardown" in hooks_of(type(plan.job)),
    )
    scheduler = Scheduler(plan.recovered, scheduler_config)
    result = run_to_end(scheduler, environment)
    if result.reason not in SKIPPABLE or place_of(type(plan.job)) is not None:
        return result
    if dict(result.counters)["bytes"] < KEPT_BYTES_MIN and not plan.recovered.resumed:
        return result
    environment.output.keep_after_refusal()
    return result._replace(detail=resume_advice(result.text))


def _summary(environment: JobEnvironment, result: JobResult, start: float, workers: int) -> Summary:
    """Return the summary of a job that has ended. Raises JobFailed if it has failed."""
    _raise_if_failed(result, environment.user_error)
    plan, output = environment.plan, environment.output
    return _summary_of(plan, output, result, start, workers, environment.peak_memory)


def _raise_if_failed(result: JobResult, cause: BaseException | None = None) -> None:
    if not result.ok:
        error = (INPUT_ERRORS | SKIPPABLE).get(result.reason, JobFailed)(result.text)
        if result.detail:
            error.add_note(result.detail)
        raise error from cause


def _summary_of(
    plan: Plan, output: OutputDirectory, result: JobResult, start: float, workers: int, peak: int
) -> Summary:
    """Return the summary of a successful job; `peak` is the largest memory of a worker."""
    counters = dict(result.counters)
    attempts = {name: counters.get(name, 0) for name in ATTEMPT_OUTCOMES}
    warnings = tuple(plan.inputs.warnings())
    input_notes = (*plan.inputs.notes, *result.notes)
    warnings += tuple(skip_warnings(input_notes))
    job_counters = result.job_counters
    if is_join(type(plan.job)):
        from engine.mapreduce.join import join_counters

        job_counters = join_counters(plan.job, job_counters)
    return Summary(
        monotonic() - start,
        counters["bytes"],
        counters["records"],
        counters["keys"],
        workers + counters.get("joined", 0),
        attempts,
        max(own_peak_memory(), peak),
        output.path,
        counters["skipped"],
        result.samples,
        counters["deaths"],
        {
            "native": bool(plan.job.native),
            "kernel": plan.job.native,
            "runs": counters["runs"],
            "splits": counters["tasks"],
            "memory_bytes": plan.memory,
            "documents": document_counts(input_notes),
            **({"named_documents": named} if (named := named_documents(input_notes)) else {}),
            **({"map_only": True} if is_map_only(plan.job) else {}),
        },
        warnings + result.warnings,
        job_counters,
    )
