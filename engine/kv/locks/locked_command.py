"""Holds a lock while a command runs, or until the end of stdin."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from time import monotonic
from typing import Self

from engine.kv.locks.child_command import ChildCommand, Terminal, is_piped
from engine.kv.locks.fenced import FencedLock, LockLost
from engine.kv.locks.lease_renewal import LeaseRenewer
from engine.kv.locks.signals import FORWARDED_SIGNALS, SignalQueue, StoppedBySignal
from engine.terminal import print_notice

TERM_SHARE = 1 / 3
"""If renewals keep failing, the command gets SIGTERM when only this fraction of the lease's ttl is
left."""
KILL_SHARE = 1 / 6
"""If renewals keep failing, the command gets SIGKILL when only this fraction of the lease's ttl is
left, so that it ends before the lease."""
POLL_SECONDS = 0.02
"""Interval for checking whether a command's descendants have ended, which no signal reports."""
TERM_AFTER_SECONDS, KILL_AFTER_SECONDS = 1.0, 6.0
"""Times after the end of a command at which its remaining descendants get SIGTERM and SIGKILL. The
first lets a filter of the command's output finish."""

STDOUT = 1


class LockHolder:
    """Holds a lock for a command. A context manager; enter it before starting threads or a `Store`.

    While the lock is waited for, a signal of `FORWARDED_SIGNALS` raises `StoppedBySignal`.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        self._arguments = arguments
        self._exit_stack = ExitStack()

    def __enter__(self) -> Self:
        self._signals = self._exit_stack.enter_context(SignalQueue())
        if self._arguments:
            self._terminal = self._exit_stack.enter_context(Terminal())
            command = ChildCommand(self._arguments, self._signals, self._terminal)
            self._command = self._exit_stack.enter_context(command)
        return self

    def __exit__(self, *error: object) -> None:
        self._exit_stack.close()

    def run_locked(self, lock: FencedLock) -> int:
        """Hold the lock until the command or stdin ends, release it, and return the exit code.

        Raises LockLost if the lock was lost meanwhile; the command has then been killed. Raises
        `StoppedBySignal` if a signal arrived before the end of stdin.
        """
        self._signals.collect(stops=bool(self._arguments))
        if self._arguments:
            return LockedCommand(lock, self._command, self._signals, self._terminal).run()
        number = _until_stdin_ends(lock, self._signals)
        lock.release()
        if number:
            raise StoppedBySignal(number)
        return 0


def _until_stdin_ends(lock: FencedLock, signals: SignalQueue) -> int:
    """Keep renewing the lock until stdin ends, and return 0. If a signal arrives first, return its
    number."""
    if sys.stdin is None:  # it was closed when the program started
        return 0
    stdin = sys.stdin.fileno()
    with LeaseRenewer(lock) as renewer:
        while True:
            ready = signals.wait((renewer.fd, stdin))
            if renewer.failure is not None:
                raise renewer.failure
            if renewer.fd in ready:
                renewer.clear()
            for number in signals.take_arrived():
                if number in FORWARDED_SIGNALS:
                    return number
            if stdin in ready and not os.read(stdin, 4096):
                return 0


def signal_due(left: float, ttl: float) -> int:
    """Return the signal to send to a command when only `left` seconds of its lock's lease remain:
    SIGKILL, SIGTERM, or 0 for none yet."""
    if left <= ttl * KILL_SHARE:
        return signal.SIGKILL
    return signal.SIGTERM if left <= ttl * TERM_SHARE else 0


def _is_foreign(pid: int) -> bool:
    """Return whether a process runs, and this one may not signal it."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


