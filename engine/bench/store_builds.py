"""Temporary stores of any installation of engine, for a comparison.

The installation's own Python runs `SCRIPT`, which uses only the public `TemporaryStore`. The script
removes its store when its standard input ends, so also if this process is killed.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from contextlib import suppress
from typing import Any

from engine.closeable import Closeable
from engine.errors import UsageError

SCRIPT = """\
import json, os, sys
import engine
from engine.testing import TemporaryStore

def reply(*values):
    print(json.dumps(values), flush=True)

reply(os.path.dirname(os.path.realpath(engine.__file__)))
while line := sys.stdin.readline():
    with TemporaryStore(proxy=False, **json.loads(line)) as store:
        reply(store.cluster, store.pids())
        sys.stdin.readline()
"""
SHEBANG_BYTES_MAX = 4096


def python_of(program: str) -> list[str]:
    """Return the command of the Python that runs the script `program`, such as `engine`. Any other
    program is taken to be a Python itself."""
    with suppress(OSError), open(program, "rb") as file:
        line = os.fsdecode(file.readline(SHEBANG_BYTES_MAX))
        if line.startswith("#!") and "python" in line:
            return line[2:].split()
    return [program]


class Build(Closeable):
    """The installation of engine that the command `python` has. It runs one store at a time. All
    methods raise UsageError if it fails; `program` names it in that message."""

    folder: str
    """Real path of its package `engine`."""

    def __init__(self, program: str, python: list[str]) -> None:
        self._program = program
        self._errors = tempfile.TemporaryFile("w+", errors="replace")
        try:
            self._process = subprocess.Popen(
                [*python, "-P", "-c", SCRIPT],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                bufsize=0,
                start_new_session=True,  # after Ctrl-C, outstanding requests still get answers
            )
        except OSError as error:
            self._errors.close()
            raise self._failure(str(error.strerror)) from None
        try:
            (self.folder,) = self._receive(1)
        except BaseException:
            self.close()
            raise

    def request_store(self, **options: Any) -> None:
        """Begin to start a store with these arguments of `TemporaryStore`."""
        self._send(json.dumps(options))

    def await_store(self) -> tuple[str, list[int]]:
        """Return the folder of the requested store and the pids of its replicas, once it serves."""
        cluster, pids = self._receive(2)
        return cluster, pids

    def remove_store(self) -> None:
        """Begin to remove the store."""
        self._send("")

    def _send(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `_receive` reports why it has ended
            self._process.stdin.write(f"{line}\n".encode())

    def _receive(self, count: int) -> list[Any]:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with suppress(ValueError):  # a wrapper of Python may print lines of its own
                if isinstance(values := json.loads(line), list) and len(values) == count:
                    return values
        self._process.wait()
        self._errors.seek(0)
        raise self._failure(self._errors.read().strip().rpartition("\n")[2] or "it has ended")

    def _failure(self, reason: str) -> UsageError:
        return UsageError(
            f"{self._program} cannot run a temporary store ({reason.rstrip('.')}): give the Python "
            "of an installation of engine 0.5 or later."
        )

    def close(self) -> None:
        """Wait until the store, if there is one, is removed."""
        with self._errors, self._process:  # closes the pipes, and waits
            pass
