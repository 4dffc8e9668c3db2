"""Starters of worker processes: their interface, and `SpawnStarter`, which works everywhere.

A starter answers the requests `start` and `reap` with `ChildStarted` and `ChildExited`,
asynchronously. A process is reaped only on request, after its descriptor has shown that it exited:
until then the kernel cannot reuse its pid.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Sequence
from typing import Any, Protocol

import msgpack  # type: ignore[import-untyped]

from engine.record import Record
from engine.runtime import child_setup
from engine.runtime.interpreter import Interpreter, import_function, import_name
from engine.terminal import print_notice

PACKET_MAX = 1 << 16


class Launch(Record):
    """Request to start a process that calls `target(node, address, arguments)`."""

    node: int
    target: str
    """The entry function of the process, as "module:name" (see `import_name`)."""
    address: str
    arguments: tuple[Any, ...]
    title: str

    def run(self, descriptors: Sequence[int]) -> None:
        """In the new process, call the entry function `target(node, address, arguments)`, with
        `descriptors` appended to `arguments`."""
        target = import_function(self.target)
        gc.enable()
        child_setup.run_target(target, self.node, self.address, (*self.arguments, *descriptors))


class ChildStarted(Record):
    """Event: a process has started. `fd` becomes readable when the process exits; the receiver of
    the event must close it."""

    node: int
    pid: int
    fd: int


class ChildExited(Record):
    """Event: a process was reaped, or could not be started. `code` is as in
    `engine.sansio.ProcessExited`, and `peak_memory` is in bytes."""

    node: int
    code: int
    peak_memory: int = 0


class Starter(Protocol):
    """Interface of an object that starts child processes and reports their starts and exits."""

    def start(self, launch: Launch, descriptors: tuple[int, ...]) -> None:
        """Request a process; `ChildStarted` or `ChildExited` follows.

        The process gets copies of `descriptors`, which must stay open until then.
        """

    def reap(self, node: int) -> None:
        """Request the exit code of a process that has exited; `ChildExited` follows."""

    def events(self) -> list[ChildStarted | ChildExited] | None:
        """Return the starts and exits of child processes since the last call, without blocking.
        Return None if the helper process that forks them (the zygote) has died."""

    def filenos(self) -> tuple[int, ...]:
        """Return descriptors that become readable when there may be events."""

    def disconnect(self) -> None:
        """Close this process's ends of the pipes and sockets to its child processes, and leave
        those running."""

    def close(self) -> None:
        """Release the starter's resources. The caller must have killed all its processes before."""


class SpawnStarter:
    """Starter that runs a new interpreter for each process. That is 0.1 s slower than a fork, but
    works everywhere.

    The caller's `__main__` is not imported again, so a script without a `__main__` guard is safe.
    """

    def __init__(self, seed: int | None = None) -> None:
        self._seed = seed
        self._read, self._write = os.pipe()
        self._processes: dict[int, Interpreter] = {}
        self._events: list[ChildStarted | ChildExited] = []
        self._wake_read, self._wake_write = os.pipe()

    def start(self, launch: Launch, descriptors: tuple[int, ...]) -> None:
        node, entry = launch.node, import_name(_run_spawned)
        arguments = (child_setup.lasting_parent(), pack(*launch))
        try:
            process = Interpreter(entry, (self._read, *descriptors), arguments, self._seed)
        except OSError as error:
            report_failure(node, error)
            self._push_event(ChildExited(node, os.EX_OSERR))
            return
        self._processes[node] = process
        self._push_event(ChildStarted(node, process.pid, os.dup(process.sentinel)))

    def reap(self, node: int) -> None:
        process = self._processes.pop(node)
        process.join()
        process.close()
        # None: other code in this program waited for all children, and received the exit code.
        code = -signal.SIGKILL if process.exitcode is None else process.exitcode
        self._push_event(ChildExited(node, code))

    def _push_event(self, event: ChildStarted | ChildExited) -> None:
        if not self._events:
            os.write(self._wake_write, b"!")
        self._events.append(event)

    def events(self) -> list[ChildStarted | ChildExited] | None:
        events, self._events = self._events, []
        if events:
            os.read(self._wake_read, 1)
        return events

    def filenos(self) -> tuple[int, ...]:
        return (self._wake_read,)

    def close(self) -> None:
        for node in list(self._processes):
            self.reap(node)
        self.disconnect()

    def disconnect(self) -> None:
        for descriptor in (self._read, self._write, self._wake_read, self._wake_write):
            os.close(descriptor)


def _run_spawned(pipe: int, *arguments: Any) -> None:
    """Run one worker; entry function of its interpreter."""
    *descriptors, parent, packed = arguments
    launch = Launch(*unpack(packed))
    child_setup.become_child(launch.title, parent, pipe)
    launch.run(descriptors)


def pack(*fields: object) -> bytes:
    """Encode plain values for another process of this program."""
    packet: bytes = msgpack.packb(fields, unicode_errors="surrogateescape")
    return packet


def unpack(packet: bytes) -> tuple[Any, ...]:
    """Decode what `pack` has encoded; lists become tuples."""
    fields: tuple[Any, ...] = msgpack.unpackb(
        packet, use_list=False, strict_map_key=False, unicode_errors="surrogateescape"
    )
    return fields


def report_failure(node: int, error: OSError) -> None:
    """Print why a worker process could not be started, since an exit code cannot carry the
    reason."""
    print_notice(f"worker {node} cannot be started: {error.strerror}.")
