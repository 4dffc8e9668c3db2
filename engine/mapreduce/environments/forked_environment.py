"""Environment that runs a job in forked, supervised child processes: one for a small job, and one
per core for `engine.mapreduce.run`.

A child is forked from the program, so it has the job's class and all values that the program has
set, and starts in about a millisecond. Messages go through a pair of pipes, without ZeroMQ. As with
worker processes, a record that crashes, hangs or calls `os._exit` ends only the child, and is
reported or skipped.
"""

from __future__ import annotations

import errno
import mmap
import os
import select
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from engine.mapreduce import messages, progress
from engine.mapreduce.environments.job_environment import (
    PAGE_SAMPLE_NS,
    JobEnvironment,
    poll_timeout,
)
from engine.mapreduce.execution.task_runner import (
    TaskRunner,
    make_executor,
    start_heartbeat,
    tune_gc,
)
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan
from engine.runtime.forks import fork_safe_threads
from engine.runtime.interpreter import has_exited, has_pidfd, pidfd_open
from engine.runtime.limits import peak_memory_of
from engine.runtime.supervised_fork import SupervisedFork
from engine.runtime.termination import flush_streams
from engine.sansio import Event, Link, Nanos, ProcessExited, ProgressChanged, Received, Send
from engine.storage.files import write_all
from engine.storage.journal import Journal
from engine.wire.codec import decode, encode

EXIT_TIMEOUT_MS = 5_000
"""A child without tasks is killed if it does not exit within this time."""
PIPE_CLOSED = progress.PAGE_WORDS
"""Word after the progress page: 1 if the job has closed a pipe of the child."""
_PIPE_CLOSED_TEXT = (
    "the job has closed file descriptors that it did not open, such as those of its worker; "
    "close only those that it has opened"
)
_HEADER = struct.Struct("<IB")
"""Header of a message between parent and child: size of its body, kind."""


def can_fork() -> bool:
    """Return whether this program can fork a child: Linux with pidfds, and one Python thread.

    Threads of C libraries, such as NumPy's, and that of a `Store` do not matter: they support
    forks.
    """
    threads = sys._current_frames().keys() - fork_safe_threads
    return sys.platform == "linux" and len(threads) == 1 and has_pidfd()


class _Child:
    """A child process, as the parent sees it."""

    def __init__(
        self, node: int, fork: SupervisedFork, tasks: int, reports: int, page: memoryview
    ) -> None:
        self.link, self.fork, self.page = Link("worker", node), fork, page
        self.tasks, self.reports = tasks, reports
        os.set_blocking(reports, False)
        os.set_blocking(tasks, False)  # or a suspended child would stop the parent
        self.unsent = bytearray()
        self.pidfd = pidfd_open(fork.pid)
        self.buffer = bytearray()
        self.position: tuple[int, ...] = ()

    def receive(self) -> list[object]:
        """Return the messages that have arrived; never blocks."""
        try:
            while data := os.read(self.reports, 1 << 16):
                self.buffer += data
        except BlockingIOError:
            pass
        found = []
        while len(self.buffer) >= _HEADER.size:
            size, kind = _HEADER.unpack_from(self.buffer)
            if len(self.buffer) < _HEADER.size + size:
                break
            found.append(decode(kind, bytes(self.buffer[_HEADER.size : _HEADER.size + size])))
            del self.buffer[: _HEADER.size + size]
        return found

    def send_unsent(self) -> None:
        """Write as much of the queued messages as the pipe takes."""
        try:
            while self.unsent:
                del self.unsent[: os.write(self.tasks, self.unsent)]
        except BlockingIOError:
            pass
        except BrokenPipeError:
            self.unsent.clear()  # its exit code follows

    def close_tasks(self) -> None:
        """Close the task pipe, so that the child exits after its tasks."""
        if self.tasks >= 0:
            os.close(self.tasks)
            self.tasks = -1

    def close(self) -> None:
        """Close the descriptors."""
        for descriptor in (self.reports, self.pidfd):
            os.close(descriptor)
        self.close_tasks()


def _frame(message: object) -> bytes:
    kind, body = encode(message)
    return _HEADER.pack(len(body), kind) + body


