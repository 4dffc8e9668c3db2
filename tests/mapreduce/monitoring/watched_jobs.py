"""Jobs that stop at a chosen record, and access to their status, for the tests of watching."""

from __future__ import annotations

import json
import os
import re
from http.client import HTTPConnection
from pathlib import Path

from support import WATCHDOG, eventually

JOBS = '''
import ctypes, os
from engine.mapreduce import Job, Pipeline

def pass_gate(phase, text):
    """Wait with the GIL if this is the first process at the gate of this text."""
    gate = f"gate-{phase}-{text}"
    if text.isalpha() and os.path.exists(gate) and not os.path.lexists(f"{gate}.pid"):
        pipe = os.open(gate, os.O_RDONLY)
        os.symlink(str(os.getpid()), f"{gate}.pid")
        ctypes.PyDLL(None).read(pipe, ctypes.create_string_buffer(1), 1)

class Count(Job):
    def map(self, document, line):
        pass_gate("map", line)
        if line.startswith("bad"):
            raise ValueError(line)
        self.increment(line if line.startswith("<") else "lines")
        yield line, 1

    def reduce(self, line, ones):
        pass_gate("reduce", line)
        yield line, sum(ones)

class Invert(Job):
    def map(self, line, count):
        self.increment("pairs")
        yield count, line

    def reduce(self, count, lines):
        yield count, len(lines)

class Twice(Pipeline):
    steps = [Count, Invert]
'''


class Gate:
    """Named pipe at which the first worker with this line or key waits until it is opened."""

    def __init__(self, folder: Path, text: str, phase: str = "map") -> None:
        self._path = folder / f"gate-{phase}-{text}"
        os.mkfifo(self._path)
        self._pipe = os.open(self._path, os.O_RDWR)

    def wait_for_worker(self) -> int:
        """Return the pid of the process that waits here."""
        link = Path(f"{self._path}.pid")
        eventually(link.is_symlink, description=f"a worker at {self._path.name}")
        return int(os.readlink(link))

    def open(self) -> None:
        os.write(self._pipe, b"!")

    def __enter__(self) -> Gate:
        return self

    def __exit__(self, *error: object) -> None:
        os.close(self._pipe)


def address_of(job) -> str:
    """Return the address that a program with `--status` prints."""
    pattern = r"^engine: status page at (http://127\.0\.0\.1:\d+/\?token=\S+)\n"
    return eventually(
        lambda: re.search(pattern, job.stderr(), re.MULTILINE), description="address"
    )[1]


def status_at(address: str):
    """Return `/status.json` of this server."""
    connection = HTTPConnection(address.split("/")[2], timeout=WATCHDOG)
    try:
        connection.request("GET", f"/status.json?{address.partition('?')[2]}")
        return json.load(connection.getresponse())
    finally:
        connection.close()
