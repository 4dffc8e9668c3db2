"""SIGTERM as an exception, so that a terminated job cleans up after itself."""

from __future__ import annotations

import _thread
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import signal
else:
    import _signal as signal  # the same functions, without the slow import of `enum`


class Terminated(KeyboardInterrupt):
    """SIGTERM was received: exit as on Ctrl-C, with everything cleaned up."""

    exit_code = 128 + signal.SIGTERM


def is_main_thread() -> bool:
    """Return whether this is the main thread; without `threading`, a program has no other."""
    threading = sys.modules.get("threading")
    return threading is None or threading.current_thread() is threading.main_thread()


@contextmanager
def termination() -> Iterator[None]:
    """Let SIGTERM unwind the stack instead of ending the process at once.

    Only in this process: one that is forked meanwhile has the handler that was set before.
    """
    if not is_main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, _terminate)
    _fork.handler = before
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _terminate(signum: int, frame: object) -> None:
    raise Terminated


class _Fork:
    """Gives forked processes the handler of SIGTERM that was set before `termination`.

    The signal is blocked around a fork: until Python has set up the child, it drops signals that
    have handlers, and a parent that has sent one would wait forever.
    """

    def __init__(self) -> None:
        self.handler: Any = signal.SIG_DFL
        self._masks = _thread._local()

    def prepare(self) -> None:
        """Block SIGTERM if it has the handler of `termination`."""
        self._masks.before = None
        if signal.getsignal(signal.SIGTERM) is _terminate:
            self._masks.before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def leave(self) -> None:
        """Restore the signals that were blocked before."""
        if self._masks.before is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.before)

    def begin(self) -> None:
        """Restore the handler in the child, then the signals that were blocked before."""
        if self._masks.before is not None:
            signal.signal(signal.SIGTERM, self.handler)
        self.leave()


_fork = _Fork()
os.register_at_fork(before=_fork.prepare, after_in_parent=_fork.leave, after_in_child=_fork.begin)
