"""Runs a job in this process, in supervised child processes, on worker processes or on Spark."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from time import monotonic

from engine.errors import JobFailed, UsageError
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.inputs import chunk_files
from engine.mapreduce.inputs.document_counts import document_counts, skip_warnings
from engine.mapreduce.inputs.input_warnings import check_inputs, input_warnings
from engine.mapreduce.job import hooks_of, is_join, is_map_only
from engine.mapreduce.loading.job_loader import find_job_class, is_native
from engine.mapreduce.messages import INPUT_ERRORS
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import HASH_SEED, Plan, make_job_config, make_plan
from engine.mapreduce.request import ATTEMPT_OUTCOMES, MEMORY_BYTES, NotForWorkers, Request, Summary
from engine.runtime.system import own_peak_memory, usable_cores
from engine.sansio import SECOND
from engine.static_typing import TYPE_CHECKING
from engine.storage.files import remove_tree, unlink_if_exists
from engine.storage.journal import Journal
from engine.terminal import print_notice, quote, quote_path

if TYPE_CHECKING:
    from engine.mapreduce.environments.job_environment import JobEnvironment
    from engine.mapreduce.loading.program_state import ProgramState
    from engine.mapreduce.scheduling.scheduler import JobResult
    from engine.mapreduce.spark.cluster_job import Destination
    from engine.wire.listener import Listener

Runner = Callable[[Request, OutputDirectory, bool, float], Summary]
"""(request, locked output directory, whether to resume, start time) -> summary"""

LEASE_SECONDS = 10.0
"""Timeout of a worker whose progress page does not change; the value of MIT's labs."""
NO_LEASE = 1 << 62
"""Inline, the worker is the caller itself, so it has no timeout."""
SPARK_PLANNED_WORKERS = 64
"""Workers for which the splits of a job on Spark are cut, while its session is still starting. The
splits are then grouped into tasks for the cores that the cluster really has."""
ZYGOTE_MODULES = (
    "engine.mapreduce.execution.forked_worker",
    "engine.mapreduce.loading.program_state",
    "engine.mapreduce.aggregations",
    "decimal",
)


# --- the job's class -----------------------------------------------------------------------------


def _capture_state(request: Request) -> ProgramState | None:
    """Return the state that workers need to use a program's class as the program does."""
    cls = request.job or (request.loaded if request.fork else None)
    if cls is None or request.app in BUILT_IN:
        return None
    from engine.mapreduce.loading.capture import capture_state

    return capture_state(
        cls,
        is_command=not request.fork,
        on_spark=request.is_on_spark,
        reads_objects=request.has_memory_inputs,
    )


# --- choice of the runner ------------------------------------------------------------------------


def choose_runner(request: Request, *, small: bool) -> Runner:
    """Return the function that runs the job.

    `small`: the request does not say where the job runs, and its inputs are small.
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
    """Run the job in this process. An exception of the job's code is the cause of `JobFailed`."""
    plan = make_plan(request, output, resume, workers=1)
    with _open_journal(plan, output) as journal:
        return _run_plan_inline(plan, journal, output, start)


def _run_plan_inline(
    plan: Plan, journal: Journal, output: OutputDirectory, start: float
) -> Summary:
    from engine.mapreduce.environments.inline_environment import InlineEnvironment

    environment = InlineEnvironment(plan, journal, output)
    result = _run_scheduler(environment, workers=1, lease=NO_LEASE)
    return _summary(environment, result, start, workers=1)


