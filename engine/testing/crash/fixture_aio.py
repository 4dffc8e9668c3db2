"""Turns the arguments of the pytest fixture `engine_crash` into the settings of a crash test.

The program and the check may each be a function, a coroutine function or a command.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TextIO

from engine.errors import UsageError
from engine.signatures import signature
from engine.testing.crash.sandbox import descriptors_within
from engine.testing.crash.settings import (
    FAILURE_KINDS,
    KINDS,
    RUNS_MAX,
    STATES_MAX,
    CrashSettings,
    Runnable,
    shell_command,
)


def settings_for(
    folder: str | os.PathLike[str],
    function: Any,
    check: Any,
    *,
    only: str | Sequence[str] = KINDS,
    ignore: str | Sequence[str] = (),
    max_states: int = STATES_MAX,
    seed: int = 0,
    workers: int = 0,
    timeout: float = 0,
    failures: bool | str | Sequence[str] = False,
    max_runs: int = RUNS_MAX,
    keep_names: bool = False,
    seconds: float = 0,
) -> CrashSettings:
    """Return the crash test settings for the arguments of one `engine_crash` call. Raises
    UsageError."""
    if not isinstance(folder, str | os.PathLike):
        raise UsageError("The folder comes first: call engine_crash(folder, function, check).")
    for path in descriptors_within(os.path.realpath(folder)).values():
        raise UsageError(
            f"{path} is open, so the function could change the original: close it, and open it "
            "in the function."
        )
    if isinstance(failures, bool):
        failures = FAILURE_KINDS if failures else ()
    return CrashSettings(
        os.fspath(folder),
        _runnable(function, partial(_run, (sys.stdout, sys.stderr))),
        None if check is None else _runnable(check, _check),
        only.split(",") if isinstance(only, str) else only,
        [ignore] if isinstance(ignore, str) else ignore,
        *(max_states, seed, workers, timeout),
        failures=failures.split(",") if isinstance(failures, str) else failures,
        max_runs=max_runs,
        check_needs_output=_takes_output(check),
        keep_names=keep_names,
        seconds=seconds,
    )


def _runnable(given: Any, caller: Any) -> Runnable:
    if callable(given):
        return partial(caller, given)
    if isinstance(given, str):
        return shell_command(given)
    if not given or not isinstance(given, list | tuple):
        raise UsageError(f"{given!r} cannot be run: pass the function itself, or a command.")
    return [*map(str, given)]


def _call(function: Any, *arguments: str) -> object:
    result = function(*arguments)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def _run(captured: Sequence[TextIO], function: Any) -> None:
    """Call the function under test, with pytest's captured streams redirected to stdout and stderr.
    A logger may still write to those streams."""
    for fd, stream in enumerate(captured, 1):
        with suppress(OSError):
            os.dup2(fd, stream.fileno())
    _call(function)


def _takes_output(check: Any) -> bool:
    try:
        signature(check).bind()
    except TypeError:
        return callable(check)
    return False


def _check(function: Any) -> None:
    output = sys.stdin.read()
    result = _call(function, output) if _takes_output(function) else _call(function)
    if result is None:
        return
    if (kind := type(result).__name__) not in ("bool", "bool_"):  # NumPy has its own
        sys.exit(f"its result has the type {kind}: use assert, or return True or False")
    if not result:
        sys.exit("it returned False")
