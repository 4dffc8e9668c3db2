"""Kills, pauses and resumes the program under test. The proxy signals no other processes."""

from __future__ import annotations

import signal
from collections.abc import Iterable
from contextlib import suppress

import psutil

from engine.testing.chaos.client_faults.requests import Client
from engine.testing.chaos.process_group import is_member


class Program:
    """The processes of the program under test: a root process, its descendants, and the members of
    its process group. There are none until `follow` is called."""

    def __init__(self) -> None:
        self._root: psutil.Process | None = None
        self._paused: list[psutil.Process] = []

    def follow(self, pid: int) -> None:
        """Make the process with this ID the root process of the program."""
        self._root = None
        with suppress(psutil.Error):
            self._root = psutil.Process(pid)

    def process_of(self, client: Client) -> psutil.Process | None:
        """Return the process of the program that owns a client's connection, or None."""
        for process in self._processes():
            with suppress(psutil.Error):
                if client.is_redis:
                    if any(one.laddr[1:] == (client.peer,) for one in process.net_connections()):
                        return process
                elif process.pid == client.peer:
                    return process
        return None

    def kill(self) -> None:
        """Kill all processes of the program. They are all stopped first, so that none can react to
        the death of another."""
        stopped: list[psutil.Process] = []
        while running := [one for one in self._processes() if one not in stopped]:
            _signal(running, signal.SIGSTOP)
            stopped += running
        _signal(stopped, signal.SIGKILL)
        self._root = None

    def pause(self, process: psutil.Process) -> None:
        self._paused.append(process)
        _signal([process], signal.SIGSTOP)

    def resume(self) -> None:
        _signal(self._paused, signal.SIGCONT)
        self._paused.clear()

    def _processes(self) -> list[psutil.Process]:
        with suppress(psutil.Error):
            if (root := self._root) and root.is_running():
                group = [one for one in psutil.process_iter() if is_member(one, root.pid)]
                return [*dict.fromkeys([root, *root.children(recursive=True), *group])]
        return []


def _signal(processes: Iterable[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.Error):
            process.send_signal(number)
