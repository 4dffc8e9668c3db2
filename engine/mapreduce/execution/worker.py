"""Main loop of a worker process that is connected to its coordinator by ZeroMQ.

It handles messages synchronously, so it does not respond while it runs user code. Its progress page
shows the coordinator where it is, and the coordinator kills it to cancel its task. It exits when it
receives `Stop` or loses its coordinator.
"""

from __future__ import annotations

import os
from typing import Any

from engine.errors import ConnectionFailed, JobFailed, RefusedError
from engine.kernels.process import set_title
from engine.mapreduce import messages
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.other_releases import own_release
from engine.runtime.interpreter import has_exited
from engine.runtime.termination import flush_streams
from engine.runtime.workers.progress_pages import ProgressPages
from engine.runtime.workers.supervisor import parent_pipe
from engine.wire.endpoint import Dialer

CONNECT_SECONDS = 30.0
"""How long a joining worker waits for its coordinator to start listening."""


def main(node: int, address: str, arguments: tuple[Any, ...]) -> None:
    """Run a worker that the coordinator has started (`engine.runtime.workers.supervisor`), until
    the job has ended."""
    token, threads = arguments
    pipe = parent_pipe()
    watch = () if pipe is None else (pipe,)
    with Dialer(address, role="worker", node=node, token=token, watched_fds=watch) as dialer:
        try:
            # The coordinator may plan for long before it listens. The pipe closes when it ends.
            _serve(dialer, None if watch else CONNECT_SECONDS, threads)
        except ConnectionFailed:
            # A short job can end before all of its workers have joined, which is not an error.
            if pipe is None or not has_exited(pipe):
                raise


def join(address: str, token: str | None = None) -> None:
    """Work for the coordinator at `address` until its job has ended (`engine mr worker --join`).

    `token` is the path of its token file, for TCP.

    Raises ConnectionFailed if there is no coordinator, or if it exits before the end of the job.
    """
    set_title("engine: worker (joined)")
    with Dialer(address, role="worker", node=-1, token=token) as dialer:
        _serve(dialer, CONNECT_SECONDS)


def _serve(dialer: Dialer, timeout: float | None, threads: int = 1) -> None:
    # The coordinator does not need these modules.
    from engine.mapreduce.execution.task_runner import TaskRunner
    from engine.mapreduce.execution.worker_start import start_worker

    dialer.connect(timeout)
    dialer.send(messages.Join(os.getpid()))
    first = dialer.receive()
    if isinstance(first, messages.Stop):
        return
    assert isinstance(first, messages.JobConfig), first
    if first.release != own_release():
        raise RefusedError(
            f"The coordinator runs another release of engine than this worker ({own_release()}), "
            "which may read the input differently: install the same one on all hosts."
        )
    page = ProgressPages.attach(first.pages_path).slot(first.slot)
    executor = start_worker(first, page, threads)
    if isinstance(executor, messages.Failed):
        dialer.send(executor)
        return

    def send(report: messages.Report) -> None:
        flush_streams()  # after the last report of a job its workers are killed
        dialer.send(report)

    try:
        TaskRunner(executor, send).run(dialer.receive)
    except ConnectionFailed:
        if not _received_stop(dialer):
            raise
    finally:
        try:
            # A joined worker gets no `TearDown` if its coordinator has dropped it or has exited.
            executor.tear_down()
        except AttemptFailed as error:
            raise JobFailed(error.text) from error


def _received_stop(dialer: Dialer) -> bool:
    """Return whether the coordinator sent Stop before the connection ended.

    If so, the closed connection is not an error: the job may end while a worker repeats a task that
    another worker has finished.
    """
    try:
        while (message := dialer.receive(0)) is not None:
            if isinstance(message, messages.Stop):
                return True
    except ConnectionFailed:
        pass
    return False
