"""The folder in which a pipeline keeps the outputs of its earlier steps: `OUT/.steps`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Protocol

from engine.errors import DamagedData, JobFailed, RefusedError
from engine.mapreduce.other_releases import is_own_output, own_journal
from engine.mapreduce.outputs.output_committer import (
    STEPS,
    OutputDirectory,
    read_manifest,
    write_manifest,
)
from engine.storage.files import DirectoryLock, remove_tree, unlink_if_exists, write_atomically

DEFINITION = "definition"
"""Name of the file in `.steps` that identifies the pipeline. It is written before any other."""
FAILED = "failed"
"""Name of the file in `.steps` that marks a pipeline which has ended with an error. Such a pipeline
starts over at its next run, unless that has `--resume`."""


class StepFolder(Protocol):
    """Interface of the folder `OUT/.steps`, which holds the outputs of a pipeline's earlier steps
    on a disk or in object storage."""

    path: str

    def open(self, *, force: bool, resume: bool) -> bool:
        """Create the folder, or take over that of a killed pipeline. Return False if the final
        output is already complete. Raises RefusedError."""

    def exists(self, path: str) -> bool:
        """Return whether a file of a step exists."""

    def read(self, name: str) -> bytes:
        """Return the content of a file in the folder, or b"" if it does not exist."""

    def write(self, name: str, data: bytes) -> None:
        """Replace a file in the folder atomically."""

    def finished(self, out: str) -> dict[str, Any] | None:
        """Return the manifest of the output at `out`, which is a step's or the final one. Return
        None if its job has not finished."""

    def has_begun(self, app: str) -> bool:
        """Return whether the pipeline's last step, whose name is `app`, has begun to write the
        final output. An output that another release has finished does not count."""

    def starts_over(self, out: str) -> bool:
        """Return whether `out` holds a killed job that starts over by itself when it is resumed.
        Its folder must then be kept, since it may hold saved inputs."""

    def delete(self, paths: Iterable[str]) -> None:
        """Delete files and folders of steps, if they exist."""

    def write_manifest(self, manifest: dict[str, Any]) -> None:
        """Replace the manifest of the output."""

    def close(self, error: BaseException | None, *, keep: bool) -> None:
        """Release the folder at the end of a pipeline, and delete it unless `keep` is set or the
        pipeline can still be resumed. `error` is the exception that has ended the pipeline, if any.
        """


def is_output_of(manifest: dict[str, Any] | None, app: str) -> bool:
    """Return whether this release has written a manifest for the job with the name `app`."""
    return manifest is not None and manifest["app"] == app and is_own_output(manifest)


class LocalStepFolder:
    """Implements `StepFolder` in an output directory."""

    def __init__(self, out: str) -> None:
        self._output = OutputDirectory(out)
        self.path = os.path.join(self._output.path, STEPS)

    def open(self, *, force: bool, resume: bool) -> bool:
        output, begun = self._output, os.path.isdir(self.path)
        if begun:
            DirectoryLock(self.path).close()  # RefusedError if the pipeline still runs
            if not resume and not force and not self.read(FAILED):
                raise RefusedError(
                    f"{output.path} holds a job that was killed: finish it with --resume, "
                    "or start over with --force."
                )
        state = output.acquire(force=force, resume=resume)
        if state == "complete" and not begun:
            return False
        if state == "resume" and not begun:
            output.release(keep=True)
            raise RefusedError(f"{output.path} holds another killed job; start over with --force.")
        if not resume:
            remove_tree(self.path)
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        self._lock, self._is_resumed = DirectoryLock(self.path), begun and resume
        unlink_if_exists(os.path.join(self.path, FAILED))
        output.release(keep=state == "resume")
        return True

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def read(self, name: str) -> bytes:
        with suppress(FileNotFoundError), open(os.path.join(self.path, name), "rb") as file:
            return file.read()
        return b""

    def write(self, name: str, data: bytes) -> None:
        write_atomically(os.path.join(self.path, name), data)

    def finished(self, out: str) -> dict[str, Any] | None:
        return None if os.path.exists(OutputDirectory(out).journal_path) else read_manifest(out)

    def has_begun(self, app: str) -> bool:
        is_finished = is_output_of(read_manifest(self._output.path), app)
        return is_finished or os.path.exists(self._output.journal_path)

    def starts_over(self, out: str) -> bool:
        output = OutputDirectory(out)
        with suppress(DamagedData):
            return output.has_job() and not own_journal(output)
        return False

    def delete(self, paths: Iterable[str]) -> None:
        for path in paths:
            (remove_tree if os.path.isdir(path) else unlink_if_exists)(path)

    def write_manifest(self, manifest: dict[str, Any]) -> None:
        write_manifest(self._output.path, manifest)

    def close(self, error: BaseException | None, *, keep: bool) -> None:
        output = self._output
        if isinstance(error, JobFailed | KeyboardInterrupt):
            steps = [os.path.join(self.path, name) for name in os.listdir(self.path)]
            jobs = output, *map(OutputDirectory, steps)
            keep |= any(os.path.exists(job.journal_path) for job in jobs)  # it can be resumed
        elif error is not None:
            keep |= self._is_resumed
        if not keep:  # renamed first, so that a crash leaves no step half deleted
            remove_tree(output.job_path)
            os.rename(self.path, output.job_path)
            output.release()
        self._lock.close()
