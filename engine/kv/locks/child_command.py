"""A command in its own process group, so that signals reach all processes that it starts."""

from __future__ import annotations

import os
import signal
import stat
from collections.abc import Sequence
from typing import NoReturn

from engine.closeable import Closeable
from engine.errors import UsageError
from engine.kv.locks.signals import FORWARDED_SIGNALS, SignalQueue
from engine.runtime.system import (
    guard_before_exec,
    guard_program,
    signal_group,
)
from engine.storage.files import OpenFile

_HANDLED_SIGNALS = {*FORWARDED_SIGNALS, signal.SIGTSTP, signal.SIGCONT, signal.SIGCHLD}
_IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


class ChildCommand(Closeable):
    """Child process for a command. It is forked at once, but runs the command only after `start`.

    The fork comes early because this process starts threads later, and a child forked then could
    need a lock that one of them held. The command is killed if this process is killed.
    """

    def __init__(self, arguments: Sequence[str], signals: SignalQueue, terminal: Terminal) -> None:
        self.arguments = list(arguments)
        self.code: int | None = None
        """The exit code, negative for a signal, once the process has ended."""
        self.stopped_by = 0
        """The signal that has stopped the process, as Ctrl-Z does; 0 while it is not stopped."""
        self._request_kill = guard_before_exec()
        start_fd, self._start_pipe = os.pipe()
        self._failure_pipe, failure_fd = os.pipe()
        # Signals are blocked until the child has the default handlers.
        mask_before = signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
        self.pid = os.fork()
        if self.pid == 0:
            os.close(self._start_pipe)
            signals.restore_in_child()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask_before)
            self._exec(start_fd, failure_fd, terminal)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask_before)
        os.close(start_fd)
        os.close(failure_fd)
        self._release_guard = guard_program(self.pid)
        try:
            os.setpgid(self.pid, self.pid)  # the child does it too, and either may be first
        except OSError:
            pass

    def _exec(self, start_fd: int, failure_fd: int, terminal: Terminal) -> NoReturn:
        """Wait for `start` in the child process, and run the command there."""
        try:
            os.setpgid(0, 0)
            self._request_kill()
            start_message = os.read(start_fd, 64)
            if not start_message:
                os._exit(0)
            lends_terminal, token = start_message.decode().split()
            if int(lends_terminal):
                terminal.give(os.getpid())
            for number in _IGNORED_BY_PYTHON:
                signal.signal(number, signal.SIG_DFL)
            environment = {**os.environ, "ENGINE_LOCK_TOKEN": token}
            os.execvpe(self.arguments[0], self.arguments, environment)
        except OSError as error:
            os.write(failure_fd, str(error.errno).encode())
        finally:
            os._exit(127)

    def start(self, token: int, *, foreground: bool) -> None:
        """Let the child run the command, with the fencing `token` in ENGINE_LOCK_TOKEN. With
        `foreground`, the command becomes the terminal's foreground process group."""
        try:
            os.write(self._start_pipe, f"{int(foreground)} {token}".encode())
        except BrokenPipeError:
            pass  # it was killed, which `poll` detects

    def poll(self) -> int:
        """Update `code` and `stopped_by` without blocking. If the process was stopped since the
        last call and still is, return the signal that stopped it; otherwise 0."""
        new_stop = 0
        while self.code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
            if not pid:
                break
            if os.WIFSTOPPED(status):
                self.stopped_by = os.WSTOPSIG(status)
            elif os.WIFCONTINUED(status):
                self.stopped_by = 0
            else:
                self.code = os.waitstatus_to_exitcode(status)
            new_stop = self.stopped_by if self.code is None else 0
        return new_stop

    def check_started(self) -> None:
        """Raise UsageError if the process has ended because the program could not be executed."""
        number = os.read(self._failure_pipe, 16)
        if number:
            why = os.strerror(int(number))
            raise UsageError(f"{self.arguments[0]!a} cannot be run: {why}.")

    def send_signal(self, number: int) -> bool:
        """Send a signal to the command's process group. Return False if the group is empty, or
        belongs to another user."""
        return signal_group(self.pid, number)

    def close(self) -> None:
        """Kill the child's process group unless the child has already ended, and close the
        pipes."""
        os.close(self._start_pipe)
        os.close(self._failure_pipe)
        if self.code is None and self.send_signal(signal.SIGKILL):
            os.waitpid(self.pid, 0)
        self._release_guard()


# --- the controlling terminal and its foreground process group ------------------------------------


class Terminal(OpenFile):
    """The terminal of this process's session, if there is one."""

    def __init__(self) -> None:
        try:
            super().__init__(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC))
        except OSError:
            super().__init__(-1)

    @property
    def foreground(self) -> int:
        """The process group that reads from the terminal and gets Ctrl-C; 0 without a terminal."""
        try:
            return os.tcgetpgrp(self._fd)
        except OSError:
            return 0

    def give(self, group: int) -> bool:
        """Make a process group the terminal's foreground group, and return whether that succeeded.
        It works even if this process is in the background."""
        # Otherwise the system would stop a background process for trying.
        mask_before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            os.tcsetpgrp(self._fd, group)
        except OSError:  # the terminal was closed, or the group has ended
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask_before)
        return True


def is_piped(fd: int) -> bool:
    """Return whether a descriptor is a pipe or a socket, and so leads to another process, such as a
    pager."""
    try:
        mode = os.fstat(fd).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)
