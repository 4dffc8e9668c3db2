"""Checks of arguments that several testing and benchmark commands make before they start
anything."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress

from engine.errors import NotFoundError, UsageError


def require_program(command: list[str], verb: str) -> None:
    """Raise EngineError unless the command after `VERB --` can be started."""
    example = f"`{verb} -- python app.py`"
    if not command:
        raise UsageError(f"No command follows --: give one, as in {example}.")
    if (path := shutil.which(command[0])) is None:
        raise NotFoundError(
            f"{command[0]!r} is not an executable file, nor a program in PATH: for a script, give "
            f"its interpreter first, as in {example}."
        )
    with suppress(OSError), open(path, "rb") as file:  # the kernel would blame the script
        line = re.match(rb"#![ \t]*([^ \t\n\0]+)", file.read(256))
        if line and not os.path.exists(line[1]):
            raise NotFoundError(
                f"The interpreter {os.fsdecode(line[1])!r} does not exist: correct the first line "
                f"of {path}."
            )


def require_page_path(path: str, head: str, subject: str, advice: str) -> None:
    """Raise UsageError unless an HTML report can be written to `path`. An existing file may be
    replaced only if it begins with `head`, which marks it as an earlier report."""
    from engine.web.job_report import is_replaceable

    folder = os.path.dirname(os.path.abspath(path))
    if not path or path.endswith("/") or os.path.isdir(path):
        raise UsageError(f"--html {path}: give the name of a file, such as report.html.")
    if not os.path.isdir(folder):
        raise UsageError(f"--html {path}: there is no folder {folder}; make it first.")
    if os.path.lexists(path) and not is_replaceable(path, head):
        raise UsageError(f"{path} exists and is not the page of {subject}; {advice}.")
    if not os.access(folder, os.W_OK | os.X_OK):
        raise UsageError(f"The page {path} cannot be written in {folder}; {advice}.")