def run_forked(request: Request, output: OutputDirectory, resume: bool, start: float) -> Summary:
    """Run the job in processes that a zygote forks; without `fork`, in one.

    A job that these cannot get runs in this process, unless the request needs workers.
    """
    from engine.runtime.workers.fresh_process import start_zygote

    if request.app not in BUILT_IN:
        has_state = request.fork or request.job is not None
        start_zygote(ZYGOTE_MODULES if has_state else ZYGOTE_MODULES[:1])
    from engine.mapreduce.environments.forked_environment import ForkedEnvironment
    from engine.mapreduce.inputs.remote.program_settings import check_file_systems

    workers = (request.workers or usable_cores()) if request.fork else 1
    try:
        check_file_systems(request.inputs)
        state = _capture_state(request)
    except NotForWorkers as error:
        _allow_inline(request, error)
        return run_inline(request._replace(on="inline"), output, resume, start)
    plan = make_plan(request, output, resume, workers, seeded=True, state=state)
    with _open_journal(plan, output) as journal:
        try:
            with closing(ForkedEnvironment(plan, journal, output)) as environment:
                result = _run_scheduler(environment, workers, int(LEASE_SECONDS * SECOND))
        except NotForWorkers as error:
            _allow_inline(request, error)
        else:
            return _summary(environment, result, start, workers)
        return _run_plan_inline(plan, journal, output, start)


def _allow_inline(request: Request, error: NotForWorkers) -> None:
    """Say that a job runs in this process, or raise the reason if only workers would do."""
    if request.record_timeout is not None:
        raise error
    print_notice(f"the job runs on one core, in this process, since it {error.cause}.")


def run_local(request: Request, output: OutputDirectory, resume: bool, start: float) -> Summary:
    """Run the job on worker processes, which are started before the inputs are read.

    Workers of the built-in jobs are forked from a copy of this process. Others import the job
    again, in processes with the same hash seed for the whole job.
    """
    from engine.mapreduce.execution import worker
    from engine.mapreduce.loading.job_loader import preload
    from engine.runtime.termination import flush_streams
    from engine.runtime.workers.supervisor import Supervisor

    names = ["task_runner", "native_executor"]
    if request.app != "wordcount":
        names.append("python_executor")
    elif ("words", "unicode") in request.options:
        names.append("token_executor")
    modules = tuple(f"engine.mapreduce.execution.{name}" for name in names)
    workers = usable_cores() if request.workers is None else request.workers
    state = _capture_state(request)
    seed = None if request.app in BUILT_IN else HASH_SEED
    address = request.listen or output.worker_address()
    token = _create_token(output, request)
    preload(request.app)
    flush_streams()  # or forked workers would write buffered output a second time
    with ExitStack() as stack:
        supervisor = None
        if workers:
            name = os.path.basename(request.app)
            supervisor = Supervisor(
                worker.main, address, (token,), name=name, hash_seed=seed, modules=modules
            )
            stack.enter_context(supervisor)
            if request.listen is None:
                supervisor.start(range(workers))  # they connect once the listener exists
        # These imports are only for the coordinator, and run while the workers start.
        from engine.mapreduce.environments.coordinator import CoordinatorEnvironment
        from engine.wire.endpoint import Listener

        listener = stack.enter_context(Listener(address, token=token))
        if supervisor is not None and request.listen is not None:
            # The listener's address has the port that was assigned to it.
            supervisor.address = request.advertise or listener.address
            supervisor.start(range(workers))
        plan = make_plan(request, output, resume, workers, seeded=True, state=state)
        journal = stack.enter_context(_open_journal(plan, output))
        environment = CoordinatorEnvironment(listener, supervisor, plan, journal, output)
        stack.callback(environment.close)
        if request.listen is not None:
            _print_join_flags(request, listener, token)
        result = _run_scheduler(environment, workers, int(LEASE_SECONDS * SECOND))
    return _summary(environment, result, start, workers)


