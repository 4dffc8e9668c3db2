"""Keeps a worker that creates a job from emptying a file that the job's program is writing."""

from __future__ import annotations

import fcntl
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from engine.runtime.system import open_descriptors, path_of


def written_files() -> list[str]:
    """Return the files that this process has open for writing, except the engine's own."""
    found = []
    with suppress(FileNotFoundError):  # the system does not list descriptors
        for fd in sorted(open_descriptors()):
            with suppress(OSError):
                if fd > 2 and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_WRONLY:
                    found.append(path_of(fd))
    return [path for path in found if "/.job/" not in path and os.path.isfile(path)]


@contextmanager
def protected(paths: Iterable[str]) -> Iterator[None]:
    """Let a call of `open` fail that would empty one of these files."""

    def check(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_TRUNC and not isinstance(arguments[0], int):
            path = os.path.realpath(os.fsdecode(arguments[0]))
            if path in kept:
                raise PermissionError(f"it would empty {path}, which the program is writing")

    if kept := set(paths):
        sys.addaudithook(check)
    try:
        yield
    finally:
        kept.clear()
