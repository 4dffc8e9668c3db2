"""Run a function in a new process and wait for it. This is a blocking wrapper of `Supervisor`.

By default the new process inherits none of the caller's threads, open files or objects. On Linux it
is then forked by a zygote: a helper process that has imported only the engine, and that lives as
long as the program.
"""

from __future__ import annotations

import os
import sys
import time
from _thread import allocate_lock
from contextlib import ExitStack
from typing import Any, NoReturn

from engine.runtime.interpreter import HASH_SEED, has_exited, import_function
from engine.runtime.supervised_fork import run_and_exit
from engine.runtime.system import has_pidfd, unnamed_file
from engine.runtime.termination import flush_streams
from engine.runtime.workers.process_starters import pack, unpack
from engine.runtime.workers.supervisor import Supervisor
from engine.runtime.workers.zygote import inherited_state


class FreshProcess:
    """Process that calls `function(*descriptors, *arguments)` and exits.

    `function` is a name from `import_name`. `arguments` must be plain values; lists arrive as
    tuples. The process gets the caller's working directory, import path and environment, plus
    `variables`. `streams` are its stdout and stderr.

    If `supervisor` is given, it starts the process with `start_helper`. Otherwise the process
    shares no state with the caller, and has the hash seed `HASH_SEED`.
    """

    def __init__(
        self,
        function: str,
        descriptors: tuple[int, ...] = (),
        arguments: tuple[Any, ...] = (),
        *,
        title: str,
        streams: tuple[int, int] = (1, 2),
        variables: dict[str, str] | None = None,
        supervisor: Supervisor | None = None,
    ) -> None:
        flush_streams()
        with ExitStack() as stack:
            call = stack.enter_context(unnamed_file("call"))
            call.write(pack(function, arguments, _surroundings(variables or {})))
            call.seek(0)
            passed = (call.fileno(), *(_copy_stream(stack, one) for one in streams), *descriptors)
            with _lock:
                self._supervisor = supervisor or _shared_supervisor((function.partition(":")[0],))
                started = self._supervisor.start_helper(_enter, title, passed)
                _running.add(self)
        self._node, self.pid, self.sentinel = started
        """`sentinel` is a file descriptor that becomes readable when the process has exited."""

    def kill(self) -> None:
        """Send SIGKILL."""
        with _lock:
            self._supervisor.kill(self._node)

    def reap(self) -> int:
        """Wait for the process to exit. Return its exit code, or the negated number of the signal
        that killed it."""
        has_exited(self.sentinel, -1)
        os.close(self.sentinel)
        with _lock:
            _running.remove(self)
            return self._supervisor.reap_helper(self._node)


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

_lock = allocate_lock()
"""Lock that a thread holds while it uses a supervisor, because supervisors are not thread-safe."""
_shared: dict[Supervisor, object] = {}
"""The supervisors that `FreshProcess` uses by default. Each is mapped to the `inherited_state`
(user, limits and so on) that this process had when the supervisor was created."""
_running: set[FreshProcess] = set()


def start_zygote(modules: tuple[str, ...]) -> None:
    """Start the zygote, the process that forks each `FreshProcess`, in the background. It imports
    `modules`, which must start no threads."""
    with _lock:
        _shared_supervisor(modules)


def stop_zygote() -> None:
    """End the zygote that forks each `FreshProcess`, unless a process that it forked is still
    running."""
    with _lock:
        _close_unused()


def _close_unused() -> None:
    for supervisor in _shared.keys() - {process._supervisor for process in _running}:
        del _shared[supervisor]
        supervisor.close()


def _shared_supervisor(modules: tuple[str, ...]) -> Supervisor:
    """Return the default supervisor for a `FreshProcess`. A new one is created if its zygote has
    died, or if this process's inheritable settings, such as resource limits, have changed."""
    method, inherited = "fork" if has_pidfd() else "spawn", inherited_state()
    for supervisor, at_start in _shared.items():
        if supervisor.method == method and at_start == inherited:
            return supervisor
    _close_unused()
    supervisor = Supervisor(method=method, hash_seed=HASH_SEED, modules=(__name__, *modules))
    _shared[supervisor] = inherited
    return supervisor


def _forget_zygotes() -> None:
    """In a forked child of this program, drop the inherited connections to the zygotes, the helper
    processes that fork each `FreshProcess`. They keep serving the parent."""
    global _lock
    _lock = allocate_lock()
    for supervisor in _shared:
        supervisor.disconnect()
    _shared.clear()


os.register_at_fork(after_in_child=_forget_zygotes)


# --- in the new process --------------------------------------------------------------------------


def _enter(node: int, address: str, descriptors: tuple[int, ...]) -> NoReturn:
    run_and_exit(lambda: _call(*descriptors))


def _call(call: int, stdout: int, stderr: int, *descriptors: int) -> None:
    # Not from the shared position: the child of a zygote that died may have read it.
    function, arguments, surroundings = unpack(os.pread(call, os.fstat(call).st_size, 0))
    folder, variables, sys.path[:], sys.argv[:] = surroundings
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    for descriptor in (call, stdout, stderr):
        os.close(descriptor)
    os.chdir(folder)
    if variables != dict(os.environ):
        os.environ.clear()
        os.environ.update(variables)
        time.tzset()
    sys.path_importer_cache.clear()  # it has folders as they were when the zygote started
    import_function(function)(*descriptors, *arguments)
