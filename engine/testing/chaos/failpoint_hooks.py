"""Wrappers around a server's calls that kill the process when it reaches an armed failpoint.

`engine.testing.chaos.failpoints` lists the failpoints.
"""

from __future__ import annotations

import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from engine.replica.server import RaftServer
from engine.runtime.background_thread import BackgroundThread
from engine.runtime.system import path_of
from engine.sansio import Event, Link, Received, RequestBatch, Send
from engine.sansio_server import observers
from engine.testing.chaos.failpoints import (
    BACKGROUND_WORK,
    ON_RECEIVE,
    ON_SEND,
    STATE_MACHINE,
    FailpointControl,
    Hit,
    file_kind,
)
from engine.wire.schema import class_by_kind


class FailpointCounter:
    """Counts failpoint hits on any thread, and kills the process at an armed one."""

    def __init__(self, points: Iterable[Hit], control: FailpointControl | None = None) -> None:
        self.initial_points, self.control = frozenset(points), control
        self.server: Any = None
        self._hits: Counter[str] = Counter()
        self._armed: frozenset[Hit] = frozenset()
        self._hits_since_armed: Counter[str] = Counter()
        self._lock = threading.Lock()

    def hit(self, name: str) -> None:
        if self.count_hit(name):
            self.kill_process(name)

    def count_hit(self, name: str) -> bool:
        """Count one pass through a failpoint, and return whether the process must be killed now."""
        with self._lock:
            self._hits[name] += 1
            if self.control is not None:
                armed = self.control.poll_armed()
                if armed is not None:
                    self._armed = armed
                    self._hits_since_armed.clear()
                self._hits_since_armed[name] += 1
                if (name, self._hits_since_armed[name]) in self._armed:
                    return True
            return (name, self._hits[name]) in self.initial_points

    def kill_process(self, name: str) -> None:
        if self.control is not None:
            server = self.server
            role = type(server.raft.role).__name__.lower() if isinstance(server, RaftServer) else ""
            self.control.report(name, role)
        os.kill(os.getpid(), signal.SIGKILL)

    def wrap(
        self, function: Callable[..., Any], point_before: str, point_after: str
    ) -> Callable[..., Any]:
        """Return the function with failpoints before and after it; an empty name means none."""

        def wrapped(*arguments: Any) -> Any:
            if point_before:
                self.hit(point_before)
            result = function(*arguments)
            if point_after:
                self.hit(point_after)
            return result

        return wrapped

    def wrap_operation(self, function: Callable[..., Any], kind: str, operation: str) -> Any:
        """Wrap a file operation in the failpoints "before KIND OPERATION" and "after KIND
        OPERATION". If `kind` is empty, return the function unchanged."""
        if not kind:
            return function
        return self.wrap(function, f"before {kind} {operation}", f"after {kind} {operation}")

    def write(self, kind: str, data: Any, write: Callable[[Any], None]) -> None:
        """Call `write` with the data, passing the failpoints before, during and after a write to
        this kind of file. A kill at "during" leaves half of the data written."""
        if not kind:
            write(data)
            return
        self.hit(f"before {kind} write")
        if self.count_hit(f"during {kind} write"):
            write(data[: len(data) // 2])
            self.kill_process(f"during {kind} write")
        write(data)
        self.hit(f"after {kind} write")


def install(points: Iterable[Hit], control: FailpointControl | None = None) -> None:
    """Install the failpoints in this process: in all its servers, and in the storage code."""
    counter = FailpointCounter(points, control)
    _hook_servers(counter)
    _hook_folders(counter)
    _hook_files(counter)
    _hook_log_sync(counter)
    _hook_member_files(counter)


# --- servers -------------------------------------------------------------------------------------


def _hook_servers(counter: FailpointCounter) -> None:
    start_thread = BackgroundThread.__init__

    def hook_environment(server: Any) -> None:
        server.environment = _HookedEnvironment(counter, server)

    def hooked_start(thread: BackgroundThread, work: Callable[[Any], object]) -> None:
        def hooked_work(job: Any) -> Any:
            result = work(job)
            if name := BACKGROUND_WORK.get(type(job)):
                counter.hit(name)
            return result

        start_thread(thread, hooked_work)

    observers.append(hook_environment)
    BackgroundThread.__init__ = hooked_start  # type: ignore[method-assign, assignment]


class _HookedEnvironment:
    """Wrapper of a server's environment with the failpoints of the loop and of messages."""

    def __init__(self, counter: FailpointCounter, server: Any) -> None:
        self._counter, self._server, self._environment = counter, server, server.environment

    def __getattr__(self, name: str) -> Any:
        return getattr(self._environment, name)

    def crash_point(self, name: str) -> None:
        self._environment.crash_point(name)
        counter, server = self._counter, self._server
        if counter.server is not server:
            counter.server = server  # the server is complete by its first loop iteration
            if isinstance(server, RaftServer):
                state: Any = _HookedStateMachine(counter, server.state)
                server.state = server.applier.state = state
        counter.hit(name)

    def poll(self, frames: int, size: int) -> list[Event]:
        events: list[Event] = self._environment.poll(frames, size)
        for event in events:
            if type(event) is Received:
                if type(event.message) in ON_RECEIVE:
                    self._counter.hit(f"received {type(event.message).__name__}")
            elif type(event) is RequestBatch:
                self._counter.hit("received Submit")
        return events

    def send(self, sends: Iterable[Send]) -> None:
        for single in sends:
            self._environment.send((single,))
            if type(single.message) in ON_SEND:
                self._counter.hit(f"sent {type(single.message).__name__}")

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        for message in messages:
            self._environment.send_encoded(kind, [message])
            if class_by_kind[kind] in ON_SEND:
                self._counter.hit(f"sent {class_by_kind[kind].__name__}")


class _HookedStateMachine:
    """Wrapper of a replica's state machine with the failpoints around its methods."""

    def __init__(self, counter: FailpointCounter, state: object) -> None:
        self._state = state
        for name, points in STATE_MACHINE.items():
            setattr(self, name, counter.wrap(getattr(state, name), *points))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._state, name)


# --- files ---------------------------------------------------------------------------------------


def _hook_folders(counter: FailpointCounter) -> None:
    from engine.storage.filesystem import LocalDirectory

    def hook(operation: str) -> None:
        original = getattr(LocalDirectory, operation)

        def hooked(self: LocalDirectory, name: str, *new_name: str) -> Any:
            wrapped = counter.wrap_operation(original, file_kind(name), operation)
            return wrapped(self, name, *new_name)

        setattr(LocalDirectory, operation, hooked)

    for operation in ("create", "rename", "remove"):
        hook(operation)
    folder_sync = counter.wrap_operation(LocalDirectory.sync, "folder", "sync")
    LocalDirectory.sync = folder_sync  # type: ignore[method-assign]


def _hook_files(counter: FailpointCounter) -> None:
    from engine.storage.filesystem import LocalFile

    write, sync = LocalFile.write, LocalFile.sync

    def written(self: LocalFile, offset: int, chunks: Sequence[Any]) -> None:
        kind = file_kind(os.path.basename(path_of(self.fileno())))
        data = b"".join(map(bytes, chunks))
        counter.write(kind, data, lambda part: write(self, offset, [part]))

    def synced(self: LocalFile) -> None:
        kind = file_kind(os.path.basename(path_of(self.fileno())))
        counter.wrap_operation(sync, kind, "sync")(self)

    LocalFile.write, LocalFile.sync = written, synced  # type: ignore[method-assign, assignment]


def _hook_log_sync(counter: FailpointCounter) -> None:
    """Install the failpoints around the syncs of the log. A native thread does these syncs, so the
    hooks are in the calls that submit a sync and that read its result."""
    from engine.kernels.fsync_thread import FsyncThread
    from engine.runtime import durable_environment

    class Armed(FsyncThread):
        """A log sync thread with failpoints."""

        def __init__(self) -> None:
            super().__init__()
            self._done = 0
            self._folders: list[int] = []
            """Sequence numbers (tickets) of the pending syncs that also sync the log's folder."""

        def submit(self, ticket: int, files: tuple[int, ...], folder: int = -1) -> None:
            counter.hit("before segment sync")
            if folder >= 0:
                self._folders.append(ticket)
                counter.hit("before folder sync")
            super().submit(ticket, files, folder)
            counter.hit("during segment sync")

        def durable(self) -> int:
            ticket = super().durable()
            if ticket > self._done:
                self._done = ticket
                counter.hit("after segment sync")
            if self._folders and self._folders[0] <= ticket:
                self._folders = [one for one in self._folders if one > ticket]
                counter.hit("after folder sync")
            return ticket

    durable_environment.FsyncThread = Armed  # type: ignore[attr-defined]


# --- member files --------------------------------------------------------------------------------


def _member_kind(path: str) -> str:
    """Return the kind "member", as used in the names of failpoints, if `path` is the file that
    identifies a replica's data directory. Return "" for other files, whose failpoints are installed
    elsewhere."""
    return "member" if file_kind(os.path.basename(path)) == "member" else ""


class _HookedOs:
    """The `os` module with failpoints, for the storage's functions on whole files."""

    def __init__(self, counter: FailpointCounter) -> None:
        self._counter = counter

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def open(self, path: str, flags: int, *mode: int) -> Any:
        kind = _member_kind(path) if flags & os.O_CREAT else ""
        return self._counter.wrap_operation(os.open, kind, "create")(path, flags, *mode)

    def rename(self, old: str, new: str) -> None:
        self._counter.wrap_operation(os.rename, _member_kind(old), "rename")(old, new)


def _hook_member_files(counter: FailpointCounter) -> None:
    from engine.storage import files

    write_all, sync_file = files.write_all, files.sync_file

    def written(fd: int, data: Any) -> None:
        counter.write(_member_kind(path_of(fd)), data, lambda part: write_all(fd, part))

    def synced(fd: int) -> None:
        counter.wrap_operation(sync_file, _member_kind(path_of(fd)), "sync")(fd)

    files.os = _HookedOs(counter)  # type: ignore[assignment, attr-defined]
    files.write_all, files.sync_file = written, synced
    files.sync_directory = counter.wrap_operation(files.sync_directory, "folder", "sync")
