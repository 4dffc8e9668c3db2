"""Runs a function in a process group and a temporary folder that end with the calling process.

The caller forks a child, which leads the new group and runs the function. Each of the two cleans up
when the other has ended, so a SIGKILL to either leaves nothing behind. If both are killed at once,
the folder stays, and the kernel continues the stopped members of the orphaned group so that they
get their parent-death signals.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

import psutil

from engine.errors import EngineError, UsageError
from engine.kernels.process import set_title
from engine.kv.admin.lifecycle import SignalReceiver
from engine.terminal import print_text
from engine.waiting import Deadline

STOP_SECONDS = 5.0
"""Time that the child has to stop by itself, and that killed processes have to exit."""
_STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


class StopRequest:
    """Request to stop: SIGINT, SIGTERM, SIGHUP, or the end of the process at the other end of a
    pipe."""

    def __init__(self, signals: SignalReceiver, pipe: int) -> None:
        self._poll = select.poll()
        for descriptor in (signals.wakeup_fd, pipe):
            self._poll.register(descriptor, select.POLLIN)

    def wait(self, seconds: float | None) -> bool:
        """Wait for the request, at most `seconds`; return whether it was made."""
        return bool(self._poll.poll(None if seconds is None else seconds * 1000))


def run_in_process_group(function: Callable[[str, StopRequest], int], title: str) -> int:
    """Run `function(folder, stop)` in a child process until it returns, and return its exit code.

    This process must have one thread. `ps` shows the child as `title`. Raises UsageError if there
    is no folder for temporary files, and EngineError if the child is killed.
    """
    # A signal must not end either process before its handlers are installed.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    try:
        folder = _create_folder()
        parent_read, parent_write = os.pipe()
        child_read, child_write = os.pipe()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, exit codes are lost
        if not (child := os.fork()):
            os.close(parent_write)
            set_title(title)
            _run_child(function, folder, parent_read)
        os.close(parent_read)
        os.close(child_write)
        with SignalReceiver() as signals:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
            StopRequest(signals, child_read).wait(None)
            has_ended = _is_closed(child_read, 0)
            os.close(parent_write)
            os.kill(child, signal.SIGCONT)
            _is_closed(child_read, STOP_SECONDS)
            os.close(child_read)
            _clean_up(child, folder)  # before the child is reaped, so its group ID is not reused
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if code < 0 and has_ended:
        raise EngineError(f"Process {child} ended with signal {-code}, so all others were stopped.")
    return max(code, 0)


def _create_folder() -> str:
    try:
        return os.path.abspath(tempfile.mkdtemp(prefix="engine-"))
    except OSError as error:
        raise UsageError(
            f"No temporary folder can be created ({error.strerror}): set TMPDIR to a writable path."
        ) from None


def _run_child(function: Callable[[str, StopRequest], int], folder: str, pipe: int) -> NoReturn:
    code = 1
    try:
        os.setpgid(0, 0)
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # the group prints from the background
        os.environ["TMPDIR"] = tempfile.tempdir = folder
        signals = SignalReceiver().__enter__()  # until the process exits
        # The parent receives a hangup. `engine kv member` sends SIGHUP to a store's supervisor.
        signal.signal(signal.SIGHUP, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
        code = function(folder, StopRequest(signals, pipe))
        sys.stdout.flush()
    except BaseException:
        print_text(traceback.format_exc(), stderr=True)
    finally:
        try:
            _clean_up(os.getpid(), folder)
        finally:
            os._exit(code)


def _is_closed(pipe: int, seconds: float) -> bool:
    return bool(select.select([pipe], [], [], seconds)[0])


def _clean_up(group: int, folder: str) -> None:
    """Kill the other processes of a group, and remove the folder when they have exited."""
    deadline = Deadline(STOP_SECONDS, poll=0.01)
    while members := [process for process in psutil.process_iter() if is_member(process, group)]:
        for process in members:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if not deadline.wait():
            break
    shutil.rmtree(folder, ignore_errors=True)


def is_member(process: psutil.Process, group: int) -> bool:
    """Return whether a process other than this one runs in a process group."""
    try:
        in_group = process.pid not in (0, os.getpid()) and os.getpgid(process.pid) == group
        return in_group and process.status() != psutil.STATUS_ZOMBIE
    except (OSError, psutil.Error):
        return False


def send_signal(pid: int, *numbers: int) -> bool:
    """Send signals to a process if it runs in the group of this one; return whether it does."""
    try:
        process = psutil.Process(pid)  # it checks before each signal that the pid was not reused
        if not is_member(process, os.getpid()):
            return False
    except psutil.NoSuchProcess:
        return False
    with suppress(psutil.NoSuchProcess):
        for number in numbers:
            process.send_signal(number)
    return True


RUNNING, PAUSED, DOWN = "running", "paused", "down"


def process_state(pid: int) -> str:
    """Return the state of a process according to the operating system; pid 0 is `DOWN`."""
    try:
        status = psutil.Process(pid).status() if pid else psutil.STATUS_DEAD
    except psutil.NoSuchProcess:
        return DOWN
    if status in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
        return DOWN
    return PAUSED if status == psutil.STATUS_STOPPED else RUNNING
