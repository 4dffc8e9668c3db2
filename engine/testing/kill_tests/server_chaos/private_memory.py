"""Gives a node shared memory of its own: an IPC namespace, and a /dev/shm.

The kernel frees both when the node's launcher ends, however that happens.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from engine.testing.crash.folders import is_within
from engine.testing.crash.isolation import ALL_SLAVES, BIND, NEW_MOUNTS, unshare
from engine.testing.crash.system_calls import call_libc

NEW_IPC, NO_SUID_OR_DEVICES, DETACH = 0x8000000, 6, 2
SHM = os.path.realpath("/dev/shm")
MACHINES_SHM = f"{SHM}/.machine"
"""Path of the machine's /dev/shm in a node. It is a single mount, so that renames work in it."""


class PrivateMemory:
    """Moves this process, which must have one thread, into the namespaces. Raises OSError.

    The machine's /dev/shm may hold the data folder, the working directory or the program. So its
    folders, and the files that `command` or the environment names, stay in reach by symbolic links.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._words = "\0".join([*command, shutil.which(command[0]) or "", *os.environ.values()])
        self._directory = os.getcwd()
        # In a user namespace, root could not run a server as another user.
        enter = unshare if os.geteuid() else partial(call_libc, "unshare")
        enter(NEW_IPC | NEW_MOUNTS)
        call_libc("mount", None, b"/", None, ALL_SLAVES, None)
        self._mount()

    def empty(self) -> None:
        """Drop all that the node, which has ended, has left."""
        call_libc("unshare", NEW_IPC)
        call_libc("umount2", os.fsencode(SHM), DETACH)
        self._mount()

    def _mount(self) -> None:
        machines = os.open(SHM, os.O_RDONLY)
        try:
            names = os.listdir(machines)
            call_libc("mount", b"tmpfs", os.fsencode(SHM), b"tmpfs", NO_SUID_OR_DEVICES, None)
            os.mkdir(MACHINES_SHM)
            source = f"/proc/self/fd/{machines}".encode()
            call_libc("mount", source, os.fsencode(MACHINES_SHM), None, BIND, None)
        finally:
            os.close(machines)
        for name in names:
            if os.path.isdir(f"{MACHINES_SHM}/{name}") or f"/shm/{name}" in self._words:
                with suppress(FileExistsError):  # the test itself runs in a node
                    os.symlink(f"{MACHINES_SHM}/{name}", f"{SHM}/{name}")
        if is_within(self._directory, SHM):
            os.chdir(MACHINES_SHM + self._directory.removeprefix(SHM))


def private_memory(command: Sequence[str]) -> PrivateMemory | None:
    """Give this process private shared memory, or return None if the system forbids that."""
    # A child tries first: some systems allow a user namespace, but no use of it, and no way back.
    if not (pid := os.fork()):
        try:
            PrivateMemory(command)
            os._exit(0)
        finally:
            os._exit(1)
    return None if os.waitpid(pid, 0)[1] else PrivateMemory(command)
