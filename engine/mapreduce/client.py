"""Run a job from a program: `run(Request(...))` returns when the outputs are complete.

Where a job runs (`engine.mapreduce.runners`):

* With `--on inline`: in this process.
* With small inputs, a compiled job such as word count runs in this process too, since starting
  workers takes longer than counting 16 MB (`small_word_count`). A Python job gets one supervised
  child process.
* Otherwise: in worker processes on this computer, one per core.

An output for a store or a URL is written to a local directory first (`sinks.staging`), except that
Spark's executors write to object storage themselves (`spark.object_storage`).
"""

from __future__ import annotations

import os
import sys
from time import monotonic

from engine.errors import EngineError, JobFailed, UsageError
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.inputs.input_files import is_url, public_name, without_file_scheme
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import find_inputs, find_small_inputs, selection_for
from engine.mapreduce.inputs.splits import (
    SLOW_SUFFIXES,
    SMALL_INPUT_BYTES,
    SMALL_INPUT_FILES,
    SMALL_PACKED_BYTES,
)
from engine.mapreduce.job import Pipeline
from engine.mapreduce.loading.job_loader import find_job_class
from engine.mapreduce.outputs.output_committer import OutputDirectory, read_manifest
from engine.mapreduce.request import MEMORY_BYTES_MIN, Request, Summary, probed
from engine.runtime.termination import Terminated, Termination
from engine.static_typing import TYPE_CHECKING, Callable

if TYPE_CHECKING:
    from engine.mapreduce.step_folder import StepFolder

__all__ = ["Request", "Summary", "Terminated", "run"]

_SEARCHED_BYTES_MAX = 256 << 20
"""Size of the largest tar archive that is searched for replaced members after a job has failed. A
larger one would delay the error message for too long."""


def run(request: Request) -> Summary:
    """Run a job to its end.

    Raises an `EngineError` with a message of one sentence: UsageError, NotFoundError or
    RefusedError before the job starts, and JobFailed if it cannot finish (then the output directory
    is as it was before). If this process is killed, the journal stays, and the job can be resumed.
    """
    _validate(request)
    request = request._replace(
        out=without_file_scheme(request.out), run_seed=int.from_bytes(os.urandom(7))
    )
    if request.spreadsheet or request.manifest:
        from engine.mapreduce.outputs.output_flags import apply_output_flags

        request = apply_output_flags(request)
    try:
        with Termination():
            if request.is_on_spark:
                return _run_on_spark(request)
            if not is_url(request.out):
                return _run_steps(request)
            from engine.mapreduce.sinks.staging import run_staged

            return run_staged(request, _run_steps)
    except OSError as error:
        out = public_name(request.out) if is_url(request.out) else os.path.abspath(request.out)
        where = error.filename or out
        raise JobFailed(f"{where}: {error.strerror or error}.") from error
    finally:
        processes = sys.modules.get("engine.runtime.workers.fresh_process")
        if processes and not request.fork:  # a command has no further job
            processes.stop_zygote()


def _run_on_spark(request: Request) -> Summary:
    """Run a job, or all steps of a pipeline, in one Spark session.

    If the output is a URL and there is no `--scratch`, the executors keep their files in object
    storage. Otherwise they use a folder that all of them reach.
    """
    from engine.mapreduce.spark.session import shared_session
    from engine.mapreduce.spark.shared_folder import check_file_system
    from engine.mapreduce.store_url import is_store_url

    def run_in_folder(request: Request) -> Summary:
        check_file_system(request.out)
        return _run_steps(request)

    with shared_session():
        if not is_url(request.out):
            return run_in_folder(request)
        if request.scratch is not None or is_store_url(request.out):
            from engine.mapreduce.sinks.staging import run_staged
            from engine.mapreduce.spark.status import notice

            notice(f"the output for {public_name(request.out)} passes through this computer.")
            return run_staged(request, run_in_folder)
        from engine.mapreduce.spark import object_storage

        request = object_storage.prepare(request)

        def run_job(request: Request) -> Summary:
            return _run_exactly(request, lambda request, _: object_storage.run_job(request))

        return _run_steps(request, run_job, object_storage.RemoteStepFolder)


def _run_steps(
    request: Request,
    run_job: Callable[[Request], Summary] | None = None,
    step_folder: Callable[[str], StepFolder] | None = None,
) -> Summary:
    """Run a job, or each step of a pipeline.

    `run_job` runs one job, and `step_folder` opens the folder for the outputs of a pipeline's
    earlier steps. By default, both use a local directory.
    """
    run_job = run_job or _run_job
    if request.app in BUILT_IN:
        return run_job(request)
    cls = request.job or probed(find_job_class, "load")(request.app)
    request = request._replace(loaded=cls)
    if not issubclass(cls, Pipeline):
        return run_job(request)
    from engine.mapreduce.finished_output import last_step
    from engine.mapreduce.pipeline import run_pipeline
    from engine.mapreduce.planner import output_format_of
    from engine.mapreduce.step_folder import LocalStepFolder

    last = last_step(request)
    output_format_of(request, last).check(last)  # before the earlier steps run
    return run_pipeline(request, cls, (step_folder or LocalStepFolder)(request.out), run_job)


