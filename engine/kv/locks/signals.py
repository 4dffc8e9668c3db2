"""Signal handling of a process that holds a lock or a lease, or runs the commands of a watch."""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Sequence
from types import FrameType
from typing import Any, Self

from engine.errors import reduce_exception

FORWARDED_SIGNALS = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
"""Signals that are forwarded to the command that runs under a lock."""
_WAIT_SECONDS_MAX = 3600.0


class StoppedBySignal(KeyboardInterrupt):
    """Raised when a signal interrupts a command such as `engine kv lock`. `exit_code` is 128 plus
    the signal's number."""

    __reduce__ = reduce_exception

    def __init__(self, number: int) -> None:
        super().__init__(signal.Signals(number).name)
        self.exit_code = 128 + number


class SignalQueue:
    """Queues signals. A context manager, for the main thread; ignored signals stay ignored.

    Until `collect` is called, the first of the `FORWARDED_SIGNALS` raises `StoppedBySignal`. After
    that they are queued: `wait` returns as soon as one has arrived, and `take_arrived` returns it.
    The C handler writes them to a pipe, so none is missed between a check and a wait, whichever
    thread the system interrupts.
    """

    def __init__(self) -> None:
        self._raises = True
        self._arrived = b""
        self._original_handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        self._pipe = os.pipe()
        for end in self._pipe:
            os.set_blocking(end, False)
        self._wakeup = signal.set_wakeup_fd(self._pipe[1], warn_on_full_buffer=False)
        for number in FORWARDED_SIGNALS:
            self._handle(number)
        for number in (signal.SIGCONT, signal.SIGCHLD):  # otherwise exit codes of children are lost
            self._original_handlers[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._original_handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._wakeup)
        for end in self._pipe:
            os.close(end)

    def _handle(self, number: int) -> None:
        handler = signal.getsignal(number)
        if handler != signal.SIG_IGN:
            self._original_handlers[number] = handler
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._raises and number in FORWARDED_SIGNALS:
            self._raises = False
            raise StoppedBySignal(number)

    def collect(self, *, stops: bool) -> None:
        """From now on, queue signals for `take_arrived` instead of raising an exception.

        If `stops` is true, SIGTSTP (Ctrl-Z) is queued too.
        """
        self._raises = False
        if stops:
            self._handle(signal.SIGTSTP)

    def wait(self, sources: Sequence[int], seconds: float | None = None) -> set[int]:
        """Wait for a signal, a readable descriptor or the timeout, and return the readable
        descriptors."""
        poll = select.poll()
        for fd in (self._pipe[0], *sources):
            poll.register(fd, select.POLLIN)
        if self._arrived:
            seconds = 0.0
        seconds = _WAIT_SECONDS_MAX if seconds is None else min(seconds, _WAIT_SECONDS_MAX)
        return {fd for fd, _ in poll.poll(max(0.0, seconds * 1000))}

    def take_arrived(self) -> bytes:
        """Return the numbers of the signals that have arrived since the last call, in order."""
        arrived = self._arrived + self._read()
        self._arrived = b""
        return arrived

    def raise_if_arrived(self) -> None:
        """Raise `StoppedBySignal` if one of `FORWARDED_SIGNALS` is among the arrived signals."""
        for number in self.take_arrived():
            if number in FORWARDED_SIGNALS:
                raise StoppedBySignal(number)

    def _read(self) -> bytes:
        try:
            return os.read(self._pipe[0], 1 << 16)
        except BlockingIOError:
            return b""

    def stop_process_group(self) -> bool:
        """Stop this process group as Ctrl-Z does, and return True when it is continued. Return
        False at once if the system ignored the stop, because no shell could continue the group."""
        signal.signal(signal.SIGTSTP, self._original_handlers.get(signal.SIGTSTP, signal.SIG_IGN))
        os.killpg(os.getpgrp(), signal.SIGTSTP)
        if signal.SIGTSTP in self._original_handlers:
            signal.signal(signal.SIGTSTP, self._on_signal)
        arrived = self._read()  # SIGCONT is handled before `killpg` returns
        self._arrived += bytes(number for number in arrived if number != signal.SIGCONT)
        return signal.SIGCONT in arrived

    def restore_in_child(self) -> None:
        """Restore the original signal handlers in a forked process."""
        signal.set_wakeup_fd(-1)
        for number, handler in self._original_handlers.items():
            signal.signal(number, handler)
