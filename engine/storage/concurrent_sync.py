"""Concurrent fsync of several files, which takes a disk about as long as the fsync of one."""

from __future__ import annotations

import os
import select

from engine.kernels.fsync_thread import FsyncThread
from engine.static_typing import Sequence

THREADS_MAX = 16


def sync_together(paths: Sequence[str]) -> None:
    """Fsync these files and directories concurrently, and return when all are durable.

    Raises OSError with the path that failed.
    """
    for start in range(0, len(paths), THREADS_MAX):
        _sync_group(paths[start : start + THREADS_MAX])


def _sync_group(paths: Sequence[str]) -> None:
    descriptors: list[int] = []
    threads: list[FsyncThread] = []
    try:
        for path in paths:
            descriptors.append(fd := os.open(path, os.O_RDONLY | os.O_CLOEXEC))
            threads.append(thread := FsyncThread())
            if os.path.isdir(path):
                thread.submit(1, (), fd)
            else:
                thread.submit(1, (fd,))
        for path, thread in zip(paths, threads, strict=True):
            _wait(thread, path)
    finally:
        for thread in threads:
            thread.close()
        for fd in descriptors:
            os.close(fd)


def _wait(thread: FsyncThread, path: str) -> None:
    poll = select.poll()
    poll.register(thread.pollables()[0], select.POLLIN)
    try:
        while not thread.durable():
            poll.poll()
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
