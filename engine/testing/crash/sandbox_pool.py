"""Pool of the sandbox processes in which a crash test runs the program and its checks.

A helper process, the keeper, starts the sandboxes and cleans up however the test ends. The keeper
is forked from the test, so the sandboxes inherit the folder's contents in memory and any Python
functions under test.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import socket
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from typing import Any

from engine.closeable import Closeable
from engine.errors import RefusedError, UsageError
from engine.kernels.process import set_title
from engine.runtime.system import adopt_orphans, usable_cores
from engine.terminal import print_notice
from engine.testing.chaos.keeper import Keeper
from engine.testing.chaos.keeper_process import Children, exit_after, keep
from engine.testing.crash.folders import FolderWriter, is_within
from engine.testing.crash.isolation import aside_path
from engine.testing.crash.mappings import files_open_for_writing
from engine.testing.crash.sandbox import Sandbox, receive_message, send_message
from engine.testing.crash.settings import CrashSettings
from engine.testing.crash.tree import Tree, Undecided
from engine.testing.crash.undo_log import locked, roll_back_all, store_of

Request = tuple[Any, ...]


class _SandboxChildren(Children):
    """Handles the requests in the keeper, the helper process that starts the sandboxes. At the end
    it removes their folders and restores the user's files."""

    def __init__(self, create: Callable[[str], Sandbox], sockets: str) -> None:
        super().__init__(sockets)
        self._create, self._cleanup, self._store = create, ExitStack(), ""
        adopt_orphans()

    def run_sandbox(self, own: str, *streams: int) -> int:
        self._cleanup.callback(FolderWriter(own).write, {})  # it can remove read-only folders
        self._store = store_of(os.path.dirname(own))
        os.makedirs(self._store, exist_ok=True)
        return self._run_function(lambda: self._create(own).serve(), streams)

    def set_aside(self, folder: str) -> None:
        """Rename the user's folder to make room for a copy. It is renamed back when this helper
        process ends."""
        try:
            os.rename(folder, aside_path(folder))
        except OSError as error:
            raise UsageError(
                f"This system forbids mount namespaces, and {folder} cannot be renamed instead "
                f"({error.strerror}): copy it to a new folder, and test that."
            ) from None
        self._cleanup.callback(os.rename, aside_path(folder), folder)
        self._cleanup.callback(FolderWriter(folder).write, {})

    def close(self) -> None:
        with self._cleanup:
            running = [pid for pid, code in self._exit_codes.items() if code is None]
            with locked(self._store) if running else nullcontext():  # let a rollback finish
                for pid in running:
                    os.kill(pid, signal.SIGKILL)
                for pid in running:
                    os.waitpid(pid, 0)
            super().close()
            roll_back_all(self._store)


class _ForkedKeeper(Keeper):
    def __init__(self, create: Callable[[str], Sandbox], parent: str) -> None:
        owner = os.getpid()

        def serve(channel: int) -> None:
            os.setsid()
            gc.freeze()  # the owner's garbage may have finalizers
            signal.set_wakeup_fd(-1)
            self._channel.close()
            os.dup2(channel, 0)
            os.close(channel)
            set_title(f"engine: crash test of process {owner}")
            keep(owner, parent, (), partial(_SandboxChildren, create))

        def launch(channel: int) -> int:
            # Python warns about a fork in a process with threads, such as a pytest-xdist worker.
            with warnings.catch_warnings(action="ignore"):
                pid = os.fork()
            return pid or exit_after(partial(serve, channel))

        self._connect(launch)

    def run_sandbox(self, number: int) -> socket.socket:
        ours, theirs = socket.socketpair()
        with theirs:
            self._start((theirs.fileno(), None, 2), "run_sandbox", f"{self.folder}/{number}")
        return ours

    def _end(self) -> None:
        with self._channel, suppress(OSError):
            self._channel.shutdown(socket.SHUT_RDWR)
            os.waitpid(self.pid, 0)
        if self.folder:  # it is still there if the keeper was killed
            roll_back_all(store_of(self.folder))


