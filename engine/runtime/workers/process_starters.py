"""Starters of worker processes: their interface, and `SpawnStarter`, which works everywhere.

A starter answers the requests `start` and `reap` with `ChildStarted` and `ChildExited`,
asynchronously. A process is reaped only on request, after its descriptor has shown that it exited:
until then the kernel cannot reuse its pid.
"""

from __future__ import annotations

import gc
import os
import signal
from typing import Any, Protocol

import msgpack  # type: ignore[import-untyped]

from engine.record import Record
from engine.runtime import child_setup
from engine.runtime.child_setup import Target
from engine.runtime.interpreter import Interpreter, import_function, import_name
from engine.terminal import print_notice

PACKET_MAX = 1 << 16


class ChildStarted(Record):
    """A process runs. `fd` (to be closed by the receiver) becomes readable when it has exited."""

    node: int
    pid: int
    fd: int


class ChildExited(Record):
    """A process was reaped, or never started; `code` as in `engine.sansio.ProcessExited`.
    `peak_memory` is in bytes."""

    node: int
    code: int
    peak_memory: int = 0


class Starter(Protocol):
    """Interface of the ways to start processes."""

    def start(self, node: int, address: str, arguments: tuple[Any, ...]) -> None:
        """Request a process; `ChildStarted` follows, or `ChildExited`."""

    def reap(self, node: int) -> None:
        """Request the exit code of a process that has exited; `ChildExited` follows."""

    def events(self) -> list[ChildStarted | ChildExited] | None:
        """Return new events; never blocks. None: this starter has died."""

    def filenos(self) -> tuple[int, ...]:
        """Return descriptors that become readable when there may be events."""

    def close(self) -> None:
        """Release everything; all processes have been killed."""


class SpawnStarter:
    """Starts a fresh interpreter for each process: slower by 0.1 s, but works everywhere.

    The caller's `__main__` is not imported again: a script without a `__main__` guard is safe.
    """

    def __init__(self, target: Target, title: str, seed: int | None = None) -> None:
        self._target, self._title, self._seed = import_name(target), title, seed
        self._read, self._write = os.pipe()
        self._processes: dict[int, Interpreter] = {}
        self._events: list[ChildStarted | ChildExited] = []
        self._wake_read, self._wake_write = os.pipe()

    def start(self, node: int, address: str, arguments: tuple[Any, ...]) -> None:
        call, title = pack(node, address, arguments), self._title.format(node=node)
        arguments = (child_setup.lasting_parent(), title, self._target, call)
        try:
            process = Interpreter(import_name(_run_spawned), (self._read,), arguments, self._seed)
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
        for descriptor in (self._read, self._write, self._wake_read, self._wake_write):
            os.close(descriptor)


def _run_spawned(pipe: int, parent: int | None, title: str, target: str, call: bytes) -> None:
    """Run one worker; entry function of its interpreter."""
    child_setup.become_child(title, parent, pipe)
    entry = import_function(target)
    gc.enable()
    child_setup.run_target(entry, *unpack(call))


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
    """Print why a process could not be started; its exit code cannot say it."""
    print_notice(f"worker {node} cannot be started: {error.strerror}.")