class ForkedEnvironment(JobEnvironment):
    """Implements `engine.sansio.Environment` with child processes, and replaces those that die."""

    def __init__(self, plan: Plan, journal: Journal, output: OutputDirectory) -> None:
        super().__init__(plan, journal, output)
        self._children: dict[int, _Child] = {}

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return messages, then progress, then exits: the last messages of a child still count."""
        due = self._is_sample_due(False)
        for process in list(self._children.values()):
            process.send_unsent()
            ended = has_exited(process.pidfd)
            received = [Received(process.link, message) for message in process.receive()]
            self._events.extend(received)
            if due or ended or received:
                self._sample(process)
            if ended:
                if process.page[PIPE_CLOSED]:
                    failed = messages.Failed(0, "user", _PIPE_CLOSED_TEXT, 0, "")
                    self._events.append(Received(process.link, failed))
                self._events.append(ProcessExited(process.link.node, self._reap(process)))
        return self._take_events()

    def _sample(self, process: _Child) -> None:
        position = tuple(process.page[: progress.PAGE_WORDS])
        if position != process.position:
            process.position = position
            self._events.append(ProgressChanged(process.link.node, position))

    def _reap(self, process: _Child) -> int:
        self._bytes_of_exited += process.page[progress.BYTES]
        del self._children[process.link.node]
        code = process.fork.reap()
        process.close()
        return code

    def bytes_read(self) -> int:
        """Return the input bytes that all children have read so far."""
        alive = sum(process.page[progress.BYTES] for process in self._children.values())
        return self._bytes_of_exited + alive

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages to children; a message to a dead one is lost."""
        for link, message in sends:
            if process := self._children.get(link.node):
                process.unsent += _frame(message)
                process.send_unsent()

    def wait(self, deadline: Nanos | None) -> None:
        """Wait until a child sends or exits, or `deadline` passes; at most one page interval.

        The journal is synced here, while the children work on the tasks that `send` has sent.
        """
        self._sync_journal()
        if self._events or not self._children:
            return
        poll = select.poll()
        for process in self._children.values():
            poll.register(process.reports, select.POLLIN)
            poll.register(process.pidfd, select.POLLIN)
            if process.unsent:
                poll.register(process.tasks, select.POLLOUT)
        poll.poll(poll_timeout(deadline, PAGE_SAMPLE_NS // 1_000_000))

    def spawn(self, node: int) -> None:
        """Fork a child, which waits for tasks."""
        tasks_read, tasks = os.pipe()
        reports, reports_write = os.pipe()
        page = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("Q")

        def run() -> None:
            os.close(tasks)
            os.close(reports)
            for sibling in self._children.values():
                sibling.close()
            _run_tasks(tasks_read, reports_write, page, self.plan.job)

        fork = SupervisedFork(f"engine: worker {node}", run)
        os.close(tasks_read)
        os.close(reports_write)
        process = self._children[node] = _Child(node, fork, tasks, reports, page)
        self._events.append(Received(process.link, messages.Join(fork.pid)))

    def kill(self, node: int) -> None:
        """Send SIGKILL; the exit follows as an event."""
        if process := self._children.get(node):
            process.fork.kill()

    def close(self) -> None:
        """End all children."""
        for process in self._children.values():
            self.peak_memory = max(self.peak_memory, peak_memory_of(process.fork.pid))
            process.close_tasks()
        for process in list(self._children.values()):
            idle = process.page[progress.PHASE] == progress.IDLE
            if not idle or not has_exited(process.pidfd, EXIT_TIMEOUT_MS):
                process.fork.kill()
            self._reap(process)


def _run_tasks(tasks: int, reports: int, page: memoryview, job: Job) -> None:
    """Run tasks in the child until its pipe closes."""
    start_heartbeat(page)
    tune_gc()
    received = os.fdopen(tasks, "rb")

    def receive() -> object:
        with _exit_if_pipe_closed(page):
            head = received.read(_HEADER.size)
            if len(head) < _HEADER.size:
                return messages.Stop("over")
            size, kind = _HEADER.unpack(head)
            return decode(kind, received.read(size))

    def send(report: messages.Report) -> None:
        flush_streams()  # after the last report the child may be killed
        with _exit_if_pipe_closed(page):
            write_all(reports, _frame(report))

    first = receive()
    if isinstance(first, messages.JobConfig):
        executor = make_executor(first, page[: progress.PAGE_WORDS], job)
        TaskRunner(executor, send).run(receive)


@contextmanager
def _exit_if_pipe_closed(page: memoryview) -> Iterator[None]:
    """Exit, with a flag for the parent, if the job has closed one of the pipes."""
    try:
        yield
    except OSError as error:
        page[PIPE_CLOSED] = error.errno == errno.EBADF
        os._exit(1)
