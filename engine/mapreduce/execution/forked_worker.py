"""Worker of `environments.forked_environment`: creates the job and reads tasks from a socket."""

from __future__ import annotations

import errno
import mmap
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from engine.mapreduce import messages, progress
from engine.mapreduce.apps import stream  # noqa: F401  # once in the zygote, like the next line
from engine.mapreduce.execution import ordered_output, python_executor  # noqa: F401
from engine.mapreduce.execution.task_runner import TaskRunner
from engine.mapreduce.execution.worker_start import start_worker
from engine.runtime.packets import receive_packet, send_packet
from engine.runtime.termination import flush_streams
from engine.wire.codec import decode, encode

PIPE_CLOSED = progress.PAGE_WORDS
"""Index of a flag in the memory that a worker shares with its parent. The worker sets it to 1 if
the job's code has closed the worker's socket, so that the parent can explain the exit."""


def to_packet(message: object) -> bytes:
    """Return the packet of a message: one byte with its kind, and its body."""
    kind, body = encode(message)
    return kind.to_bytes() + body


def from_packet(packet: bytes) -> object:
    """Return the message in a packet."""
    return decode(packet[0], packet[1:])


def run_tasks(channel: int, page_file: int, node: int, threads: int) -> None:
    """Main function of a worker process: create the job, and run the tasks that arrive on the
    socket `channel` until it is closed."""
    page = memoryview(mmap.mmap(page_file, 0)).cast("Q")

    def receive() -> object:
        with _exit_if_pipe_closed(page):
            packet = receive_packet(connection)
        return from_packet(packet) if packet else messages.Stop("over")

    def send(report: messages.Report) -> None:
        flush_streams()  # after the last report the child may be killed
        with _exit_if_pipe_closed(page):
            send_packet(connection, to_packet(report))

    with socket.socket(fileno=channel) as connection:
        connection.setblocking(True)  # also after `socket.setdefaulttimeout`
        config = receive()
        if not isinstance(config, messages.JobConfig):
            return
        started = start_worker(config, page[: progress.PAGE_WORDS], threads)
        if isinstance(started, messages.Failed):
            send(started)
        else:
            TaskRunner(started, send).run(receive)


@contextmanager
def _exit_if_pipe_closed(page: memoryview) -> Iterator[None]:
    """Context that ends the worker if its socket fails. If the job's code has closed that socket, a
    flag in shared memory tells the parent so."""
    try:
        yield
    except OSError as error:
        page[PIPE_CLOSED] = error.errno in (errno.EBADF, errno.ENOTSOCK)
        os._exit(1)
