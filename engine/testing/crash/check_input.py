"""The input of one check in a crash test: the files, output and exit code that the program left."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence

from engine.errors import UsageError
from engine.permissions import open_private
from engine.record import Record
from engine.testing.crash.folders import FolderWriter
from engine.testing.crash.tree import State

KILLED = 128 + signal.SIGKILL
"""The exit code after a crash, as a shell reports it."""


class CheckInput(Record):
    """The files, the stdout and stderr, and the exit code that a run of the program has left."""

    state: State
    printed: Sequence[bytes]
    exit_code: int = KILLED

    def save(self, folder: str, number: int) -> str:
        """Write the files to a new subfolder `crash-NUMBER` of `folder`, and the program's stdout
        and stderr beside it. Return the subfolder's path."""
        path = first = os.path.normpath(f"{folder}/crash-{number}")
        endings, copies = ("", ".stdout", ".stderr"), 1
        while any(os.path.lexists(path + ending) for ending in endings):
            path = f"{first}-{(copies := copies + 1)}"
        try:
            os.makedirs(path)
            FolderWriter(path).write(self.state)
            for ending, data in zip(endings[1:], self.printed, strict=True):
                if data:
                    with open(path + ending, "xb", opener=open_private) as file:
                        file.write(data)
        except OSError as error:
            raise UsageError(
                f"{path} cannot be written ({error.strerror}): name another folder with --evidence."
            ) from None
        return path