def run_spark(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    start: float,
    destination: Destination | None = None,
) -> Summary:
    """Run the job on the executors of a Spark cluster; see `engine.mapreduce.spark.cluster_job`.

    With a `destination`, the output directory only serves the planner.
    """
    from engine.mapreduce.spark.archive import JobArchive
    from engine.mapreduce.spark.cluster_job import SparkJob, in_shared_folder
    from engine.mapreduce.spark.session import open_session

    if request.listen is not None:
        raise UsageError("On Spark the executors are the workers, so others cannot join.")
    cls = request.job or request.loaded or find_job_class(request.app)
    state = _capture_state(request)
    # The default of a local job depends on the memory of this computer.
    request = request._replace(loaded=cls, memory=request.memory or MEMORY_BYTES)
    archive = JobArchive(cls, state)
    with open_session(request) as session:
        destination = destination or in_shared_folder(output)
        job = SparkJob(session, request, output, archive.write(session.folder), destination)
        workers = SPARK_PLANNED_WORKERS
        plan = make_plan(request, output, resume, workers, seeded=True, state=state, reader=job)
        with _open_journal(plan, output):
            result = job.run(plan)
    _raise_if_failed(result)
    return _summary_of(plan, output, result, start, session.cores, job.peak_memory)


def _create_token(output: OutputDirectory, request: Request) -> str | None:
    """Return the path of the token or key file for TCP; None for ipc, which needs none."""
    if request.listen is None or not request.listen.startswith("tcp://"):
        return None
    if request.keys:
        return request.keys
    from engine.wire.token_auth import make_token

    path = os.path.join(output.job_path, "token")
    unlink_if_exists(path)  # left by a killed coordinator
    make_token(path)
    return path


def _print_join_flags(request: Request, listener: Listener, token: str | None) -> None:
    credentials = (
        " --keys KEYS" if request.keys else f" --token {quote_path(token)}" if token else ""
    )
    address = request.advertise or listener.address
    print_notice(f"join with --join {quote(address)}{credentials}")


@contextmanager
def _open_journal(plan: Plan, output: OutputDirectory) -> Iterator[Journal]:
    """Yield the journal, opened or created. The scratch directory exists until the end."""
    scratch = plan.planned.scratch
    if plan.recovered.resumed:
        journal, _ = Journal.open(output.journal_path)
    else:
        journal = Journal.create(output.journal_path)
        journal.append([plan.planned])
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
        has_teardown="teardown" in hooks_of(type(plan.job)),
    )
    scheduler = Scheduler(plan.recovered, scheduler_config)
    return run_to_end(scheduler, environment)


def _summary(environment: JobEnvironment, result: JobResult, start: float, workers: int) -> Summary:
    """Return the summary of a job that has ended. Raises JobFailed if it has failed."""
    _raise_if_failed(result, environment.user_error)
    plan, output = environment.plan, environment.output
    return _summary_of(plan, output, result, start, workers, environment.peak_memory)


def _raise_if_failed(result: JobResult, cause: BaseException | None = None) -> None:
    if not result.ok:
        error = INPUT_ERRORS.get(result.reason, JobFailed)(result.text)
        if result.detail:
            error.add_note(result.detail)
        raise error from cause


def _summary_of(
    plan: Plan, output: OutputDirectory, result: JobResult, start: float, workers: int, peak: int
) -> Summary:
    """Return the summary of a successful job; `peak` is the largest memory of a worker."""
    counters = dict(result.counters)
    attempts = {name: counters.get(name, 0) for name in ATTEMPT_OUTCOMES}
    warnings = (*plan.inputs.warnings(), *input_warnings(result.notes, counters["malformed"] > 0))
    input_notes = (*plan.inputs.notes, *result.notes)
    warnings += tuple(skip_warnings(input_notes))
    if notes := counters.get("notes"):
        from engine.mapreduce.outputs.output_notes import output_warnings

        warnings += tuple(output_warnings(notes))
    if plan.request.app not in BUILT_IN:
        from engine.mapreduce.loading.name_checks import name_warnings

        warnings += name_warnings(plan.job)
    warnings += tuple(plan.program_state.warnings if plan.program_state else ())
    job_counters = result.job_counters
    if is_join(type(plan.job)):
        from engine.mapreduce.join import JoinJob, join_report

        assert isinstance(plan.job, JoinJob)
        job_counters, of_join = join_report(plan.job, job_counters)
        warnings += tuple(of_join)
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
            **({"map_only": True} if is_map_only(plan.job) else {}),
        },
        warnings + result.warnings,
        job_counters,
    )