def _run_job(request: Request) -> Summary:
    started_at = monotonic()
    output = OutputDirectory(request.out)
    state = output.acquire(force=request.force, resume=request.resume)
    if state == "complete":
        from engine.mapreduce.finished_output import check_same_job, finished_summary

        manifest = read_manifest(output.path)
        assert manifest is not None
        check_same_job(request, output.path, manifest)
        return finished_summary(output.path, manifest)
    keep = state == "resume"  # a correct command can still resume it, unless the job itself fails
    try:
        small = _small_inputs(request)
        if small and state == "fresh" and request.app == "wordcount":
            from engine.mapreduce.small_word_count import run_small_word_count

            if summary := run_small_word_count(request, small, output, started_at):
                return summary
        from engine.mapreduce.runners import choose_runner

        runner = choose_runner(request, small=bool(small))

        def run_once(request: Request, is_first: bool) -> Summary:
            if not is_first:
                output.reset_job()
            return runner(request, output, is_first and state == "resume", started_at)

        summary = _run_exactly(request, run_once)
        keep = False
        return summary
    except JobFailed:
        if keep and output.has_plan:  # it has none if its module cannot be imported, for example
            keep = output.has_started_over and os.path.isdir(output.inputs_path)
            if keep:  # the upgrade may be the cause, and the corrected job needs its saved inputs
                output.reset_job()
        raise
    except KeyboardInterrupt:
        keep = False
        raise
    finally:
        output.release(keep=keep or output.interrupted)


def _run_exactly(request: Request, run_once: Callable[[Request, bool], Summary]) -> Summary:
    """Run a job with `run_once`, which reads each tar archive in one pass. If that turns out to be
    wrong, as when a later member replaces an earlier one, start over and read them in two passes.

    A job with `--listen` fails instead, since the workers that had joined it have exited. The
    second argument of `run_once` is True for the first start.
    """
    from engine.mapreduce.messages import IrregularArchive

    try:
        return run_once(request, True)
    except IrregularArchive as error:
        if request.listen is not None:  # the workers that had joined have exited
            raise JobFailed(str(error)) from error
    except (JobFailed, UsageError) as error:
        if request.listen is not None or not _may_be_misread(request, str(error)):
            raise
    selection = selection_for(request)._replace(has_two_passes=True)
    return run_once(request._replace(selection=selection), False)


def _may_be_misread(request: Request, error: str) -> bool:
    """Return whether an error names a tar archive that needs two passes.

    The job may then have failed on a member that it should not read, such as one that `tar
    --update` has replaced, and should start over.
    """
    selection = selection_for(request)
    if selection.has_two_passes or (".tar" not in error and ".tgz/" not in error):
        return False
    from contextlib import suppress

    from engine.mapreduce.inputs.decoding.unpacking import needs_two_passes

    names = [name for name in request.inputs if name != "-" and not is_url(name)]
    with suppress(EngineError):
        for entry in find_inputs(names, selection):
            if f"{entry.path}/" in error and entry.size <= _SEARCHED_BYTES_MAX:
                return needs_two_passes(entry.path)
    return False


def _small_inputs(request: Request) -> InputList | None:
    """Return the list of inputs if they are so small that one process is fastest; otherwise None.

    It is also None if the request itself says where the job runs, or on how many workers.
    """
    if request.on or request.fork or request.workers is not None or request.listen is not None:
        return None
    limits = SMALL_INPUT_BYTES, SMALL_INPUT_FILES
    small = find_small_inputs(request.inputs, *limits, selection_for(request))
    if small and _has_slow_compression(small):
        return None
    if small and dict(request.options).get("extract"):
        from engine.mapreduce.inputs.extraction.kinds import has_slow_documents

        return None if has_slow_documents(request.options, small) else small
    return small


def _has_slow_compression(inputs: InputList) -> bool:
    """Return whether small inputs have so much bzip2 or xz that several workers are faster."""
    if inputs.bytes < SMALL_PACKED_BYTES:
        return False
    sizes = (one.size for one in inputs if one.path.lower().endswith(SLOW_SUFFIXES))
    return sum(sizes) >= SMALL_PACKED_BYTES


def _validate(request: Request) -> None:
    if "" in request.inputs:
        raise UsageError("An INPUT is empty: perhaps a variable of the shell is not set.")
    scheme, slash, rest = request.out.partition(":/")
    if slash and scheme.isidentifier() and not rest.startswith("/"):
        url = public_name(f"{scheme}://{rest}")
        out = url.replace("://", ":/", 1)
        raise UsageError(f"--out {out}: write {url} for a URL, or ./{out} for a local folder.")
    if request.workers is not None and not 0 <= request.workers <= 512:
        raise UsageError(f"--workers {request.workers}: give a number from 1 to 512.")
    if request.reducers < 1 or request.reducers > 10_000:
        raise UsageError(f"--reducers {request.reducers}: give a number from 1 to 10000.")
    if request.workers == 0 and request.listen is None:
        raise UsageError("--workers 0 without --listen: there would be no worker.")
    if isinstance(request.memory, str):
        raise UsageError(f"memory is a number of bytes, such as 64 << 20, not {request.memory!r}.")
    if request.memory is not None and not MEMORY_BYTES_MIN <= request.memory <= 1 << 50:
        raise UsageError(f"--memory of {request.memory:,} bytes: give at least 1 MB, up to 1024T.")
    if request.skip_bad >= 1 << 64:
        raise UsageError(f"--skip-bad {request.skip_bad}: give a number below 2^64.")
    if request.record_timeout is not None and not request.record_timeout <= 1e9:
        raise UsageError(f"--record-timeout {request.record_timeout:g}: give at most 1e9 seconds.")
    if request.on not in ("", "inline", "local", "spawn") and not request.is_on_spark:
        raise UsageError(
            f"--on {request.on}: runs on inline, local, spawn, spark://HOST:PORT or "
            "sc://HOST:PORT; for any other cluster, start the job's file with spark-submit and "
            "--on spark."
        )
    if request.on == "inline" and request.listen is not None:
        raise UsageError("--on inline runs in one process, which workers cannot join.")
    if request.scratch is not None and not os.path.isdir(request.scratch):
        advice = "give a local one" if is_url(request.scratch) else "make it first"
        raise UsageError(f"--scratch {public_name(request.scratch)}: no such directory; {advice}.")
