"""Function that runs in a forked child process, which ends when its parent does."""

from __future__ import annotations

import os
import signal
import warnings
from collections.abc import Callable

from engine.runtime.child_setup import become_child
from engine.runtime.termination import flush_streams
from engine.static_typing import NoReturn
from engine.terminal import print_text


class SupervisedFork:
    """Forked child process that calls `run` and exits with code 0. If `run` raises, the child
    prints a traceback and exits with code 1.

    It ignores Ctrl-C, has none of the parent's signal handlers, and is killed when the thread that
    created it ends. It inherits all descriptors. `fork` replaces `os.fork`.
    """

    def __init__(
        self, title: str, run: Callable[[], None], fork: Callable[[], int] | None = None
    ) -> None:
        flush_streams()  # or the child would write buffered output a second time
        parent = os.getpid()
        # The parent's handlers must not run in the child.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # threads of C libraries
                self.pid = (fork or os.fork)()
            if not self.pid:
                run_and_exit(lambda: become_child(title, parent, None), run)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def kill(self) -> None:
        """Send SIGKILL; the child must not be reaped yet."""
        os.kill(self.pid, signal.SIGKILL)

    def reap(self) -> int:
        """Wait for the child to exit. Return its exit code, or the negated number of the signal
        that killed it."""
        try:
            return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:  # the program itself has waited for the child
            return -signal.SIGKILL


def run_and_exit(*steps: Callable[[], None]) -> NoReturn:
    """Call `steps` in order, then end this process without waiting for its other threads. After an
    exception, print the traceback and exit with code 1."""
    code = 1
    try:
        for step in steps:
            step()
        code = 0
    except BaseException:
        import traceback

        print_text(traceback.format_exc(), stderr=True)
    finally:
        try:
            flush_streams()
        finally:
            os._exit(code)
