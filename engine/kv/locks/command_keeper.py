"""Keeper of a command: the process between the holder of a lock and the command.

The keeper adopts the command's orphans, so all processes that the command starts stay its
descendants. It passes the command's wait statuses on to the holder, and kills all descendants if
the holder dies. It has its own process group and blocks all signals, so it survives a signal to the
holder's job. macOS cannot adopt orphans, so there only those in the command's group are found.
"""

from __future__ import annotations

import os
import signal
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from engine.kernels.process import set_title
from engine.runtime.system import adopt_orphans, descendants_of, parent_death_signal, signal_group
from engine.waiting import wait_until

REPORT = struct.Struct("i")
"""Message from the keeper. The first is the command's pid, and each later one a wait status."""
EXIT_SECONDS = 5.0
"""Maximum time to wait for killed processes. One that stays longer runs no more code of its own: it
is a zombie, or waits in the kernel."""


def keep(holder: int, report_fd: int, start_command: Callable[[], int]) -> NoReturn:
    """Run the keeper in a forked child of `holder`, with all signals blocked. `start_command` forks
    the command and returns its pid. The holder ends the keeper with SIGKILL."""
    try:
        os.setpgid(0, 0)
        adopt_orphans()
        command = start_command()
        set_title(f"engine: keeper of the command of process {holder}")
        parent_death_signal(signal.SIGCHLD)
        _report(report_fd, command)
        while os.getppid() == holder:
            _reap(command, report_fd)
            signal.sigwait({signal.SIGCHLD})
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the system now reaps the children
        _reap(command, report_fd)
        kill_family(os.getpid(), command)
    finally:
        os._exit(0)


def _reap(command: int, report_fd: int) -> None:
    with suppress(ChildProcessError):
        while (change := os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED))[0]:
            if change[0] == command:
                _report(report_fd, change[1])


def _report(fd: int, number: int) -> None:
    with suppress(BrokenPipeError):  # the holder has died
        os.write(fd, REPORT.pack(number))


def signal_family(keeper: int, group: int, number: int, *, spares_daemons: bool = False) -> bool:
    """Send a signal once to each descendant of `keeper` and each member of the command's `group`.
    A daemon is a process that has left this session. Return False if no process was reached."""
    descendants = descendants_of(keeper)  # before the signal makes orphans of some
    is_reached = signal_group(group, number)
    for pid in descendants:
        try:
            if os.getpgid(pid) != group and not (spares_daemons and os.getsid(pid) != os.getsid(0)):
                os.kill(pid, number)
                is_reached = True
        except ProcessLookupError:  # the list may lack its children
            is_reached = True
        except PermissionError:
            continue  # it belongs to another user
    return is_reached


def kill_family(keeper: int, group: int, *, spares_daemons: bool = False) -> None:
    """Kill the processes of `signal_family`, and wait until they are gone."""
    kill = partial(signal_family, keeper, group, signal.SIGKILL, spares_daemons=spares_daemons)
    wait_until(lambda: not kill(), EXIT_SECONDS)
