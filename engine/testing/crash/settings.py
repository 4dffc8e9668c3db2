"""The settings of a crash test."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase

from engine.errors import NotFoundError, UsageError
from engine.record import Record
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.testing.crash.tree import State

KILL, POWER_LOSS, TORN = KINDS = ("kill", "power-loss", "torn-write")
ENOSPC, EIO, SHORT_WRITE, SIGINT, SIGTERM = FAILURE_KINDS = (
    "enospc",
    "eio",
    "short-write",
    "sigint",
    "sigterm",
)
STATES_MIN, STATES_MAX, RUNS_MAX = 10, 1000, 200
EXIT_CODE_VARIABLE = "ENGINE_CRASH_EXIT_CODE"
STREAM_VARIABLES = ("ENGINE_CRASH_STDOUT", "ENGINE_CRASH_STDERR")

Runnable = Sequence[str] | Callable[[], object]
"""A command, or a function that is called in a forked process."""


class CrashSettings(Record):
    """Settings of a crash test, as the flags of `engine crash` give them. For `seed`, `workers`,
    `timeout`, `replay` and `seconds`, 0 means that the flag was not given."""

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
    failures: Sequence[str] = ()
    max_runs: int = RUNS_MAX
    check_needs_output: bool = False
    keep_names: bool = False
    seconds: float = 0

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
        for kind in set(self.only) & set(FAILURE_KINDS):
            raise UsageError(f"{kind} is a failure, not a crash: use --failures {kind}.")
        for kind in set(self.only) - set(KINDS):
            raise UsageError(f"There is no crash {kind!r}: choose from {', '.join(KINDS)}.")
        for kind in set(self.failures) - set(FAILURE_KINDS):
            raise UsageError(
                f"There is no failure {kind!r}: choose from {', '.join(FAILURE_KINDS)}."
            )
        if self.max_runs < 1:
            raise UsageError("Failures need runs of the program: allow 1 or more.")
        if self.ignore and self.check:
            raise UsageError("Files can be ignored only without a check: let the check skip them.")
        if self.max_states < STATES_MIN:
            raise UsageError(f"So few states give no verdict: allow {STATES_MIN} or more.")
        if not self.seconds >= 0:
            raise UsageError(f"{self.seconds} is no time limit: give a positive number of seconds.")
        return self._replace(folder=folder)

    def ignores(self, path: str) -> bool:
        """Return whether one of the `ignore` patterns matches a relative path, its file name, or
        one of its folders."""
        return any(fnmatchcase(f"/{path}/", f"*/{os.path.normpath(one)}/*") for one in self.ignore)

    def without_ignored(self, state: State) -> State:
        return {path: item for path, item in state.items() if not self.ignores(path)}


def shell_command(text: str) -> list[str]:
    return ["/bin/sh", "-c", text]
