"""The file `supervisor.json`, in which a supervisor describes itself and the processes it runs.

`status` and the dashboard read it to explain why a replica does not answer, and the supervisor of a
sharded store to restart a part. It describes processes, so it is not synced, and a file that cannot
be read counts as missing. `down` removes the file; one that outlives its process therefore shows
that the process has ended against the operator's will.

Grammar: one JSON object, with the fields of `SupervisorRecord`. Worked example::

    {"pid": 4711, "children": {"1": ["running", 4712, ""], "2": ["stopped", 0, "signal 9"]},
     "arguments": ["--dir", "store", "--redis", "6379"], "cwd": "/srv"}
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress

from engine.bounded_input import parse_json, read_limited
from engine.errors import EngineError, RefusedError
from engine.permissions import open_private
from engine.record import Record

RECORD_FILE = "supervisor.json"
FILE_BYTES_MAX = 1 << 24
RUNNING, RESTARTING, FAILING, STOPPED = "running", "restarting", "failing", "stopped"
"""States of a supervised process. A `FAILING` one has ended soon after each of its last starts, and
a `STOPPED` one is not started again."""


class ChildRecord(Record):
    """State of a supervised process, its pid or 0, and the reason why it has last ended."""

    state: str
    pid: int
    reason: str


class SupervisorRecord(Record):
    """Content of `supervisor.json`. `children` are by the number of a replica, or of a part of a
    sharded store. `arguments` are those with which `engine kv up` is run again in the folder `cwd`
    if this process dies; there are none if it must not be restarted."""

    pid: int
    children: Mapping[int, ChildRecord]
    arguments: tuple[str, ...] = ()
    cwd: str = "/"

    def is_running(self, folder: str) -> bool:
        """Return whether the process still supervises `folder`, which is then its working
        directory. Testing the folder's lock instead could make a concurrent start fail."""
        import psutil

        try:
            return os.path.samefile(psutil.Process(self.pid).cwd(), folder)
        except psutil.Error, OSError, ValueError, OverflowError:
            return False


def read_record(folder: str) -> SupervisorRecord | None:
    """Return the record of a folder's supervisor, or None if there is no readable one."""
    path = os.path.join(folder, RECORD_FILE)
    try:
        with open(path, "rb") as file:
            read = parse_json(read_limited(file, FILE_BYTES_MAX, path, RefusedError))
        children = {
            int(number): ChildRecord(str(state), int(pid), str(reason))
            for number, (state, pid, reason) in read["children"].items()
        }
        arguments = tuple(map(str, read["arguments"]))
        return SupervisorRecord(int(read["pid"]), children, arguments, str(read["cwd"]))
    except OSError, EngineError, ValueError, KeyError, TypeError, AttributeError, OverflowError:
        return None


def remove_record(folder: str) -> None:
    """Remove the record of a folder's supervisor, so that it is not restarted."""
    with suppress(OSError):  # there is none
        os.unlink(os.path.join(folder, RECORD_FILE))


class RecordWriter:
    """Keeps the record of this process in `folder` up to date. Create it in the directory to which
    `arguments` refer, and use it once the supervised folder is the working directory."""

    def __init__(self, arguments: tuple[str, ...] = (), folder: str = ".") -> None:
        self._folder = folder
        self._record = SupervisorRecord(os.getpid(), {}, arguments)
        with suppress(FileNotFoundError):  # the working directory was removed
            self._record = self._record._replace(cwd=os.getcwd())
        self._written: SupervisorRecord | None = None

    def update(self, children: Mapping[int, ChildRecord]) -> None:
        """Write the record if it has changed. On a full disk, the next call tries again."""
        if (record := self._record._replace(children=children)) == self._written:
            return
        path = os.path.join(self._folder, RECORD_FILE)
        draft = f"{path}.new"
        try:
            with open(draft, "w", encoding="ascii", opener=open_private) as file:
                json.dump(record._asdict(), file)
            os.replace(draft, path)
            self._written = record
        except OSError:
            with suppress(OSError):  # it could not be created
                os.unlink(draft)

    def close(self) -> None:
        """Remove the record at an orderly end, unless the process is to be restarted."""
        if not self._record.arguments:
            remove_record(self._folder)
