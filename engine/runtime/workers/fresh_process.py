"""Function that runs in a process which has none of this one's threads, open files or objects.

On Linux the process is forked by a zygote that has imported only the engine. That starts with the
first process, and lasts as long as the program. Elsewhere each process is a new interpreter.
"""

from __future__ import annotations

import atexit
import gc
import os
import signal
import sys
import time
from _thread import allocate_lock
from contextlib import ExitStack, suppress
from itertools import count
from typing import Any, NoReturn

from engine.kernels.process import set_title
from engine.runtime.child_setup import become_child, lasting_parent
from engine.runtime.interpreter import Interpreter, has_exited, import_function, import_name
from engine.runtime.supervised_fork import run_and_exit
from engine.runtime.system import has_pidfd, pidfd_send_signal, unnamed_file
from engine.runtime.termination import flush_streams
from engine.runtime.workers.process_starters import ChildExited, ChildStarted, pack, unpack
from engine.runtime.workers.zygote import Fork, ZygoteStarter, can_fork, inherited_state

HASH_SEED = 0


class FreshProcess:
    """Process that calls `function(*descriptors, *arguments)` and exits, like a `SupervisedFork`.

    `function` is a name from `import_name`, and `arguments` are plain values, whose lists arrive as
    tuples. The process has the hash seed 0, this one's folder and import path, its environment
    with further `variables`, and `streams` as stdout and stderr. A new zygote imports `modules`,
    which must start no threads.

    `may_copy`: the function runs no code of the user, so a program with one thread forks itself.
    """

    def __init__(
        self,
        function: str,
        descriptors: tuple[int, ...] = (),
        arguments: tuple[Any, ...] = (),
        *,
        title: str,
        streams: tuple[int, int] = (1, 2),
        modules: tuple[str, ...] = (),
        variables: dict[str, str] | None = None,
        may_copy: bool = False,
    ) -> None:
        flush_streams()
        self._process: Fork | Interpreter | _ZygoteChild
        with ExitStack() as stack:
            call = stack.enter_context(unnamed_file("call"))
            call.write(pack(function, arguments, title, _surroundings(variables or {})))
            call.seek(0)
            passed = (call.fileno(), *(_copy_stream(stack, one) for one in streams), *descriptors)
            if may_copy and can_fork():
                self._process = Fork(title, lambda: _call(*passed))
            elif child := _fork_from_zygote(passed, (function.partition(":")[0], *modules)):
                self._process = child
            else:
                entry = import_name(_enter_interpreter)
                self._process = Interpreter(entry, passed, (lasting_parent(),), HASH_SEED)
        self.pid, self.sentinel = self._process.pid, self._process.sentinel
        """`sentinel` becomes readable when the process has exited."""

    def kill(self) -> None:
        """Send SIGKILL; the process must not be reaped yet."""
        self._process.kill()

    def reap(self) -> int:
        """Wait for the process to exit; return its exit code, or minus the signal."""
        self._process.join()
        os.close(self.sentinel)
        code = self._process.exitcode
        return -signal.SIGKILL if code is None else code


def _copy_stream(stack: ExitStack, descriptor: int) -> int:
    try:
        copy = os.dup(descriptor)
    except OSError:  # the program has closed it
        copy = os.open(os.devnull, os.O_WRONLY)
    stack.callback(os.close, copy)
    return copy


def _surroundings(variables: dict[str, str]) -> tuple[Any, ...]:
    try:
        folder = os.getcwd()
    except FileNotFoundError:
        folder = "/"
    path = [entry for entry in sys.path if isinstance(entry, str)]
    return folder, os.environ | variables, path, [str(word) for word in sys.argv]


# --- the zygote of this program ------------------------------------------------------------------


