"""Run a command, and kill all processes that it has started as soon as the run ends.

    supervise.py COMMAND [ARGUMENT …]

An interrupted test cannot clean up. Its detached stores, paused replicas and Spark's JVMs are in
process groups of their own, so Ctrl-C does not reach them, and they would stay for ever.

This process forks a supervisor, which starts the command. The supervisor adopts every orphan below
it, and is alone in its process group, so that a signal to the run's group does not kill it. When
the command ends or this process dies, even by SIGKILL, the supervisor kills all its descendants.
macOS cannot adopt orphans: there the supervisor finds only processes whose parents still run.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil

from engine.runtime.system import adopt_orphans, parent_death_signal


def kill_descendants() -> None:
    """Kill and reap all descendants, including those that are started meanwhile."""
    with suppress(ChildProcessError):  # no child is left
        while True:
            for process in psutil.Process().children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            os.wait()


def end_run(number: int, _: object) -> None:
    """Handle a signal. It raises no exception, since that could interrupt the clean-up."""
    kill_descendants()
    os._exit(128 + number)


def supervise(command: list[str], parent: int) -> int:
    """Run the command in the parent's process group, and return its exit code as a shell would."""
    group = os.getpgrp()
    os.setpgid(0, 0)
    adopt_orphans()
    signal.signal(signal.SIGTERM, end_run)
    # SIGHUP comes if the parent dies while this process is paused. Under nohup it stays ignored.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, end_run)
    try:
        parent_death_signal(signal.SIGTERM)
        if os.getppid() != parent:
            return 1
        child = subprocess.Popen(command, process_group=group, close_fds=False)
        while True:
            pid, status = os.wait()  # also reaps the orphans
            if pid == child.pid:
                return exit_code(status)
    finally:
        kill_descendants()


def exit_code(status: int) -> int:
    """Return the exit code of a wait status, or 128 plus the number of the fatal signal."""
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def main(command: list[str]) -> int:
    parent = os.getpid()
    supervisor = os.fork()
    if supervisor == 0:
        return supervise(command, parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C lets pytest print its summary first
    return exit_code(os.waitpid(supervisor, 0)[1])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]) if sys.argv[1:] else __doc__)
