"""The folder that a job's driver and executors share, on a file system or in object storage."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import is_url
from engine.mapreduce.outputs.output_committer import SCRATCH_PREFIX
from engine.storage.files import is_disk_full, read_at, sync_directory, sync_file, write_atomically


class SharedFolder:
    """A folder that all computers reach under the same path. Methods take whole paths."""

    def __init__(self, path: str) -> None:
        self.path = path

    def new_path(self, prefix: str) -> str:
        """Return a path that no other attempt on any computer uses."""
        return f"{self.path}/{prefix}-{os.urandom(8).hex()}"

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        with open(path, "rb") as file:
            return file.read() if end is None else read_at(file.fileno(), end - start, start)

    def write(self, path: str, data: bytes) -> None:
        write_atomically(path, data, sync=False)

    def upload(self, local: str, path: str) -> None:
        shutil.copyfile(local, path)

    def parts_folder(self, scratch: str) -> str:
        """Return the local folder in which a task should write output files before it passes them
        to `keep`."""
        return self.path

    def keep(self, local: str) -> str:
        """Make the output file that a task has written at the path `local` available to other
        computers, and return its shared path. The file must be in the folder that `parts_folder`
        has named."""
        return local

    def fetch(self, path: str, scratch: str) -> str:
        """Return a local path from which a shared file can be read. It may be a download into
        `scratch`, which the next call overwrites."""
        return path


class RemoteFolder(SharedFolder):
    """A folder at a URL. Methods raise an EngineError if requests keep failing."""

    def exists(self, path: str) -> bool:
        return bool(_request(path, lambda system, name: system.exists(name)))

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        span = {} if end is None else {"start": start, "end": end}
        return bytes(_request(path, lambda system, name: system.cat_file(name, **span)))

    def write(self, path: str, data: bytes) -> None:
        _request(path, lambda system, name: system.pipe_file(name, data))

    def upload(self, local: str, path: str) -> None:
        from engine.mapreduce.inputs.remote.remote_requests import upload_file

        _request(path, lambda system, name: upload_file(path, system, local, name))

    def parts_folder(self, scratch: str) -> str:
        return scratch

    def keep(self, local: str) -> str:
        self.upload(local, path := self.new_path("part"))
        return path

    def fetch(self, path: str, scratch: str) -> str:
        local = os.path.join(scratch, "fetched")
        _request(path, lambda system, name: system.get_file(name, local))
        return local


def _request(url: str, action: Callable[[Any, str], Any]) -> Any:
    from engine.mapreduce.inputs.remote.remote_requests import open_system, retry

    return retry(url, partial(action, *open_system(url)))


def check_file_system(out: str) -> None:
    """Raise UsageError if the file system of an output folder cannot lock, sync, change or rename
    files. Mounted object stores often cannot."""
    parent = os.path.abspath(out)
    while not os.path.isdir(parent):
        parent = os.path.dirname(parent)
    if not os.access(parent, os.W_OK):
        return  # the job reports that, unless its output is complete
    with tempfile.TemporaryDirectory("", SCRATCH_PREFIX, parent, True) as folder:
        os.mkdir(old := f"{folder}/old")
        need = "write files"
        try:
            with open(f"{old}/file", "w+b", buffering=0) as file:
                file.write(b"probe")
                need = "lock files"
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                need = "sync files"
                sync_file(file.fileno())
                sync_directory(old)
                need = "change written files"
                os.pwrite(file.fileno(), b"P", 0)
                os.ftruncate(file.fileno(), 1)
            need = "rename folders"
            os.rename(old, f"{folder}/new")
        except OSError as error:
            if is_disk_full(error):
                raise
            raise UsageError(
                f"The file system of {parent} cannot {need} ({error.strerror}), which a job needs "
                "for its output; give a URL such as s3://BUCKET/FOLDER as --out without --scratch, "
                "or a folder on a file system such as NFS."
            ) from error


def open_folder(path: str) -> SharedFolder:
    """Return the shared folder at a path or URL."""
    return RemoteFolder(path) if is_url(path) else SharedFolder(path)
