"""Runs a job whose output goes to a store or a URL (a *sink*). The job writes to a local staging
directory first, whose files are then loaded into the sink.

The staging directory is named after the sink, so `--resume` finds it again::

    SCRATCH/.engine-mr-out-DIGEST/    in the directory for temporary files unless --scratch is given
        lock                          held from the start of the job to the end of the load
        force                         the job was started with --force, so its resume may replace
        out/                          an ordinary output directory
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from tempfile import gettempdir
from time import monotonic
from typing import Any

from engine.errors import EngineError, JobFailed, RefusedError
from engine.mapreduce.finished_output import check_same_job, finished_summary
from engine.mapreduce.outputs.output_committer import (
    SCRATCH_PREFIX,
    STEPS,
    OutputDirectory,
    read_manifest,
)
from engine.mapreduce.outputs.output_formats import measure_file
from engine.mapreduce.request import Request, Summary
from engine.mapreduce.sinks.sink import Sink
from engine.mapreduce.step_folder import FAILED
from engine.mapreduce.store_url import is_store_url
from engine.storage.files import DirectoryLock, remove_tree, unlink_if_exists, write_atomically
from engine.storage.result_file import ResultExists

WAS_KILLED = "holds a job that was killed: finish it with --resume, or start over with --force."


def open_sink(url: str) -> Sink:
    """Return the sink of a URL; it does not connect yet. Raises UsageError."""
    if is_store_url(url):
        from engine.mapreduce.sinks.store_sink import StoreSink

        return StoreSink(url)
    from engine.mapreduce.sinks.remote_sink import RemoteSink

    return RemoteSink(url)


def run_staged(request: Request, run_job: Callable[[Request], Summary]) -> Summary:
    """Run a job whose `--out` is a store or a URL: call `run_job` with a local directory as its
    output, and then load that output into the destination."""
    started_at = monotonic()
    sink = open_sink(request.out)
    request = sink.prepare(request)
    with _locked_staging(request, sink) as folder:
        out, force_path = os.path.join(folder, "out"), os.path.join(folder, "force")
        has_failed = os.path.exists(os.path.join(out, STEPS, FAILED))
        if not request.resume and (has_failed or OutputDirectory(out).was_refused()):
            _discard(out)
        has_begun = os.path.isdir(out)
        if has_begun and not request.force and not request.resume:
            raise RefusedError(f"{sink.name} {WAS_KILLED}")
        may_replace = request.force or (has_begun and os.path.exists(force_path))
        if (finished := check_sink(request, sink, may_replace)) is not None:
            _discard(out)
            return finished_summary(sink.name, finished)
        if request.force:
            _discard_finished(out)
            write_atomically(force_path, b"")
        elif not has_begun:
            unlink_if_exists(force_path)
        try:
            summary = run_job(request._replace(out=out))
        except RefusedError as error:
            raise RefusedError(str(error).replace(out, sink.name)) from error
        if check_sink(request, sink, may_replace) is None:  # again, since the job took its time
            _load(sink, out)
        _discard(out)
    notes = {name: value for name, value in summary.notes.items() if name != "complete"}
    return summary._replace(seconds=monotonic() - started_at, output=sink.name, notes=notes)


def check_sink(request: Request, sink: Sink, may_replace: bool) -> dict[str, Any] | None:
    """Check that the job may write to its destination, and raise RefusedError if not.

    If the job is resumed and its output there is complete already, return that output's manifest.
    Otherwise return None.
    """
    state = sink.inspect()
    if may_replace or not (state.manifest or state.has_data):
        return None
    if state.manifest is not None and request.resume:
        check_same_job(request, sink.name, state.manifest)
        return state.manifest if state.complete else None
    if state.manifest is not None and not state.complete:
        raise RefusedError(f"{sink.name} {WAS_KILLED}")
    what = "the output of a job" if state.manifest else "data that is not the output of a job"
    raise ResultExists(f"{sink.name} holds {what}: name another --out, or replace it with --force.")


def _load(sink: Sink, out: str) -> None:
    manifest = read_manifest(out)
    assert manifest is not None
    try:
        _verify_files(out, manifest)
        sink.load(out, manifest)
    except JobFailed:
        _discard(out)
        raise
    except EngineError as error:
        advice = f"The output is kept in {out}; finish with --resume."
        raise type(error)(f"{sink.name} is not complete: {error} {advice}") from error


def _verify_files(out: str, manifest: dict[str, Any]) -> None:
    """Raise JobFailed if a local output file no longer matches the manifest. That can happen
    between a failed upload and its `--resume`."""
    for entry in manifest["files"]:
        path = os.path.join(out, entry["name"])
        expected = (entry["bytes"], int(entry["crc32c"], 16))
        if not os.path.exists(path) or measure_file(path) != expected:
            raise JobFailed(f"{path} is missing or damaged; run the job again with --force.")


@contextmanager
def _locked_staging(request: Request, sink: Sink) -> Iterator[str]:
    """Context that locks and yields the local directory in which a job's output is kept until it is
    loaded into `sink`. At the end, the directory is deleted unless it holds a job that can be
    resumed."""
    folder = staging_path(request.scratch, sink.identity)
    while (lock := try_lock_staging(folder, sink.name)) is None:
        continue
    with lock:
        try:
            yield folder
        finally:
            with suppress(OSError):
                os.rmdir(os.path.join(folder, "out"))  # empty after some failed jobs
            if not os.path.isdir(os.path.join(folder, "out")):
                remove_tree(folder)


def staging_path(scratch: str | None, identity: str) -> str:
    """Return the path of this user's staging directory for a destination."""
    digest = sha256(os.fsencode(f"{os.getuid()} {identity}")).hexdigest()[:24]
    return os.path.join(os.path.abspath(scratch or gettempdir()), f"{SCRATCH_PREFIX}out-{digest}")


def try_lock_staging(folder: str, name: str) -> DirectoryLock | None:
    """Create and lock the staging directory of the destination `name`. Raises RefusedError.

    Returns None if the last owner has just deleted the directory.
    """
    with suppress(FileExistsError):
        os.mkdir(folder, 0o700)
    try:
        status = os.lstat(folder)  # the name is predictable, and its parent may be shared
        is_own = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()
        lock = DirectoryLock(folder) if is_own else None
    except FileNotFoundError:
        return None
    except RefusedError as error:
        raise RefusedError(
            f"{name} is being written by another job: wait for it, or name another --out."
        ) from error
    if lock is None:
        raise RefusedError(f"{folder} is not a directory of this user; name another --scratch.")
    if lock.is_valid():
        return lock
    lock.close()
    return None


def _discard_finished(out: str) -> None:
    """Delete a complete output that is left in the staging directory, before a job with `--force`
    starts.

    Otherwise, if the new job failed or was killed, `--resume` would load the old output.
    """
    if read_manifest(out) is not None:
        _discard(out)


def _discard(out: str) -> None:
    """Delete an output directory. It is renamed first, so that a crash leaves no part of it."""
    old = f"{out}.old"
    remove_tree(old)
    with suppress(FileNotFoundError):
        os.rename(out, old)
    remove_tree(old)
