"""Forking of a user's program in such a way that the child does not run the program's finalizers,
write its buffered output or otherwise disturb it."""

from __future__ import annotations

import gc
import io
import os
import signal
import sys
from _thread import RLock, get_ident
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from engine.kernels.process import fork_when_threads_sleep
from engine.runtime.workers.child_streams import is_file
from engine.runtime.workers.descriptors import list_descriptors, reopen
from engine.runtime.workers.thread_pools import has_openblas
from engine.runtime.workers.threads import BUSY_SECONDS, frames_of, python_threads
from engine.runtime.workers.zygote import Fork
from engine.waiting import wait_until

_USER_SIGNALS = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGUSR1, signal.SIGUSR2)
"""Signals whose handlers are restored in forked workers, because a job may rely on them, for
example for a time limit."""
_replaced: list[object] = []
"""Objects of the user's program that the forked child has replaced. They are kept alive so that
their finalizers do not run in the child."""


class ProcessState:
    """Snapshot of what forked workers must restore: the offsets in the files that this process
    reads, and the signal handlers that a job may rely on."""

    def __init__(self) -> None:
        self._positions = {one: one.position() for one in list_descriptors() if one.is_read_file}
        self._handlers = {number: signal.getsignal(number) for number in _USER_SIGNALS}

    def restore(self) -> None:
        """Restore the recorded file offsets and signal handlers in a forked worker. The files are
        reopened, so that the offsets are not shared with other processes."""
        for descriptor, position in self._positions.items():
            with suppress(OSError):  # a job that uses such a file gets no copy
                if os.readlink(descriptor.link) == descriptor.path:
                    reopen(descriptor, position)
        for number, handler in self._handlers.items():
            if callable(handler):
                signal.signal(number, handler)


def fork_copy(title: str, run: Callable[[], None], *, has_threads: bool = False) -> Fork:
    """Fork this process, and call `run` in the child after detaching the child from the program's
    streams, log buffers and child processes.

    With `has_threads`, other Python threads may be at work. Then TimeoutError is raised if one of
    them computes for so long that no fork is safe.
    """
    listeners = _log_listeners()

    def run_in_copy() -> None:
        gc.freeze()  # or a collection would run the finalizers of the program's garbage
        if has_threads:
            _renew_buffers()
        _use_own_streams()
        _display_as_text()
        _log_without_buffers(listeners)
        _leave_multiprocessing()
        run()

    fork = None
    if has_threads:
        wait_until(lambda: not _is_importing(), BUSY_SECONDS, poll=0.002)
        if has_openblas():
            fork = partial(fork_when_threads_sleep, int(BUSY_SECONDS * 1000))
    with _collection_paused(), _history_paused(), _logging_paused():
        return Fork(title, run_in_copy, fork)


def _is_importing() -> bool:
    """Return whether another thread is importing a module, which a child could never import."""
    others = [one for one in python_threads() if one.ident != get_ident()]
    paths = (frame.f_code.co_filename for thread in others for frame in frames_of(thread))
    return any(path.startswith("<frozen importlib") for path in paths)


def _log_handlers() -> list[Any]:
    references = getattr(sys.modules.get("logging"), "_handlerList", ())
    return [handler for reference in list(references) if (handler := reference()) is not None]


@contextmanager
def _logging_paused() -> Iterator[None]:
    """Keep other threads from logging during a fork, since the file of a handler would stay locked
    in the child. `logging` itself renews the locks of the handlers there."""
    with ExitStack() as stack:
        for lock in filter(None, (handler.lock for handler in _log_handlers())):
            if type(lock) is RLock and lock.acquire(timeout=BUSY_SECONDS):
                stack.callback(lock.release)
        yield


@contextmanager
def _collection_paused() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def _history_paused() -> Iterator[None]:
    """Keep IPython's history thread from saving a cell during a fork. While it saves, it holds
    SQLite's locks, which would stay locked in the child."""
    history: Any = getattr(_ipython_shell(), "history_manager", None)
    with ExitStack() as stack:
        if hasattr(history, "_stop_thread"):
            # From 9.10 on, IPython ends the thread before each fork and waits for it. The thread
            # would never end if we held its locks.
            _wait_for_wakeup(history.save_thread)
        else:
            for name in ("db_input_cache_lock", "db_output_cache_lock"):
                if hasattr(history, name):
                    stack.enter_context(getattr(history, name))
        yield


def _wait_for_wakeup(thread: Any) -> None:
    """Wait until IPython's history thread has cleared the flag that wakes it.

    Before a fork, IPython sets the same flag to end the thread. If the thread were still about to
    clear the flag, it would miss that request.
    """
    if thread is not None:
        wait_until(lambda: not (thread.save_flag.is_set() and thread.is_alive()), None, poll=0.001)


def _ipython_shell() -> Any:
    """Return the running shell of IPython or Jupyter, or None."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return get_shell() if get_shell else None


def _renew_buffers() -> None:
    """In a forked child, give stdout and stderr empty buffers with new locks, since another thread
    of the parent may have been printing."""
    streams: list[Any] = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    for stream in filter(is_file, streams):
        if type(buffer := stream.buffer) is io.BufferedWriter:
            file = buffer.raw
            io.BufferedWriter.__init__(buffer, io.BytesIO())
            stream.flush()  # the text that the parent has yet to write
            io.BufferedWriter.__init__(buffer, file)


def _use_own_streams() -> None:
    """In a forked child, redirect stdin from /dev/null, and replace a stdout or stderr that is not
    a file by the original stream, whose output the parent can relay."""
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    for name in ("stdout", "stderr"):
        stream, original = getattr(sys, name), getattr(sys, f"__{name}__")
        if not is_file(stream):
            _replaced.append(stream)
            setattr(sys, name, original)
            with suppress(AttributeError):  # handlers of `logging` refer to the old stream
                stream.write, stream.flush = original.write, original.flush


def _display_as_text() -> None:
    """Make IPython's `display` print plain text in a forked child, because only the parent process
    can send to the notebook."""
    if shell := _ipython_shell():
        _replaced.append(shell.display_pub)
        publisher = sys.modules["IPython.core.displaypub"].DisplayPublisher
        shell.display_pub = publisher(shell)


def _log_listeners() -> list[Any]:
    """Return the `QueueListener`s of `logging` whose threads are running."""
    kind = getattr(sys.modules.get("logging.handlers"), "QueueListener", ())
    targets = (getattr(thread, "_target", None) for thread in python_threads())
    return [one.__self__ for one in targets if isinstance(getattr(one, "__self__", None), kind)]  # type: ignore[union-attr]


def _log_without_buffers(listeners: list[Any]) -> None:
    """In a forked child, make log records go straight to their handlers.

    A worker never flushes a `MemoryHandler`, and lacks the threads of the `listeners`. The records
    that the program has buffered are dropped.
    """
    if handlers := sys.modules.get("logging.handlers"):
        for handler in _log_handlers():
            if isinstance(handler, handlers.MemoryHandler):
                handler.buffer, handler.capacity = [], 1
            for listener in listeners:
                is_private = type(listener.queue).__module__ in ("queue", "_queue")
                if is_private and getattr(handler, "queue", None) is listener.queue:
                    handler.enqueue = listener.handle


def _leave_multiprocessing() -> None:
    """Reset `multiprocessing` in a forked child: forget the parent's children, and allow new ones
    even if the parent is a daemonic pool worker."""
    if processes := sys.modules.get("multiprocessing.process"):
        _replaced.extend(processes._children)
        processes._children.clear()
        processes.current_process().daemon = False
