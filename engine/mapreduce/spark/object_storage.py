"""Jobs on Spark whose output is a URL: the executors write there, and no folder is shared.

::

    OUT/.job/RANDOM/    the archive, the arguments of tasks, and the files of their attempts
    OUT/.steps/N/       the output of an earlier step of a pipeline, with a `.job` of its own

All that `--resume` needs is there, so another computer can resume a pipeline. An object store has
no locks: a job that still runs looks like one that was killed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any

from engine.errors import EngineError, JobFailed, RefusedError
from engine.mapreduce.finished_output import finished_summary
from engine.mapreduce.outputs.output_committer import JOB, STEPS, OutputDirectory, Part, with_files
from engine.mapreduce.request import Request, Summary
from engine.mapreduce.runners import run_spark
from engine.mapreduce.sinks.remote_sink import RemoteSink
from engine.mapreduce.sinks.staging import check_sink
from engine.mapreduce.spark.cluster_job import Destination
from engine.mapreduce.spark.shared_folder import RemoteFolder
from engine.mapreduce.step_folder import DEFINITION, FAILED, is_output_of


def prepare(request: Request) -> Request:
    """Check the output URL, and return the request without a slash at the end of that URL. Raises
    UsageError."""
    return RemoteSink(request.out).prepare(request._replace(out=request.out.rstrip("/")))


def _is_taken(sink: RemoteSink) -> RefusedError:
    return RefusedError(
        f"{sink.name} holds a job that was killed, or that still runs; when it has ended, "
        "finish it with --resume, or start over with --force."
    )


def run_job(request: Request) -> Summary:
    """Run a job, or a step of a pipeline, on Spark with its output and its intermediate files at
    the URL `request.out`."""
    started_at, sink = monotonic(), RemoteSink(request.out)
    sink.inspect()
    has_begun = JOB in sink.work_folders  # so it was allowed to replace the output
    if has_begun and not request.force and not request.resume:
        raise _is_taken(sink)
    if (finished := check_sink(request, sink, request.force or has_begun)) is not None:
        return finished_summary(sink.name, finished)

    def publish(parts: list[Part], manifest: dict[str, Any]) -> None:
        manifest = with_files(manifest, parts)
        files = zip(manifest["files"], parts, strict=True)
        sink.inspect()
        sink.adopt({file["name"]: part.path for file, part in files}, manifest)

    sink.make_folder(own := f"{JOB}/{os.urandom(8).hex()}")
    try:
        with TemporaryDirectory(prefix="engine-") as folder:
            output = OutputDirectory(folder)
            output.acquire(force=False, resume=False)
            try:
                destination = Destination(RemoteFolder(f"{request.out}/{own}"), publish)
                summary = run_spark(request, output, False, started_at, destination)
            finally:
                output.release()
    except BaseException:
        with suppress(EngineError):
            sink.remove(own if has_begun else JOB)
        raise
    sink.remove(JOB)
    return summary._replace(output=sink.name)


class RemoteStepFolder:
    """Implements `engine.mapreduce.step_folder.StepFolder` at a URL."""

    def __init__(self, out: str) -> None:
        self.path = f"{out}/{STEPS}"
        self._out, self._sink, self._files = out, RemoteSink(out), RemoteFolder(self.path)

    def open(self, *, force: bool, resume: bool) -> bool:
        sink, state = self._sink, self._sink.inspect()
        begun = self._files.exists(f"{self.path}/{DEFINITION}")
        begun = begun and (resume or not self.read(FAILED))
        is_unfinished = JOB in sink.work_folders or (state.has_data and not state.complete)
        if not force and (not resume if begun else is_unfinished):
            raise _is_taken(sink)
        if state.complete and not begun and not force:
            return False
        self._is_resumed = begun and resume
        if not self._is_resumed:
            self._remove()
        sink.remove(f"{STEPS}/{FAILED}")
        sink.make_folder(STEPS)
        return True

    def exists(self, path: str) -> bool:
        return self._files.exists(path)

    def read(self, name: str) -> bytes:
        return self._files.read(path) if self.exists(path := f"{self.path}/{name}") else b""

    def write(self, name: str, data: bytes) -> None:
        self._files.write(f"{self.path}/{name}", data)

    def finished(self, out: str) -> dict[str, Any] | None:
        sink = self._sink if out == self._sink.name else RemoteSink(out)
        state = sink.inspect()
        return state.manifest if state.complete and JOB not in sink.work_folders else None

    def has_begun(self, app: str) -> bool:
        return is_output_of(self._sink.inspect().manifest, app)

    def starts_over(self, out: str) -> bool:
        return False  # object storage holds neither a journal nor saved inputs

    def delete(self, paths: Iterable[str]) -> None:
        for path in paths:
            self._sink.remove(path.removeprefix(f"{self._out}/"))

    def write_manifest(self, manifest: dict[str, Any]) -> None:
        self._sink.write_manifest(manifest)

    def close(self, error: BaseException | None, *, keep: bool) -> None:
        if error is None:
            self._remove()
            return
        with suppress(EngineError):  # the first error is the one to report
            keep |= self._is_resumed and not isinstance(error, JobFailed | KeyboardInterrupt)
            if not keep:
                self._remove()

    def _remove(self) -> None:
        self._sink.remove(f"{STEPS}/{DEFINITION}")
        self._sink.remove(STEPS)
