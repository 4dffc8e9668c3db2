"""Saves the lists and tables among the inputs of `run` as files, which any worker can read again.

The name of their folder contains a digest of the data, and the folder is kept for as long as the
job can be resumed. So a resumed job with equal data finds the files that its journal names, and one
with other data is refused.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from itertools import count
from tempfile import TemporaryDirectory, gettempdir
from typing import Any

from engine.errors import EngineError, JobFailed, RefusedError, UsageError
from engine.mapreduce.inputs.input_files import is_url
from engine.mapreduce.job import Job, Pipeline
from engine.mapreduce.loading.job_loader import find_job_class
from engine.mapreduce.loading.step_classes import place_of, step_classes
from engine.mapreduce.memory_parts import parts_of
from engine.mapreduce.outputs.output_committer import JOB, STEPS
from engine.mapreduce.request import Request
from engine.mapreduce.store_url import is_store_url
from engine.storage.files import remove_tree, write_atomically

FOLDER_PREFIX = ".engine-inputs-"


@contextmanager
def saved_inputs(
    request: Request, lists: Sequence[Sequence[Any]], can_resume: bool
) -> Iterator[list[list[str]]]:
    """Context that saves each `Records` in `lists` as a folder of files. It yields a copy of
    `lists` in which each `Records` is replaced by the path of its folder.

    At the end, the files are deleted unless the job can still be resumed.
    """
    is_shared = request.is_on_spark and is_url(request.out) and not is_store_url(request.out)
    folder = (_RemoteFolder if is_shared and not request.scratch else _LocalFolder)(request)
    names, numbers = [list(some) for some in lists], count(1)
    try:
        for position, some in enumerate(names, 1):
            for (index, one), number in zip(enumerate(some), numbers, strict=False):
                if not isinstance(one, str):
                    readers = _readers_of(request, position)
                    parts = parts_of(one.data, f"input-{number}", readers, dict(request.options))
                    some[index] = _save(folder, parts)
        yield names
        can_resume = False
    except EngineError as error:
        part = re.compile(re.escape(folder.path) + r"/\w+/(input-\d+)(\.\d+)?\.[\w-]+")
        error.args = tuple(part.sub(r"\1", one) if type(one) is str else one for one in error.args)
        raise
    finally:
        with suppress(EngineError):
            if not can_resume or not folder.is_needed():
                folder.remove()


def _readers_of(request: Request, position: int) -> list[type[Job]]:
    """Return the job classes that read the input argument of `run` at `position`: the job itself,
    or some steps of a pipeline."""
    cls = request.job or find_job_class(request.app)
    if not issubclass(cls, Pipeline):
        return [cls]
    places = {step: place for step in step_classes(cls, request.app) if (place := place_of(step))}
    joins = [step for step, place in places.items() if place.further == position]
    return joins or [step for step, place in places.items() if place.reads_input]


def _save(folder: _LocalFolder | _RemoteFolder, parts: Iterator[tuple[str, bytes]]) -> str:
    digest = sha256()
    try:
        with folder.new_draft() as draft:
            os.mkdir(files := os.path.join(draft, "files"))
            for name, data in parts:
                digest.update(f"{name} {len(data)} ".encode())
                digest.update(data)
                write_atomically(os.path.join(files, name), data, sync=False)
            return folder.keep(files, digest.hexdigest()[:24])
    except OSError as error:
        raise JobFailed(
            f"The data in memory cannot be saved in {folder.path} ({error.strerror}); "
            "name another folder with `scratch`."
        ) from error


class _LocalFolder:
    """Local folder for the files in which in-memory inputs are saved. It is in the scratch
    directory, or else beside the output."""

    def __init__(self, request: Request) -> None:
        out = request.out.removeprefix("file://localhost").removeprefix("file://")
        self._out = out if is_url(out) else os.path.abspath(out)
        parent = request.scratch or (gettempdir() if is_url(out) else os.path.dirname(self._out))
        name = FOLDER_PREFIX + sha256(os.fsencode(self._out)).hexdigest()[:12]
        self.path = os.path.join(os.path.abspath(parent), name)
        if request.scratch and not os.path.isdir(parent):
            raise UsageError(f"scratch {parent}: no such directory; make it first.")
        if os.path.lexists(self.path) and not self._is_own():
            raise RefusedError(f"{self.path} belongs to another user; name another `scratch`.")

    def _is_own(self) -> bool:
        return os.lstat(self.path).st_uid == os.geteuid()

    def new_draft(self) -> TemporaryDirectory[str]:
        if not os.path.lexists(self.path) or not self._is_own():
            os.makedirs(self.path, 0o700)
        return TemporaryDirectory(dir=self.path)

    def keep(self, files: str, name: str) -> str:
        """Rename the folder `files` to the subfolder `name` of this one, and return its new path.
        If a killed job has left that subfolder with equal files, it is kept, and nothing is
        renamed."""
        from filecmp import cmpfiles

        path, names = os.path.join(self.path, name), os.listdir(files)
        # Files with the right name may still have been damaged by a power loss.
        if cmpfiles(files, path, names, shallow=False)[0] != names:
            remove_tree(path)
            os.rename(files, path)
        return path

    def is_needed(self) -> bool:
        """Return whether a job with this output is running, or can be resumed."""
        return any(os.path.exists(os.path.join(self._out, name)) for name in (JOB, STEPS))

    def remove(self) -> None:
        remove_tree(self.path)


class _RemoteFolder:
    """Folder in object storage for the files in which in-memory inputs are saved, so that Spark's
    executors can read them. It is beside the job's output."""

    def __init__(self, request: Request) -> None:
        from engine.mapreduce.sinks.remote_sink import RemoteSink

        self._out, self.path = RemoteSink(request.out), request.out.rstrip("/") + ".engine-inputs"
        if "/" not in self.path.partition("://")[2]:
            raise UsageError(f"{self._out.name} has no parent for the inputs; name a folder in it.")
        self._sink = RemoteSink(self.path)

    def new_draft(self) -> TemporaryDirectory[str]:
        return TemporaryDirectory()

    def keep(self, files: str, name: str) -> str:
        from engine.mapreduce.spark.shared_folder import RemoteFolder

        self._sink.make_folder(name)
        folder = RemoteFolder(f"{self.path}/{name}")
        for file in os.listdir(files):
            if not folder.exists(url := f"{folder.path}/{file}"):
                folder.upload(os.path.join(files, file), url)
        return folder.path

    def is_needed(self) -> bool:
        self._out.inspect()
        return bool(self._out.work_folders)

    def remove(self) -> None:
        self._sink.remove("")