class SandboxPool(Closeable):
    """Up to `workers` sandbox processes, which are started on demand. Methods raise Undecided if a
    sandbox reports an error or dies."""

    def __init__(self, settings: CrashSettings, tree: Tree) -> None:
        self.workers = settings.workers or usable_cores()
        self._channels: list[socket.socket] = []
        self._shared: list[Request] = []
        self._started = 0
        self.notes: list[str] = []
        streams = {inode for fd, inode in files_open_for_writing().items() if fd in (1, 2)}
        folder, is_quiet = settings.folder, os.isatty(0) or callable(settings.program)
        with ExitStack() as self._resources:
            with open(os.devnull if is_quiet else os.dup(0), "rb") as stdin:
                create = partial(Sandbox, settings, tree, os.getcwd(), stdin.fileno(), streams)
                self._keeper = self._resources.enter_context(_ForkedKeeper(create, _parent(folder)))
            if not _call(channel := self._start(), ("isolate",)):
                self._keeper.request("set_aside", folder)
                print_notice(
                    "this system forbids mount namespaces, so checks run one at a time. Do not use "
                    f"{folder} meanwhile: it is a copy, and yours is {aside_path(folder)}."
                )
                self.workers = 1
                _call(channel := self._start(), ("work_in_place",))
            self._channels.append(channel)
            self._resources = self._resources.pop_all()

    def _start(self) -> socket.socket:
        self._started += 1
        channel = self._keeper.run_sandbox(self._started)
        self._resources.callback(channel.close)
        return channel

    def call(self, *request: Any) -> Any:
        """Run one request in the first sandbox, and return its result. No other request may be
        running."""
        return _call(self._channels[0], request)

    def share(self, *request: Any) -> None:
        """Run a request in all sandboxes, including those that are started later."""
        self._shared.append(request)
        for channel in self._channels:
            _call(channel, request)

    def results(self, requests: Iterable[tuple[int, Request]]) -> Iterator[tuple[int, Any]]:
        """Run numbered requests in parallel, and yield (number, result) as they finish. The next
        request is taken from the iterator while all sandboxes are still busy."""
        idle, poll = self._channels[: self.workers], select.poll()
        busy: dict[int, tuple[int, Request, socket.socket]] = {}
        postponed: list[tuple[int, Request]] = []

        def collect() -> Iterator[tuple[int, Any]]:
            poll.unregister(fd := poll.poll()[0][0])
            number, request, channel = busy.pop(fd)
            idle.append(channel)
            result, shared_file = _result(channel)
            if shared_file:
                postponed.append((number, request))
                self._go_alone(shared_file)
            else:
                yield number, result

        def finish() -> Iterator[tuple[int, Any]]:
            while busy:
                yield from collect()
            while postponed:
                number, request = postponed.pop()
                yield number, self.call(*request)
            del idle[self.workers :]

        for number, request in requests:
            if not idle and len(self._channels) < self.workers:
                idle += self._add()
            if not idle:
                yield from collect()
            if postponed:
                yield from finish()
            is_alone = self.workers == 1 and not busy
            send_message(channel := idle.pop(), (is_alone, *request))
            busy[channel.fileno()] = number, request, channel
            poll.register(channel, select.POLLIN)
        yield from finish()

    def _go_alone(self, shared_file: str) -> None:
        if self.workers > 1:
            self.notes.append(f"checks ran one at a time, since they change {shared_file}")
        self.workers = 1

    def _add(self) -> list[socket.socket]:
        if not _call(channel := self._start(), ("isolate",)):  # the limit of namespaces is reached
            self.workers = len(self._channels)
            return []
        for request in self._shared:
            _call(channel, request)
        self._channels.append(channel)
        return [channel]

    def close(self) -> None:
        self._resources.close()


def _result(channel: socket.socket) -> tuple[Any, str]:
    """Return the result of a request, and the path because of which it must be repeated alone."""
    reply = receive_message(channel)
    ended = "a process of the test has ended, perhaps for lack of memory"
    result, error, shared_file = reply or (None, ended, "")
    if error:
        raise Undecided(error)
    return result, shared_file


def _call(channel: socket.socket, request: Request) -> Any:
    send_message(channel, (True, *request))
    return _result(channel)[0]


def _parent(folder: str) -> str:
    """Return the folder in which the copies of `folder` are made. One on the same file system is
    preferred, so that the program can rename files into and out of the copy."""
    places = [os.path.realpath(tempfile.gettempdir()), os.path.dirname(folder)]
    places = [one for one in places if os.access(one, os.W_OK) and not is_within(one, folder)]
    if not places:
        raise RefusedError(f"There is no place for copies of {folder}: set TMPDIR outside it.")
    return min(places, key=lambda place: os.stat(place).st_dev != os.stat(folder).st_dev)
