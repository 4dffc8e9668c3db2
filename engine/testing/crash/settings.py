"""The settings of a crash test."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase

from engine.errors import NotFoundError, UsageError
from engine.record import Record

KILL, POWER_LOSS, TORN = KINDS = ("kill", "power-loss", "torn-write")
STATES_MAX = 1000
STREAM_VARIABLES = ("ENGINE_CRASH_STDOUT", "ENGINE_CRASH_STDERR")

Runnable = Sequence[str] | Callable[[], object]
"""A command, or a function that is called in a forked process."""


class CrashSettings(Record):
    """The flags of `engine crash`. A number is 0 if it was not given."""

    folder: str
    program: Runnable
    check: Runnable | None = None
    only: Sequence[str] = KINDS
    ignore: Sequence[str] = ()
    max_states: int = STATES_MAX
    seed: int = 0
    workers: int = 0
    timeout: float = 0
    replay: int = 0
    out: str = ""
    check_needs_output: bool = False

    def validated(self) -> CrashSettings:
        """Return the settings with the real path of the folder. Raises EngineError."""
        if not os.path.exists(self.folder):
            raise NotFoundError(
                f"There is no folder {self.folder!r}: create it, with the files that the program "
                "starts from."
            )
        if not os.path.isdir(self.folder) or (folder := os.path.realpath(self.folder)) == "/":
            raise UsageError(
                f"{self.folder} cannot be tested: name the folder of the program's data."
            )
        for kind in set(self.only) - set(KINDS):
            raise UsageError(f"There is no crash {kind!r}: choose from {', '.join(KINDS)}.")
        if self.ignore and self.check:
            raise UsageError("Files can be ignored only without a check: let the check skip them.")
        if self.max_states < 10:
            raise UsageError("So few states give no verdict: allow 10 or more.")
        return self._replace(folder=folder)

    def ignores(self, path: str) -> bool:
        """Return whether a pattern matches a relative path, its name or one of its folders."""
        return any(fnmatchcase(f"/{path}/", f"*/{os.path.normpath(one)}/*") for one in self.ignore)


def shell_command(text: str) -> list[str]:
    return ["/bin/sh", "-c", text]
