"""Exit codes and error handling for commands whose exit code 1 is a verdict, such as "not
linearizable", and so must not also mean that the command failed."""

from __future__ import annotations

import sys
from collections.abc import Callable

from engine.errors import EngineError, OutcomeUnknown, RefusedError

EXIT_CODES = {"ok": 0, "failed": 1, "undecided": OutcomeUnknown.exit_code}
"""Exit codes by the verdict of a run under faults."""


class CheckFailed(EngineError):
    """The test itself could not be carried out, so there is no verdict on what it tests."""

    exit_code = 70  # EX_SOFTWARE of sysexits.h


def run_check(check: Callable[[list[str]], int], argv: list[str]) -> int:
    """Run a testing command, and return its exit code.

    Errors, even bugs, are raised with an exit code other than 0 or 1, so that they cannot be
    mistaken for a verdict.
    """
    try:
        code = check(argv)
        sys.stdout.flush()
        return code
    except MemoryError:
        pass  # the traceback keeps the memory until this block ends
    except BrokenPipeError:
        raise
    except EngineError as error:
        if error.exit_code == EngineError.exit_code:
            error.exit_code = CheckFailed.exit_code
        raise
    except Exception as error:
        raise _failure(error) from None
    from engine.runtime.system import out_of_memory

    raise OutcomeUnknown(f"There is no verdict. {out_of_memory()}")


class StoppedBySignal(KeyboardInterrupt):
    """A signal ended the run; everything was cleaned up."""

    def __init__(self, number: int) -> None:
        self.exit_code = 128 + number


def stop_on_signals(stop: Callable[[], None]) -> list[int]:
    """Install handlers that call `stop` at the first SIGINT or SIGTERM, so that the test can clean
    up. A later signal ends the process at once, unless it follows within a second: `timeout` and
    some CI runners send theirs twice.

    Return a list to which the first signal is appended.
    """
    import signal
    from time import monotonic

    received: list[int] = []
    first_at = 0.0

    def end(number: int, frame: object) -> None:
        nonlocal first_at
        if not received:
            first_at = monotonic()
            received.append(number)
            stop()
        elif monotonic() > first_at + 1:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, end)
    return received


def _failure(error: Exception) -> EngineError:
    import errno
    import traceback

    from engine import __version__
    from engine_cmd.installation import installation_problem

    if problem := installation_problem(error):
        return RefusedError(problem)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        name = error.filename or "the output"
        return CheckFailed(f"There is no verdict: {name} cannot be written ({error.strerror}).")
    failure = CheckFailed(
        f"There is no verdict: this is a bug in engine {__version__}; please report it with the "
        "lines above."
    )
    failure.add_note("".join(traceback.format_exception(error)))
    return failure
