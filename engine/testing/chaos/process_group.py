"""States of processes, and signals that reach only the members of a process group."""

from __future__ import annotations

import os
from contextlib import suppress

import psutil


def is_member(process: psutil.Process, group: int) -> bool:
    """Return whether a process other than this one runs in a process group."""
    try:
        in_group = process.pid not in (0, os.getpid()) and os.getpgid(process.pid) == group
        return in_group and process.status() != psutil.STATUS_ZOMBIE
    except OSError, psutil.Error:
        return False


def send_signal(pid: int, *numbers: int) -> bool:
    """Send signals to a process, but only if it is in the process group that the calling process
    leads. Return whether it is."""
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
