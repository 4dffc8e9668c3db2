"""A command in its own process group, so that signals reach all processes that it starts."""

from __future__ import annotations

import os
import signal
import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

from engine.closeable import Closeable
from engine.errors import UsageError
from engine.kv.locks.command_keeper import REPORT, keep, kill_family, signal_family
from engine.kv.locks.signals import SignalQueue
from engine.runtime.system import guard_before_exec, signal_group
from engine.storage.files import OpenFile

_IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


class ChildCommand(Closeable):
    """Child process for a command. It is forked at once, but runs the command only after `start`.

    The fork comes early because this process starts threads later, and a child forked then could
    need a lock that one of them held. Its parent is a keeper (`command_keeper`), which kills the
    command and all its descendants if this process is killed.
    """

    def __init__(self, arguments: Sequence[str], signals: SignalQueue, terminal: Terminal) -> None:
        self.arguments = list(arguments)
        self.code: int | None = None
        """The exit code, negative for a signal, once the process has ended."""
        self.stopped_by = 0
        """The signal that has stopped the process, as Ctrl-Z does; 0 while it is not stopped."""
        self._request_kill, holder = guard_before_exec(), os.getpid()
        start_fd, self._start_pipe = os.pipe()
        self._failure_pipe, failure_fd = os.pipe()
        self.fd, report_fd = os.pipe()
        """`fd` becomes readable when `poll` has a change to report."""
        mask_before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())

        def start_command() -> int:
            os.close(self._start_pipe)
            os.close(self.fd)
            if (pid := os.fork()) == 0:
                signals.restore_in_child()
                signal.pthread_sigmask(signal.SIG_SETMASK, mask_before)
                self._exec(start_fd, failure_fd, terminal)
            os.close(failure_fd)
            os.close(start_fd)
            with suppress(OSError):
                os.setpgid(pid, pid)  # the child does it too, and either may be first
            return pid

        try:
            if (keeper := os.fork()) == 0:
                keep(holder, report_fd, start_command)
            for fd in (start_fd, failure_fd, report_fd):
                os.close(fd)
            report = os.read(self.fd, REPORT.size)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask_before)
        if not report:
            raise UsageError(f"{self.arguments[0]!a} cannot be run: no process can be started.")
        self._keeper, (self.pid,) = keeper, REPORT.unpack(report)
        os.set_blocking(self.fd, False)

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
            try:
                report = os.read(self.fd, REPORT.size)
            except BlockingIOError:
                break
            # Without a report the keeper was killed, and Linux kills the command with it.
            status = REPORT.unpack(report)[0] if report else signal.SIGKILL
            if os.WIFSTOPPED(status):
                self.stopped_by = os.WSTOPSIG(status)
            elif os.WIFCONTINUED(status):
                self.stopped_by = 0
            else:
                self.code, self.stopped_by = os.waitstatus_to_exitcode(status), 0
            new_stop = self.stopped_by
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
        if number == signal.SIGCONT:  # the keeper's report comes later
            self.stopped_by = 0
        return signal_group(self.pid, number)

    def signal_all(self, number: int, *, spares_daemons: bool = False) -> bool:
        """Send a signal to the command and all its descendants; see `signal_family`."""
        return signal_family(self._keeper, self.pid, number, spares_daemons=spares_daemons)

    def kill_all(self, *, spares_daemons: bool = False) -> None:
        """Kill the command and all its descendants, and wait until they are gone."""
        kill_family(self._keeper, self.pid, spares_daemons=spares_daemons)

    def close(self) -> None:
        """Kill the command with its descendants unless it has ended, and end the keeper."""
        if self.code is None:
            self.kill_all()
        os.kill(self._keeper, signal.SIGKILL)
        os.waitpid(self._keeper, 0)
        for fd in (self._start_pipe, self._failure_pipe, self.fd):
            os.close(fd)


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
