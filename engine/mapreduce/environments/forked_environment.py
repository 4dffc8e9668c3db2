"""Environment that runs a job in supervised processes of the program's zygote: one for a small job,
and one per core for `engine.mapreduce.run`.

A child starts in milliseconds, and creates the job itself (`execution.forked_worker`). Messages go
through a pair of sockets, without ZeroMQ. As with other workers, a record that crashes, hangs or
calls `os._exit` ends only the child, and is reported or skipped.
"""

from __future__ import annotations

import mmap
import select
import socket
from collections.abc import Iterable
from contextlib import suppress

from engine.errors import JobFailed
from engine.mapreduce import messages, progress
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.environments.job_environment import (
    PAGE_SAMPLE_NS,
    JobEnvironment,
    poll_timeout,
)
from engine.mapreduce.execution.forked_worker import (
    HEADER,
    NOT_CREATED,
    PIPE_CLOSED,
    frame,
    run_tasks,
)
from engine.mapreduce.inputs.remote.program_settings import fsspec_variables
from engine.mapreduce.loading.written_files import written_files
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan
from engine.mapreduce.request import NotForWorkers
from engine.runtime.interpreter import has_exited, import_name
from engine.runtime.system import peak_memory_of, unnamed_file
from engine.runtime.workers.child_streams import ChildStreams
from engine.runtime.workers.fresh_process import FreshProcess
from engine.sansio import Event, Link, Nanos, ProcessExited, ProgressChanged, Received, Send
from engine.storage.journal import Journal
from engine.wire.codec import decode

EXIT_TIMEOUT_MS = 5_000
"""A child without tasks is killed if it does not exit within this time."""
_PIPE_CLOSED_TEXT = (
    "the job has closed file descriptors that it did not open, such as those of its worker; "
    "close only those that it has opened"
)


class _Child:
    """A child process, as the parent sees it."""

    def __init__(self, node: int, streams: tuple[int, int], *, may_copy: bool) -> None:
        self.link = Link("worker", node)
        self.channel, theirs = socket.socketpair()
        self.channel.setblocking(False)  # or a suspended child would stop the parent
        with theirs, unnamed_file("page") as file:
            file.truncate(mmap.PAGESIZE)
            self.page = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
            self.fork = FreshProcess(
                import_name(run_tasks),
                (theirs.fileno(), file.fileno()),
                tuple(written_files()),
                title=f"engine: worker {node}",
                streams=streams,
                variables=fsspec_variables(),
                may_copy=may_copy,
            )
        self.unsent, self.buffer = bytearray(), bytearray()
        self.position: tuple[int, ...] = ()

    def receive(self) -> list[object]:
        """Return the messages that have arrived; never blocks."""
        try:
            while data := self.channel.recv(1 << 16):
                self.buffer += data
        except (BlockingIOError, ConnectionResetError):
            pass
        found = []
        while len(self.buffer) >= HEADER.size:
            size, kind = HEADER.unpack_from(self.buffer)
            if len(self.buffer) < HEADER.size + size:
                break
            found.append(decode(kind, bytes(self.buffer[HEADER.size : HEADER.size + size])))
            del self.buffer[: HEADER.size + size]
        return found

    def send_unsent(self) -> None:
        """Write as much of the queued messages as the pipe takes."""
        try:
            while self.unsent:
                del self.unsent[: self.channel.send(self.unsent)]
        except BlockingIOError:
            pass
        except ConnectionError:
            self.unsent.clear()  # its exit code follows

    def close_tasks(self) -> None:
        """Send nothing more, so that the child exits after its tasks."""
        with suppress(OSError):
            self.channel.shutdown(socket.SHUT_WR)


class ForkedEnvironment(JobEnvironment):
    """Implements `engine.sansio.Environment` with child processes, and replaces those that die."""

    def __init__(self, plan: Plan, journal: Journal, output: OutputDirectory) -> None:
        super().__init__(plan, journal, output)
        self._children: dict[int, _Child] = {}
        self._streams = ChildStreams()
        self._has_begun = False

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return messages, then progress, then exits: the last messages of a child still count."""
        due = self._is_sample_due(False)
        for process in list(self._children.values()):
            process.send_unsent()
            ended = has_exited(process.fork.sentinel)
            received = [Received(process.link, message) for message in process.receive()]
            self._streams.relay()
            for event in received:
                self._check_start(event.message)
            self._events.extend(received)
            if due or ended or received:
                self._sample(process)
            if ended:
                if process.page[PIPE_CLOSED]:
                    failed = messages.Failed(0, "user", _PIPE_CLOSED_TEXT, 0, "")
                    self._events.append(Received(process.link, failed))
                self._events.append(ProcessExited(process.link.node, self._reap(process)))
        return self._take_events()

    def _check_start(self, message: object) -> None:
        """Raise NotForWorkers if a child could not create the job, and nothing is committed."""
        if isinstance(message, messages.Failed) and message.reason == NOT_CREATED:
            error = NotForWorkers(message.text)
            raise JobFailed(str(error)) if self._has_begun else error
        self._has_begun |= not isinstance(message, messages.Scanned)

    def _sample(self, process: _Child) -> None:
        position = tuple(process.page[: progress.PAGE_WORDS])
        if position != process.position:
            process.position = position
            self._events.append(ProgressChanged(process.link.node, position))

    def _reap(self, process: _Child) -> int:
        self._bytes_of_exited += process.page[progress.BYTES]
        del self._children[process.link.node]
        code = process.fork.reap()
        process.channel.close()
        return code

    def bytes_read(self) -> int:
        """Return the input bytes that all children have read so far."""
        alive = sum(process.page[progress.BYTES] for process in self._children.values())
        return self._bytes_of_exited + alive

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages to children; a message to a dead one is lost."""
        for link, message in sends:
            if process := self._children.get(link.node):
                process.unsent += frame(message)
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
            poll.register(process.channel, select.POLLIN | select.POLLOUT * bool(process.unsent))
            poll.register(process.fork.sentinel, select.POLLIN)
        for reader in self._streams.readers:
            poll.register(reader, select.POLLIN)
        poll.poll(poll_timeout(deadline, PAGE_SAMPLE_NS // 1_000_000))

    def spawn(self, node: int) -> None:
        """Fork a child, which waits for tasks."""
        may_copy = self.plan.request.app in BUILT_IN
        process = self._children[node] = _Child(node, self._streams.descriptors, may_copy=may_copy)
        self._events.append(Received(process.link, messages.Join(process.fork.pid)))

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
            if not idle or not has_exited(process.fork.sentinel, EXIT_TIMEOUT_MS):
                process.fork.kill()
            self._reap(process)
        self._streams.close()
