"""Fails a task that starts a debugger in a worker process, which has no terminal of its own."""

from __future__ import annotations

import builtins
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from engine.static_typing import Any, NoReturn


class DebuggerStarted(BaseException):
    """Raised when the job's code starts a debugger in a worker. It is a `BaseException`, so neither
    the job's `except Exception` nor `--skip-bad` catches it."""


@contextmanager
def debuggers_refused() -> Iterator[None]:
    """Context in which `breakpoint()` and the prompt of pdb raise DebuggerStarted. Remote debuggers
    still work."""
    read_line, on_breakpoint = builtins.input, sys.breakpointhook

    def read_unless_debugging(prompt: object = "") -> str:
        caller = sys._getframe(1).f_locals.get("self")
        if isinstance(caller, getattr(sys.modules.get("bdb"), "Bdb", ())):
            _refuse()
        return read_line(prompt)

    vars(builtins)["input"] = read_unless_debugging
    if on_breakpoint is sys.__breakpointhook__ and not os.environ.get("PYTHONBREAKPOINT"):
        sys.breakpointhook = _refuse
    try:
        yield
    finally:
        builtins.input, sys.breakpointhook = read_line, on_breakpoint


def _refuse(*arguments: Any, **keywords: Any) -> NoReturn:
    raise DebuggerStarted


def explain_debugger(error: DebuggerStarted) -> str:
    """Return the error message for a job that has started a debugger in a worker, with the line
    that did so."""
    from engine.mapreduce.loading.job_errors import user_location

    return (
        f"{user_location(error) or 'the job'} starts a debugger, which cannot be used in a worker; "
        'run the job with --on inline, or on="inline"'
    )
