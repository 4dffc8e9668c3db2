"""Worker of `environments.forked_environment`: creates the job and reads tasks from a socket."""

from __future__ import annotations

import errno
import gc
import mmap
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager

from engine.errors import EngineError
from engine.mapreduce import messages, progress
from engine.mapreduce.apps import stream  # noqa: F401  # once in the zygote, like the next line
from engine.mapreduce.execution import ordered_executor  # noqa: F401
from engine.mapreduce.execution.task_runner import (
    TaskRunner,
    make_executor,
    start_heartbeat,
    tune_gc,
)
from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_loader import load_job
from engine.mapreduce.loading.written_files import protected
from engine.mapreduce.request import NotForWorkers
from engine.runtime.termination import flush_streams
from engine.storage.files import write_all
from engine.wire.codec import decode, encode

PIPE_CLOSED = progress.PAGE_WORDS
"""Word after the progress page: 1 if the job has closed the socket of the child."""
NOT_CREATED = "not created"
"""Reason of a `Failed` whose text is the cause of a `NotForWorkers`."""
HEADER = struct.Struct("<IB")
"""Header of a message between parent and child: size of its body, kind."""


def frame(message: object) -> bytes:
    """Return a message with its header."""
    kind, body = encode(message)
    return HEADER.pack(len(body), kind) + body


def create_again(config: messages.JobConfig, written: tuple[str, ...]) -> Job:
    """Return the job that the coordinator has created before. Raises NotForWorkers."""
    try:
        with protected(written):
            return load_job(config.app, config.options, config.state_path, config.earlier)
    except NotForWorkers:
        raise
    except EngineError as error:
        raise NotForWorkers(
            f"cannot be created a second time, in a worker ({str(error).removesuffix('.')}); move "
            "that to its setup, or under the guard of the script"
        ) from error


def run_tasks(channel: int, page_file: int, *written: str) -> None:
    """Run tasks until the socket ends; `written` has the coordinator's `written_files`."""
    page = memoryview(mmap.mmap(page_file, 0)).cast("Q")
    start_heartbeat(page)
    os.set_blocking(channel, True)
    received = os.fdopen(channel, "rb", closefd=False)

    def receive() -> object:
        with _exit_if_pipe_closed(page):
            head = received.read(HEADER.size)
            if len(head) < HEADER.size:
                return messages.Stop("over")
            size, kind = HEADER.unpack(head)
            return decode(kind, received.read(size))

    def send(report: messages.Report) -> None:
        flush_streams()  # after the last report the child may be killed
        with _exit_if_pipe_closed(page):
            write_all(channel, frame(report))

    first = receive()
    if not isinstance(first, messages.JobConfig):
        return
    page[progress.PHASE] = progress.MAPPING  # imports may take long, and this has a heartbeat
    gc.disable()
    try:
        executor = make_executor(first, page[: progress.PAGE_WORDS], create_again(first, written))
    except NotForWorkers as error:
        send(messages.Failed(0, NOT_CREATED, error.cause, 0, ""))
    except EngineError as error:
        send(messages.Failed(0, "user", str(error), 0, ""))
    else:
        page[progress.PHASE] = progress.IDLE
        tune_gc()
        TaskRunner(executor, send).run(receive)


@contextmanager
def _exit_if_pipe_closed(page: memoryview) -> Iterator[None]:
    """Exit, with a flag for the parent, if the job has closed the socket."""
    try:
        yield
    except OSError as error:
        page[PIPE_CLOSED] = error.errno == errno.EBADF
        os._exit(1)
