"""Main program of the keeper, the helper process that starts programs for a test and cleans up.

    python -m engine.testing.chaos.keeper_process OWNER_PID PARENT_FOLDER MODULE…

It reads requests from the socket that is its stdin; `engine.testing.chaos.keeper` describes them.
It has one thread and no other socket, so forking is safe.
"""

from __future__ import annotations

import gc
import json
import os
import select
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from typing import Any, NoReturn

from engine.errors import UsageError
from engine.kernels.process import set_title
from engine.runtime.child_setup import die_with_parent
from engine.runtime.packets import (
    PacketReader,
    send_packet,
)
from engine.runtime.system import (
    adopt_orphans,
    guard_program,
    signal_group,
    unadopted_descendants,
    wait_until_stopped,
)
from engine.storage.files import DirectoryLock
from engine.terminal import print_text
from engine.waiting import wait_until
from engine.wire.addresses import SOCKET_NAME_MAX, private_address

OWNER_CHECK_SECONDS = 0.2
"""Interval at which the keeper checks that the process that started it is alive. Waiting for the
socket to close is not enough, because forked children of that process may keep it open."""
LONGEST_SOCKET = f"engine-{'0' * 16}/{'0' * SOCKET_NAME_MAX}"
EXIT_SECONDS = 5.0
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Children:
    """The processes that the keeper has started. A request to the keeper calls one of the public
    methods, which raise UsageError on failure."""

    def __init__(self, sockets: str) -> None:
        self._sockets = sockets
        self._exit_codes: dict[int, int | None] = {}
        self._guards: dict[int, Callable[[], None]] = {}
        self._locks: list[DirectoryLock] = []

    def run_module(self, module: str, arguments: list[str], *streams: int) -> int:
        """Fork a process that runs a module, and return its ID."""

        def run() -> None:
            import runpy

            os.environ["TMPDIR"] = tempfile.tempdir = self._sockets
            sys.argv = [module, *arguments]
            set_title(" ".join(["engine:", *arguments]))
            runpy.run_module(module, run_name="__main__", alter_sys=True)

        return self._run_function(run, streams)

    def _run_function(self, function: Callable[[], object], streams: Sequence[int]) -> int:
        keeper = os.getpid()
        if not (pid := _fork()):
            try:
                _become_child(keeper, streams)
                exit_after(function)
            finally:
                os._exit(1)
        self._exit_codes[pid] = None
        return pid

    def run_program(self, command: list[str], environment: dict[str, str], *streams: int) -> int:
        """Start a program, and return its ID. Its orphans become children of the keeper."""
        adopt_orphans()
        keeper, (errors, report_error) = os.getpid(), os.pipe()
        if not (pid := _fork()):
            try:
                _become_child(keeper, streams)
                for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
                    signal.signal(number, signal.SIG_DFL)
                os.execvpe(command[0], command, environment)
            except OSError as error:
                os.write(report_error, str(error.strerror).encode())
            finally:
                os._exit(127)
        os.close(report_error)
        with open(errors, "rb") as pipe:
            if reason := pipe.read().decode():
                raise UsageError(f"{command[0]} cannot be started: {reason}.")
        self._exit_codes[pid], self._guards[pid] = None, guard_program(pid)
        return pid

    def lock_folder(self, path: str) -> None:
        """Hold the lock of a folder from now on, as the supervisor of a store does."""
        self._locks.append(DirectoryLock(path))

    def exit_code(self, pid: int) -> int | None:
        """Return the exit code of a child, or None while it runs."""
        self.reap()
        return self._exit_codes[pid]

    def send_signal(self, pid: int, number: int) -> None:
        """Send a signal to the process group of a child that has not exited."""
        if self.exit_code(pid) is None:
            signal_group(pid, number)
            if number == signal.SIGSTOP:
                wait_until_stopped(pid)

    def reap(self) -> None:
        """Reap the children that have exited."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] in self._exit_codes:
                    self._exit_codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
                if release_guard := self._guards.pop(ended[0], None):
                    release_guard()

    def close(self) -> None:
        """Kill all descendants of this process, so that their temporary folders can be removed."""
        kill_descendants()


def _kill_unadopted() -> bool:
    """Kill the descendants that would not become children of this process when their parents die.
    Return True if there were none."""
    for pid in (found := unadopted_descendants()):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)
    return not found


def kill_descendants() -> None:
    """Kill and reap all descendants, except for those of another user."""
    wait_until(_kill_unadopted, EXIT_SECONDS)
    with suppress(ChildProcessError):
        while True:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            import psutil

            killed = []
            for child in psutil.Process().children():
                with suppress(psutil.Error):
                    child.kill()
                    killed.append(child.pid)
            if not killed:
                return
            for pid in killed:  # their children become ours
                os.waitpid(pid, 0)


def exit_after(function: Callable[[], object]) -> NoReturn:
    """Run a function as the main program of a forked child, and exit as the interpreter would.
    `sys.stdout` and `sys.stderr` are reopened on descriptors 1 and 2."""
    code = 1
    try:
        sys.stdout = open(1, "w", buffering=1, closefd=False)
        sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)
        try:
            function()
            code = 0
        except SystemExit as end:
            code = end.code if isinstance(end.code, int) else int(end.code is not None)
            if isinstance(end.code, str):
                print_text(str(end.code), stderr=True)
        except BaseException as error:
            sys.__excepthook__(type(error), error, error.__traceback__)
        sys.stdout.flush()
    finally:
        os._exit(code)


def _fork() -> int:
    """Fork a child that leads its own process group.

    If the keeper is killed, that group becomes orphaned, and the kernel continues its stopped
    processes. So even a paused child ends with the keeper.
    """
    try:
        pid = os.fork()
    except OSError as error:
        raise UsageError(f"No process can be started: {error.strerror}.") from None
    with suppress(OSError):  # both do it, since either may run first
        os.setpgid(pid, pid)
    return pid


def _become_child(keeper: int, streams: Sequence[int]) -> None:
    for number in (*STOP_SIGNALS, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    die_with_parent(keeper)
    for target, stream in enumerate(streams):  # the first one replaces the channel
        os.dup2(stream, target)
        os.close(stream)


def _create_folders(parent: str, cleanup: ExitStack) -> tuple[str, str]:
    """Create the folders for data and for sockets. Raises UsageError."""
    try:
        if os.environ.get("TMPDIR"):
            os.environ["TMPDIR"] = os.path.abspath(os.environ["TMPDIR"])
        folder = os.path.abspath(tempfile.mkdtemp(prefix="engine-", dir=parent or None))
        cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        address = private_address(LONGEST_SOCKET)
    except OSError as error:
        place = parent or "TMPDIR"
        raise UsageError(f"No folder can be created in {place}: {error.strerror}.") from None
    sockets = address.removeprefix("ipc://").removesuffix(f"/{LONGEST_SOCKET}")
    cleanup.callback(shutil.rmtree, sockets, ignore_errors=True)
    return folder, sockets


def _respond(channel: socket.socket, number: int, result: Any, error: str = "") -> None:
    with suppress(OSError):  # the owner has ended, as the next read shows
        send_packet(channel, json.dumps([number, result, error]).encode())


def _serve(channel: socket.socket, owner: int, children: Children, signals: list[int]) -> None:
    """Answer requests until the owner closes the channel or ends, or a signal arrives."""
    requests = PacketReader(channel)
    while os.getppid() == owner and not signals and not requests.has_ended:
        children.reap()
        if not select.select([channel], [], [], OWNER_CHECK_SECONDS)[0]:
            continue
        for number, name, *arguments in map(json.loads, requests.read()):
            own = requests.descriptors[:3] if name.startswith("run_") else []
            del requests.descriptors[: len(own)]
            try:
                _respond(channel, number, getattr(children, name)(*arguments, *own))
            except UsageError as error:
                _respond(channel, number, None, str(error))
            for stream in own:
                os.close(stream)


def keep(
    owner: int, parent: str, modules: Sequence[str], create: Callable[[str], Children] = Children
) -> NoReturn:
    """Answer the requests of the process `owner` until it ends or disconnects. Then kill all
    descendants, remove the temporary folders, and exit."""
    signals: list[int] = []
    for stop in STOP_SIGNALS:
        signal.signal(stop, lambda number, _: signals.append(number))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # `engine kv member` sends it to a supervisor
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, exit codes are lost
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with socket.socket(fileno=0) as channel, ExitStack() as cleanup:
        try:
            folder, sockets = _create_folders(parent, cleanup)
        except UsageError as error:
            _respond(channel, 0, None, str(error))
        else:
            children = create(sockets)
            cleanup.callback(children.close)
            _respond(channel, 0, (folder, sockets))
            gc.disable()
            for module in modules:
                import_module(module)
            gc.freeze()  # else a collection in a child would copy every shared page
            gc.enable()
            _serve(channel, owner, children, signals)
    os._exit(0)


if __name__ == "__main__":
    _owner, _parent, *_modules = sys.argv[1:]
    set_title(f"engine: keeper of the temporary store of process {_owner}")
    keep(int(_owner), _parent, _modules)
