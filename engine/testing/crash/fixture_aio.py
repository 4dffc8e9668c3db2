"""The arguments of the pytest fixture `engine_crash`: functions, coroutine functions, commands."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

from engine.errors import UsageError
from engine.testing.crash.sandbox import descriptors_within
from engine.testing.crash.settings import KINDS, STATES_MAX, CrashSettings, Runnable, shell_command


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
) -> CrashSettings:
    """Return the settings of a call of the fixture. Raises UsageError."""
    if not isinstance(folder, str | os.PathLike):
        raise UsageError("The folder comes first: call engine_crash(folder, function, check).")
    for path in descriptors_within(os.path.realpath(folder)).values():
        raise UsageError(
            f"{path} is open, so the function could change the original: close it, and open it "
            "in the function."
        )
    return CrashSettings(
        os.fspath(folder),
        _runnable(function, _call),
        None if check is None else _runnable(check, _check),
        only.split(",") if isinstance(only, str) else only,
        [ignore] if isinstance(ignore, str) else ignore,
        *(max_states, seed, workers, timeout),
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


def _check(function: Any) -> None:
    """Call a check, with the printed text if it needs an argument."""
    arguments = []
    try:
        inspect.signature(function).bind()
    except TypeError:
        arguments.append(sys.stdin.read())
    result = _call(function, *arguments)
    if type(result).__name__ in ("bool", "bool_") and not result:  # NumPy has its own
        sys.exit("it returned False")
