"""The folder that a job's driver and executors share, on a file system or in object storage."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any

from engine.mapreduce.inputs.input_files import is_url
from engine.storage.files import read_at, write_atomically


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
        """Return the local folder in which a task writes the files for `keep`."""
        return self.path

    def keep(self, local: str) -> str:
        """Return the shared path of a file in `parts_folder`."""
        return local

    def fetch(self, path: str, scratch: str) -> str:
        """Return the local path of a shared file, which is valid until the next call."""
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
        _request(path, lambda system, name: system.put_file(local, name))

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


def open_folder(path: str) -> SharedFolder:
    """Return the shared folder at a path or URL."""
    return RemoteFolder(path) if is_url(path) else SharedFolder(path)
