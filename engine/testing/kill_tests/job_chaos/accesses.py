"""Journal of the files that a job opens and the servers that it connects to, during one run.

An audit hook in each process of the run notes what Python code does, with the place in the job's
code. `native_accesses` adds what C libraries and child programs do.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from contextlib import suppress
from functools import cache
from types import FrameType
from typing import Any

from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file
from engine.record import Record

JOURNAL = "side-files"
APPEND, REPLACE, UPDATE, READ, TEMPORARY = "append", "replace", "update", "read", "temporary"
CONNECT, START = "connect", "start"
_EVENTS = {
    "open": (0, ""),
    "os.rename": (1, REPLACE),
    "sqlite3.connect": (0, UPDATE),
    "tempfile.mkdtemp": (0, TEMPORARY),
    "tempfile.mkstemp": (0, TEMPORARY),
    "socket.connect": (1, CONNECT),
    "subprocess.Popen": (0, START),
    "os.system": (0, START),
}
"""For each audit event of interest: the index of the path among its arguments, and the kind of
access ("" if the flags of `open` decide)."""
_RUNNERS = tuple(os.path.join(ENGINE_FOLDER, name) for name in ("mapreduce", "testing"))
"""Folders of the code that runs a job. The job itself may call engine's other packages, such as the
store's client."""


class Access(Record):
    """One access of a job to a file, a server or a program, which `path` names.

    `place` is the function and line that made it. It is empty for a connection of engine itself.
    """

    path: str
    kind: str
    place: str
    by_logging: bool = False
    before: list[int] | None = None
    """The `file_state` before the access."""
    is_native: bool = False
    """True if the kernel reported the access. It also reports those of Python code."""


def open_journal(folder: str) -> int:
    return os.open(os.path.join(folder, JOURNAL), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)


def write_access(journal: int, access: Access) -> None:
    os.write(journal, b"\n" + json.dumps(access).encode())


def read_accesses(folder: str) -> list[Access]:
    """Return the accesses of the run in `folder`, in their order."""
    accesses = []
    with suppress(FileNotFoundError), open(os.path.join(folder, JOURNAL), "rb") as journal:
        for line in journal:
            with suppress(ValueError):  # a killed worker may have left half a line
                accesses.append(Access(*json.loads(line)))
    return accesses


@cache  # a worker that was forked from the coordinator already has the hook
def record_accesses(folder: str) -> None:
    """Install an audit hook that records the accesses of the job's own code in this process. The
    records go to a journal in `folder`."""
    noted: dict[str, set[tuple[str, str]]] = {}
    # Open the journal now instead of in the hook. A worker watches for files that are opened while
    # it imports the job, and would blame this one on the job.
    journal = open_journal(folder)

    def note(name: str, kind: str, place: str, by_logging: bool) -> None:
        if (kind, place) not in noted.setdefault(name, set()):
            access = Access(name, kind, place, by_logging)
            if kind not in (CONNECT, START):
                access = access._replace(path=os.path.realpath(name), before=file_state(name))
            write_access(journal, access)
            noted[name].add((kind, place))

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _EVENTS:
            return
        position, kind = _EVENTS[event]
        with suppress(OSError, TypeError, ValueError, IndexError):  # a descriptor, or a bad name
            if kind == CONNECT:
                place, by_logging = _caller(sys._getframe(1), _RUNNERS)
                if place is not None and arguments[0].type == socket.SOCK_STREAM:
                    note(server_name(arguments[position]), kind, place, by_logging)
                return
            name = os.fsdecode(arguments[position])
            name = name.split()[0] if kind == START else os.path.abspath(name)
            kind = kind or kind_of(arguments[2])
            if kind != READ or name in noted:
                place, by_logging = _caller(sys._getframe(1), (ENGINE_FOLDER,))
                if place:
                    note(name, kind, place, by_logging)

    sys.addaudithook(hook)


def kind_of(flags: int) -> str:
    """Return the kind of access for the flags of `open`."""
    if not flags & (os.O_WRONLY | os.O_RDWR):
        return READ
    if flags & (os.O_TRUNC | os.O_EXCL):
        return REPLACE
    return APPEND if flags & os.O_APPEND else UPDATE


def server_name(address: tuple[Any, ...] | str | bytes) -> str:
    """Return a socket's address as HOST:PORT, as a path, or as @NAME if it is abstract."""
    if not isinstance(address, tuple):
        path = os.fsdecode(address)
        return "@" + path.strip("\0") if path.startswith("\0") else os.path.realpath(path)
    host = str(address[0]).removeprefix("::ffff:")
    return f"{'localhost' if host in ('127.0.0.1', '::1') else host}:{address[1]}"


def _caller(frame: FrameType | None, engine_folders: tuple[str, ...]) -> tuple[str | None, bool]:
    """Return the place in the job's code that led to this frame, and whether the call went through
    `logging`. The place is "" if engine led to it, and None in a thread of a library."""
    by_logging = False
    while frame is not None:
        code, package = frame.f_code, frame.f_globals.get("__package__")
        if code.co_filename.startswith((*engine_folders, "<frozen importlib")):
            return "", False
        if is_user_file(code.co_filename):
            name = os.path.basename(code.co_filename)
            return f"{code.co_name} ({name}, line {frame.f_lineno})", by_logging
        if code.co_name == "run" and getattr(frame.f_locals.get("self"), "name", "") == "fsspecIO":
            return "", False  # engine reads URLs through this thread
        by_logging |= package == "logging"
        frame = frame.f_back
    return None, False


def file_state(path: str) -> list[int] | None:
    """Return the size and modification time of a file, or None if it does not exist. Those of an
    SQLite write-ahead log follow, if it has content."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    state = [status.st_size, status.st_mtime_ns]
    with suppress(OSError):
        if (log := os.stat(f"{path}-wal")).st_size:
            state += log.st_size, log.st_mtime_ns
    return state