class _SharedZygote:
    """A zygote that threads use in turns, under `_lock`."""

    def __init__(self, inherited: object, modules: tuple[str, ...]) -> None:
        self.inherited, self.children = inherited, 0
        self.starter = ZygoteStarter(_enter_fork, "engine: starting", HASH_SEED, modules)

    def answer(self, node: int) -> ChildStarted | ChildExited | None:
        """Wait for the answer to the last request; None if the zygote has died."""
        while (events := self.starter.events()) is not None:
            for event in events:
                if event.node == node:  # others are for requests that were interrupted
                    return event
            if not events:
                has_exited(self.starter.filenos()[0], -1)
        self.inherited = None
        return None


class _ZygoteChild:
    """A child of the zygote, with the interface of `Interpreter`."""

    def __init__(self, zygote: _SharedZygote, started: ChildStarted) -> None:
        self._zygote, (self._node, self.pid, self.sentinel) = zygote, started
        self.exitcode: int | None = None
        zygote.children += 1

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            pidfd_send_signal(self.sentinel, signal.SIGKILL)

    def join(self) -> None:
        has_exited(self.sentinel, -1)
        with _lock:
            self._zygote.children -= 1
            self._zygote.starter.reap(self._node)
            if isinstance(exited := self._zygote.answer(self._node), ChildExited):
                self.exitcode = exited.code


_lock, _nodes = allocate_lock(), count()
_zygotes: list[_SharedZygote] = []
"""The current zygote is the last. The others still had children when it started."""


def start_zygote(modules: tuple[str, ...]) -> None:
    """Let the zygote start in the background, before its first process is needed."""
    if has_pidfd():
        with _lock:
            _current_zygote(modules)


@atexit.register
def stop_zygote() -> None:
    """End the zygote, unless one of its processes still runs."""
    with _lock:
        _stop_unused()


def _stop_unused() -> None:
    for zygote in [one for one in _zygotes if not one.children]:
        _zygotes.remove(zygote)
        zygote.starter.close()


def _current_zygote(modules: tuple[str, ...]) -> _SharedZygote:
    inherited = inherited_state()  # if the program changes it, it gets a new zygote
    if not _zygotes or _zygotes[-1].inherited != inherited:
        _stop_unused()
        _zygotes.append(_SharedZygote(inherited, modules))
    return _zygotes[-1]


def _fork_from_zygote(passed: tuple[int, ...], modules: tuple[str, ...]) -> _ZygoteChild | None:
    if not has_pidfd():
        return None
    with _lock:
        zygote, node = _current_zygote(modules), next(_nodes)
        zygote.starter.start_with(node, passed)
        started = zygote.answer(node)
        return _ZygoteChild(zygote, started) if isinstance(started, ChildStarted) else None


def _forget_zygotes() -> None:
    """Leave the zygotes to the parent, in a forked copy of the program."""
    global _lock
    _lock = allocate_lock()
    while _zygotes:
        _zygotes.pop().starter.disconnect()


os.register_at_fork(after_in_child=_forget_zygotes)


# --- in the new process --------------------------------------------------------------------------


def _enter_fork(node: int, address: str, descriptors: tuple[int, ...]) -> NoReturn:
    run_and_exit(lambda: _call(*descriptors))


def _enter_interpreter(*arguments: Any) -> NoReturn:
    *descriptors, parent = arguments
    become_child("engine: starting", parent, None)
    gc.enable()
    run_and_exit(lambda: _call(*descriptors))


def _call(call: int, stdout: int, stderr: int, *descriptors: int) -> None:
    # Not from the shared position: the child of a zygote that died may have read it.
    function, arguments, title, surroundings = unpack(os.pread(call, os.fstat(call).st_size, 0))
    folder, variables, sys.path[:], sys.argv[:] = surroundings
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    for descriptor in (call, stdout, stderr):
        os.close(descriptor)
    sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
    os.chdir(folder)
    if variables != dict(os.environ):
        os.environ.clear()
        os.environ.update(variables)
        time.tzset()
    sys.path_importer_cache.clear()  # it has folders as they were when the zygote started
    set_title(title)
    import_function(function)(*descriptors, *arguments)
