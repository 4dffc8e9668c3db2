"""Environment that runs a job in child processes: a single one for a small job, and one per core
for `engine.mapreduce.run`.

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

from engine.mapreduce import messages, progress
from engine.mapreduce.environments.job_environment import (
    PAGE_SAMPLE_NS,
    JobEnvironment,
    poll_timeout,
)
from engine.mapreduce.execution.forked_worker import (
    PIPE_CLOSED,
    from_packet,
    run_tasks,
    to_packet,
)
from engine.mapreduce.handover import Handover
from engine.mapreduce.inputs.remote.program_settings import fsspec_variables
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan
from engine.runtime.interpreter import has_exited, import_name
from engine.runtime.packets import PacketChannel
from engine.runtime.system import peak_memory_of, unnamed_file
from engine.runtime.workers.child_streams import ChildStreams
from engine.runtime.workers.fresh_process import FreshProcess
from engine.sansio import Event, Link, Nanos, ProcessExited, ProgressChanged, Received, Send
from engine.storage.journal import Journal

EXIT_TIMEOUT_MS = 5_000
"""A child without tasks is killed if it does not exit within this time."""
_PIPE_CLOSED_TEXT = (
    "the job has closed file descriptors that it did not open, such as those of its worker; "
    "close only those that it has opened"
)


class _Child:
    """A child process, as the parent sees it."""

    def __init__(self, node: int, streams: tuple[int, int], handover: Handover) -> None:
        self.link = Link("worker", node)
        ours, theirs = socket.socketpair()
        self.channel = PacketChannel(ours)  # a suspended child must not stop the parent
        with theirs, unnamed_file("page") as file:
            file.truncate(mmap.PAGESIZE)
            self.page = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
            self.fork = FreshProcess(
                import_name(run_tasks),
                (theirs.fileno(), file.fileno()),
                (node, handover.threads),
                title=f"engine: worker {node}",
                streams=streams,
                variables=fsspec_variables(),
                supervisor=handover.supervisor,
            )
        self.position: tuple[int, ...] = ()

    def close_tasks(self) -> None:
        """Close the sending side of the socket, so that the child exits when it has finished its
        tasks."""
        with suppress(OSError):
            self.channel.socket.shutdown(socket.SHUT_WR)


class ForkedEnvironment(JobEnvironment):
    """Implements `engine.sansio.Environment` with child processes, and replaces those that die."""

    def __init__(self, plan: Plan, journal: Journal, output: OutputDirectory) -> None:
        super().__init__(plan, journal, output)
        self._children: dict[int, _Child] = {}
        self._streams = ChildStreams()

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return the pending events. For each child, messages come before its progress and its
        exit, so that the scheduler does not miss its last reports."""
        due = self._is_sample_due(False)
        for process in list(self._children.values()):
            process.channel.flush()
            ended = has_exited(process.fork.sentinel)
            received = process.channel.receive()
            self._streams.relay()
            for message in map(from_packet, received):
                self._events.append(self._check_runnable(Received(process.link, message)))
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
        process.channel.socket.close()
        return code

    def bytes_read(self) -> int:
        """Return the input bytes that all children have read so far."""
        alive = sum(process.page[progress.BYTES] for process in self._children.values())
        return self._bytes_of_exited + alive

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages to the child processes. A message to a child that has died is lost."""
        for link, message in sends:
            if process := self._children.get(link.node):
                process.channel.send(to_packet(message))

    def wait(self, deadline: Nanos | None) -> None:
        """Wait until a child sends a message or exits, or `deadline` passes. Return after
        `PAGE_SAMPLE_NS` at the latest, so that progress is read.

        The journal is synced here, while the children work on the tasks that `send` has sent.
        """
        self._sync_journal()
        if self._events or not self._children:
            return
        poll = select.poll()
        for process in self._children.values():
            writable = select.POLLOUT if process.channel.has_unsent else 0
            if not process.channel.has_ended:
                poll.register(process.channel.socket, select.POLLIN | writable)
            poll.register(process.fork.sentinel, select.POLLIN)
        for reader in self._streams.readers:
            poll.register(reader, select.POLLIN)
        poll.poll(poll_timeout(deadline, PAGE_SAMPLE_NS // 1_000_000))

    def spawn(self, node: int) -> None:
        """Fork a child, which waits for tasks."""
        process = self._children[node] = _Child(node, self._streams.descriptors, self.plan.handover)
        self._events.append(Received(process.link, messages.Join(process.fork.pid)))

    def kill(self, node: int) -> None:
        """Send SIGKILL to this worker. A later `poll` reports its exit as an event."""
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
