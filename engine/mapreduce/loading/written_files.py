"""Keeps a job's `__init__` in a worker from truncating a file that the user's program is writing.

While a job runs, `.job/written` lists the program's host name and the paths of these files,
separated by null bytes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from engine.runtime.workers.descriptors import list_descriptors

_NAME = "written"


def is_engine_file(path: str) -> bool:
    """Return whether a file is one that the engine keeps for a running job."""
    return "/.job/" in path or "/.steps/" in path


def save_written_files(folder: str) -> None:
    """Record which files this process has open for writing, so that workers can avoid truncating
    them. The list is saved in `folder`, the job's `.job` folder."""
    paths = [one.path for one in list_descriptors() if one.is_written_file]
    with open(os.path.join(folder, _NAME), "wb") as file:
        file.write(os.fsencode("\0".join([os.uname().nodename, *paths])))


def read_written_files(folder: str) -> tuple[bool, list[str]]:
    """Return whether the user's program runs on this host, and the paths of the files that it has
    open for writing. `folder` is the job's `.job` folder."""
    try:
        with open(os.path.join(folder, _NAME), "rb") as file:
            host, *paths = os.fsdecode(file.read()).split("\0")
    except OSError:  # an executor that shares no folder with the program
        return False, []
    return host == os.uname().nodename, paths


@contextmanager
def protected(paths: Iterable[str]) -> Iterator[None]:
    """Inside the `with` block, make `open` raise PermissionError if it would truncate one of these
    files."""

    def check(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_TRUNC and not isinstance(arguments[0], int):
            path = os.path.realpath(os.fsdecode(arguments[0]))
            if path in kept:
                raise PermissionError(f"it would empty {path}, which the program is writing")

    kept = {path for path in paths if not is_engine_file(path)}
    if kept:
        sys.addaudithook(check)
    try:
        yield
    finally:
        kept.clear()