class LockedCommand:
    """A command that runs while a lock is held.

    This thread waits for signals, the command and timeouts at once, and never for the store:
    another thread renews the lease.
    """

    def __init__(
        self, lock: FencedLock, command: ChildCommand, signals: SignalQueue, terminal: Terminal
    ) -> None:
        self._lock, self._command = lock, command
        self._signals, self._terminal = signals, terminal
        self._renewer = LeaseRenewer(lock)
        self._lease_signal = 0
        """SIGTERM or SIGKILL, once it was sent because the lease was not renewed."""
        self._continue_after = 0
        """Number of the requested lease renewal that must succeed before the stopped command is
        continued; 0 if none is awaited."""
        self._lends_terminal = not is_piped(STDOUT)
        """True if the command gets the terminal.

        If stdout is a pipe, there may be a pager that reads the keyboard, so then the command gets
        the terminal only if it tries to read from it.
        """
        self._terminal_lent = False
        self._forwarded_interrupt = False

    def run(self) -> int:
        """Run the command, release the lock, and return the exit code. Raises LockLost,
        UsageError."""
        command = self._command
        with self._renewer:
            self._terminal_lent = self._lends_terminal and self._terminal.foreground == os.getpgrp()
            command.start(self._lock.token, foreground=self._terminal_lent)
            try:
                while command.code is None:
                    stopped_by = command.poll()
                    if stopped_by:
                        self._on_command_stopped(stopped_by)
                    elif command.code is None:
                        self._run_once()
                self._end_remaining()
                has_terminal = self._terminal_lent
            except Exception:
                command.kill_all()  # before the caller releases the lock
                raise
            finally:
                self._take_terminal()
        if self._lease_signal:
            self._lock.abandon()
            raise self._renewer.failure or self._renewer.lock_lost_error()
        self._lock.release()
        command.check_started()
        if command.code == -signal.SIGINT and has_terminal and not self._forwarded_interrupt:
            # Only the command got this Ctrl-C, so pass it on to a calling script.
            os.killpg(os.getpgrp(), signal.SIGINT)
        return command.code if command.code >= 0 else 128 - command.code

    def _run_once(self) -> None:
        """Wait for a signal, the result of a lease renewal or a timeout, and handle it."""
        ready = self._signals.wait((self._renewer.fd, self._command.fd), self._wait_seconds())
        if self._renewer.fd in ready:
            self._renewer.clear()
        for number in self._signals.take_arrived():
            if number == signal.SIGCONT:
                self._on_continued()
            elif number == signal.SIGTSTP and self._command.stopped_by:
                self._on_command_stopped(number)  # Ctrl-Z again, before it has continued
            elif number != signal.SIGCHLD:
                self._forwarded_interrupt |= number == signal.SIGINT
                self._command.send_signal(number)
        number = self._signal_due()
        if number and self._lease_signal not in (number, signal.SIGKILL):
            self._signal_lost_lease(number)
        elif self._continue_after and self._renewer.last_completed >= self._continue_after:
            self._continue_command()

    # --- the lease -------------------------------------------------------------------------------

    @property
    def _paused(self) -> bool:
        """Return whether the command is stopped, and is waiting for a renewal of the lease before
        it may continue."""
        return bool(self._continue_after and self._command.stopped_by)

    def _wait_seconds(self) -> float | None:
        """Return how long to wait for an event before the next signal is due because the lease was
        not renewed; None for no limit."""
        if self._paused or self._lease_signal == signal.SIGKILL:
            return None
        share = KILL_SHARE if self._lease_signal else TERM_SHARE
        return self._lock.until - self._lock.ttl * share - monotonic()

    def _signal_due(self) -> int:
        if self._renewer.failure is not None:
            return signal.SIGKILL
        return 0 if self._paused else signal_due(self._lock.until - monotonic(), self._lock.ttl)

    def _signal_lost_lease(self, number: int) -> None:
        """Send SIGTERM or SIGKILL because the lease was not renewed."""
        self._lease_signal = number
        self._command.signal_all(number)
        if number == signal.SIGKILL and _is_foreign(self._command.pid):
            raise LockLost(
                f"The lock {self._lock.name} is lost, and process {self._command.pid}, which runs "
                "under it, cannot be killed: it belongs to another user."
            )

    def _end_remaining(self) -> None:
        """End the descendants that have outlived the command, while the lock is still held. Daemons
        are left running, unless the command was signalled because its lease was not renewed."""
        command, ended_at = self._command, monotonic()
        is_terminated = bool(self._lease_signal)
        spares_daemons = not is_terminated
        while command.signal_all(0, spares_daemons=spares_daemons):
            due, waited = self._signal_due(), monotonic() - ended_at
            if due == signal.SIGKILL or (not due and waited >= KILL_AFTER_SECONDS):
                command.kill_all(spares_daemons=spares_daemons)
                return
            if not is_terminated and (due or waited >= TERM_AFTER_SECONDS):
                is_terminated = True
                command.signal_all(signal.SIGTERM, spares_daemons=True)
                if command.code == 0:
                    print_notice(
                        f"{command.arguments[0]!a} has left processes running, which end with the "
                        "lock: wait for them in the command, or start them with `setsid`."
                    )
            self._signals.wait((), POLL_SECONDS)
            self._signals.take_arrived()

    # --- the terminal ----------------------------------------------------------------------------

    def _on_command_stopped(self, stop_signal: int) -> None:
        """Handle the command being stopped, as by Ctrl-Z. If it runs as a job of a terminal, stop
        this process too, so that the shell takes over. If it only tried to use the terminal, hand
        the terminal over and continue it."""
        foreground, group = self._terminal.foreground, os.getpgrp()
        wants_terminal = stop_signal in (signal.SIGTTIN, signal.SIGTTOU)
        if wants_terminal and foreground == group:
            self._lends_terminal = True
            self._continue_command()
            return
        if not foreground or not (wants_terminal or foreground in (group, self._command.pid)):
            return
        self._take_terminal()
        if self._signals.stop_process_group() or not wants_terminal:
            self._on_continued()
        else:  # the system does the same with stopped jobs that no shell can continue
            self._command.send_signal(signal.SIGHUP)
            self._command.send_signal(signal.SIGCONT)

    def _on_continued(self) -> None:
        """Handle this process being continued after a stop. Renew the lease first, since it may
        have ended meanwhile; the command is continued only after that succeeds."""
        number = self._renewer.request_renewal()
        if self._command.stopped_by:
            self._continue_after = number

    def _continue_command(self) -> None:
        """Send SIGCONT to the command. If this process is in the terminal's foreground, hand the
        terminal to the command first."""
        self._continue_after = 0
        if self._lends_terminal and self._terminal.foreground == os.getpgrp():
            self._terminal_lent = self._terminal.give(self._command.pid)
        self._command.send_signal(signal.SIGCONT)

    def _take_terminal(self) -> None:
        if self._terminal_lent:
            self._terminal_lent = False
            self._terminal.give(os.getpgrp())
