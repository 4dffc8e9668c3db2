"""Orderly exit of a process: turn SIGTERM into an exception, flush buffered output, and exit with
the right status after Ctrl-C."""

from __future__ import annotations

import _thread
import os
import sys

from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import signal
else:
    import _signal as signal  # the same functions, without the slow import of `enum`


class Terminated(KeyboardInterrupt):
    """SIGTERM was received: exit as on Ctrl-C, with everything cleaned up."""

    exit_code = 128 + signal.SIGTERM


def is_main_thread() -> bool:
    """Return whether the caller runs in the main thread. If `threading` has not been imported, that
    is assumed."""
    threading = sys.modules.get("threading")
    return threading is None or threading.current_thread() is threading.main_thread()


def flush_streams() -> None:
    """Flush stdout and stderr, since `os._exit` and signals discard buffered output."""
    # The last one is for jobs that have replaced `sys.stdout`.
    for stream in (sys.stdout, sys.stderr, sys.__stdout__):
        if stream is not None:
            try:
                stream.flush()
            except AttributeError, OSError, ValueError:
                pass  # the pipe's reader has exited, or the job has closed or replaced the stream


def interrupt_at_exit() -> None:
    """Make this process kill itself with SIGINT when it exits, so that its parent sees that Ctrl-C
    ended it.

    The signal is raised by an exit handler of the C library, after Python has shut down. A handler
    in Python's `atexit` would run too early: before handlers that were registered earlier, and
    before open files are flushed.
    """
    try:
        import ctypes

        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["raise"], ctypes.c_void_p(signal.SIGINT), None)
    except ImportError, OSError, AttributeError:
        pass  # a Python without ctypes, or a static one: only the exit code shows the interruption


class Termination:
    """Context in which SIGTERM raises `Terminated`, so that the stack unwinds, instead of ending
    the process at once. It has an effect only in the main thread.

    A child that is forked inside the context gets the SIGTERM handler that was set before it.
    """

    def __enter__(self) -> None:
        if is_main_thread():
            self._before = signal.signal(signal.SIGTERM, _terminate)
            if self._before is not _terminate:  # contexts may be nested
                _fork.handler = self._before

    def __exit__(self, *error: object) -> None:
        if is_main_thread():
            signal.signal(signal.SIGTERM, self._before)


def _terminate(signum: int, frame: object) -> None:
    raise Terminated


class Hangup:
    """Context in which SIGHUP raises `Terminated`, so that the stack unwinds. It does nothing if
    SIGHUP already has a handler or is ignored, as under `nohup`."""

    def __enter__(self) -> None:
        self._is_set = is_main_thread() and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL
        if self._is_set:
            signal.signal(signal.SIGHUP, _hang_up)

    def __exit__(self, *error: object) -> None:
        if self._is_set:
            signal.signal(signal.SIGHUP, signal.SIG_DFL)


def _hang_up(signum: int, frame: object) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the shell and the terminal may each send one
    end = Terminated()
    end.exit_code = 128 + signum
    raise end


class _Fork:
    """Fork hooks that give a child the SIGTERM handler that was set before `Termination`.

    SIGTERM is blocked during the fork. Otherwise Python would drop a signal that arrives before it
    has set up the child, and the parent that sent it would wait forever for the child to exit.
    """

    def __init__(self) -> None:
        self.handler: Any = signal.SIG_DFL
        self._masks = _thread._local()

    def prepare(self) -> None:
        """Before a fork, block SIGTERM if `Termination` has installed its handler."""
        self._masks.before = None
        if signal.getsignal(signal.SIGTERM) is _terminate:
            self._masks.before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def leave(self) -> None:
        """After a fork, restore the signal mask that `prepare` saved."""
        if self._masks.before is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.before)

    def begin(self) -> None:
        """In the child of a fork, restore the earlier SIGTERM handler and then the signal mask."""
        if self._masks.before is not None:
            signal.signal(signal.SIGTERM, self.handler)
        self.leave()


_fork = _Fork()
os.register_at_fork(before=_fork.prepare, after_in_parent=_fork.leave, after_in_child=_fork.begin)
