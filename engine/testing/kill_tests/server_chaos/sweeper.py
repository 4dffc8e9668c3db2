"""Removes the shared memory that a node has created, on systems that forbid namespaces.

    python -m engine.testing.kill_tests.server_chaos.sweeper

The node's launcher traces the calls that create it, and writes a line for each object to a pipe.
This process reads them from stdin, and removes the objects at the end of the pipe. It is no
descendant of the keeper, so it outlives even a test that was killed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from contextlib import suppress

from engine.testing.crash.isolation import real_name
from engine.testing.crash.system_calls import call_libc
from engine.testing.crash.tracer import EXECUTE, Observation, StoppedCall
from engine.testing.kill_tests.server_chaos.private_memory import SHM

FILE, IPC_RMID = "file", 0
SharedObject = tuple[str, int]
"""`FILE` and an inode in /dev/shm, or "shm", "sem" or "msg" and a System V identifier. The kernel
counts both upwards, so a later object is not mistaken for one that was removed."""


class CreatedMemory:
    """Shared memory that a traced node created. `pipe` is the path of the sweeper's stdin."""

    verbs = frozenset(("ipc", "mkdir", "open"))

    def __init__(self) -> None:
        reader, self._writer = os.pipe()
        self.pipe = f"/proc/{os.getpid()}/fd/{reader}"
        self._objects: set[SharedObject] = set()
        with open("/proc/self/mounts", "rb") as file:  # other file systems reuse inodes
            self._has_tmpfs = b" %s tmpfs " % os.fsencode(SHM) in file.read()

    def may_create(self, call: StoppedCall) -> bool:
        """Return whether a call may create shared memory, and so must be given to `observe`."""
        if call.verb not in ("mkdir", "open") or not self._has_tmpfs:
            return call.verb == "ipc"
        if call.verb == "open" and not call.number("flags", os.O_CREAT) & os.O_CREAT:
            return False
        if os.path.lexists(path := call.path()):
            return False
        folder = os.path.dirname(real_name(path))
        if folder.startswith(f"{SHM}/") and os.path.isdir(folder):
            return (FILE, os.stat(folder).st_ino) in self._objects
        return folder == SHM

    def observe(self, call: StoppedCall) -> Observation:
        if call.verb == "ipc":
            existing = _identifiers(kind := call.name.removesuffix("get"))
            result = yield EXECUTE
            if result is not None and result >= 0 and result not in existing:
                self._add(kind, result)
        else:
            path = real_name(call.path())
            result = yield EXECUTE
            if result is None or result >= 0:
                with suppress(FileNotFoundError):
                    self._add(FILE, os.lstat(path).st_ino)

    def empty(self) -> None:
        """Remove all that the node, which has ended, has created."""
        _remove(self._objects)
        self._objects.clear()

    def _add(self, kind: str, number: int) -> None:
        self._objects.add((kind, number))
        os.write(self._writer, f"{kind} {number}\n".encode())


def _identifiers(kind: str) -> set[int]:
    with open(f"/proc/sysvipc/{kind}", "rb") as file:
        return {int(line.split()[1]) for line in file.readlines()[1:]}


def _remove(objects: Collection[SharedObject]) -> None:
    for kind, number in objects:
        if kind != FILE:
            with suppress(OSError):  # the node has removed it
                call_libc(f"{kind}ctl", number, *((0,) if kind == "sem" else ()), IPC_RMID, None)
    _remove_files(SHM, objects)


def _remove_files(folder: str, objects: Collection[SharedObject]) -> None:
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            if (FILE, entry.inode()) not in objects:
                continue
            with suppress(OSError):  # a folder stays if another program has put a file into it
                if entry.is_dir(follow_symlinks=False):
                    _remove_files(entry.path, objects)
                    os.rmdir(entry.path)
                else:
                    os.unlink(entry.path)


if __name__ == "__main__":
    _remove({(kind, int(number)) for kind, number in map(str.split, sys.stdin)})
