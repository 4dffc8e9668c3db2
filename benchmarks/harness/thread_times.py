"""CPU time of every thread of a command and of its descendants, also of those that have ended.

usage: python thread_times.py OUTPUT COMMAND [ARGUMENT …]

The command runs under ptrace, so Linux keeps each thread that ends until this program has read its
clock. Nothing is sampled: the times are the scheduler's own, of user and system mode together, from
the start of a thread to its exit. A thread is only interrupted when it forks, starts a thread or
receives a signal. Signals that would stop it have no effect.

OUTPUT gets a JSON list of [process ID, thread ID, seconds], with the command's main thread first.
The exit code is that of the command.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

PTRACE_CONT, PTRACE_SEIZE = 7, 0x4206
TRACE_FORK, TRACE_VFORK, TRACE_CLONE, KILL_ON_EXIT = 1 << 1, 1 << 2, 1 << 3, 1 << 20
WAIT_FOR_THREADS = 0x40000000
"""The flag __WALL, which makes `waitpid` and `waitid` report threads as well as processes."""


class ThreadTime(NamedTuple):
    process: int
    thread: int
    seconds: float


class Profile(NamedTuple):
    """CPU seconds of one command."""

    total: float
    first_process: float
    """CPU time of all threads of the command's own process."""
    busiest_thread: float

    @property
    def share(self) -> float:
        return self.busiest_thread / self.total

    @property
    def speed_up(self) -> float:
        """Return an upper bound of the speed-up over one core, since no number of cores can finish
        before the busiest thread."""
        return self.total / self.busiest_thread


def traced(command: list[str], output: Path) -> list[str]:
    """Return a command that runs `command` and writes the times of its threads to `output`."""
    return [sys.executable, "-I", __file__, str(output), *command]


def read_profile(output: Path) -> Profile:
    threads = [ThreadTime(*values) for values in json.loads(output.read_text())]
    return Profile(
        total=sum(one.seconds for one in threads),
        first_process=sum(one.seconds for one in threads if one.process == threads[0].process),
        busiest_thread=max(one.seconds for one in threads),
    )


def can_trace() -> bool:
    """Return whether this system allows ptrace and reports the times of threads."""
    if not os.path.exists("/proc/self/schedstat"):
        return False
    with tempfile.TemporaryDirectory() as folder:
        command = traced(["true"], Path(folder, "times"))
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


# --- the tracer ----------------------------------------------------------------------------------


def ptrace(request: int, thread: int, data: int) -> bool:
    """Make the system call `ptrace`, and return whether it succeeded."""
    arguments = map(ctypes.c_long, (request, thread, 0, data))
    return bool(ctypes.CDLL(None).ptrace(*arguments) == 0)


def start(command: list[str]) -> int:
    """Start the command as a traced child, and return its process ID."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        os.close(writer)
        if not os.read(reader, 1):  # the parent could not attach
            os._exit(1)
        os.execvp(command[0], command)
    if not ptrace(PTRACE_SEIZE, pid, TRACE_FORK | TRACE_VFORK | TRACE_CLONE | KILL_ON_EXIT):
        raise SystemExit("This system does not allow ptrace.")
    os.write(writer, b"1")
    return pid


def read_time(thread: int) -> ThreadTime:
    folder = Path(f"/proc/{thread}/task/{thread}")
    (process,) = re.findall(rb"(?m)^Tgid:\s*(\d+)", (folder / "status").read_bytes())
    nanoseconds = (folder / "schedstat").read_text().split()[0]
    return ThreadTime(int(process), thread, int(nanoseconds) / 1e9)


def main(output: str, *command: str) -> int:
    pid, code = start(list(command)), 1
    times = {pid: read_time(pid)}
    while True:
        try:  # WNOWAIT leaves an ended thread in /proc
            event = os.waitid(os.P_ALL, 0, os.WEXITED | os.WSTOPPED | os.WNOWAIT | WAIT_FOR_THREADS)
        except ChildProcessError:
            break
        assert event is not None
        thread = event.si_pid
        times[thread] = read_time(thread)
        _, status = os.waitpid(thread, WAIT_FOR_THREADS)
        if os.WIFSTOPPED(status):
            is_signal = status >> 16 == 0  # otherwise an event of ptrace, such as a fork
            # This fails only if the thread was killed meanwhile, which is its next event.
            ptrace(PTRACE_CONT, thread, os.WSTOPSIG(status) if is_signal else 0)
        elif thread == pid:
            code = os.waitstatus_to_exitcode(status)
    Path(output).write_text(json.dumps(list(times.values())))
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
