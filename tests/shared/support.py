"""Helpers of all tests: test sizes, timeouts, and commands in processes of their own.

`ENGINE_DOSE=full` (`make soak`) selects all cases, and the large size of property tests, seeds and
repetitions, but at most `ENGINE_SOAK_FACTOR` times that of CI; `inf` lifts this limit.
"""

from __future__ import annotations

import contextlib
import copy
import os
import pickle
import platform
import select
import signal
import subprocess
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pytest

from engine.errors import EngineError

WATCHDOG = float(os.environ.get("ENGINE_WATCHDOG", "300"))
"""Seconds after which a wait counts as a hang: the only deadline of the tests. No test passes
because of it. `conftest.py` ends a test that takes three times as long as a whole."""
SOAK_FACTOR = float(os.environ.get("ENGINE_SOAK_FACTOR", "3"))
REPORT_LINES = pytest.StashKey[list[str]]()
"""Lines for the end of the test report, in the stash of pytest's configuration: figures that are
shown even if nothing failed."""
IN_CI = bool(os.environ.get("CI"))
CACHE = Path(os.environ.get("TEST_CACHE_DIR") or Path(__file__).parents[2] / "build")
"""Folder for what tests build or install at first use."""
QUICK_BUILD = {} if "CCACHE_DIR" in os.environ else {"ENGINE_CFLAGS": "-O0"}
"""Variables for a build of the kernels: without optimization, unless ccache has the objects."""
COPIERS: list[Callable[[Any], Any]] = [
    copy.copy,
    copy.deepcopy,
    lambda value: pickle.loads(pickle.dumps(value)),
    lambda value: pickle.loads(pickle.dumps(value, 0)),
]
"""Ways in which users' programs and process pools copy a result or an exception."""


def ci_or_full[T](ci: T, full: T) -> T:
    """Return `ci` in a normal run, `full` in a soak; a number grows by at most `SOAK_FACTOR`."""
    name = os.environ.get("ENGINE_DOSE", "ci")
    if name not in ("ci", "full"):
        raise pytest.UsageError(f"ENGINE_DOSE={name}: it is ci or full")
    if name == "ci":
        return ci
    if type(ci) in (int, float) and type(full) in (int, float) and 0 < ci * SOAK_FACTOR < full:
        return type(full)(ci * SOAK_FACTOR)
    return full


def seed_count(ci: int, full: int) -> int:
    """Return a number of seeds, like `ci_or_full`. A soak, whose seeds are new in each run, may
    have twice as many as `SOAK_FACTOR` allows."""
    return ci_or_full(2 * ci, full) if ci_or_full(ci=False, full=True) else ci


needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
in_soak = pytest.mark.skipif(ci_or_full(True, False), reason="runs in `make soak`")


def first_seed() -> int:
    """Return the first of a test's seeds: a fixed one, or `ENGINE_FIRST_SEED`, which the soak
    draws anew for each run and prints."""
    return int(os.environ.get("ENGINE_FIRST_SEED", "1000"))


def eventually[T](condition: Callable[[], T], description: str = "") -> T:
    """Return the first true result of `condition`."""
    deadline, pause = time.monotonic() + WATCHDOG, 0.005
    while not (result := condition()):
        if time.monotonic() > deadline:
            pytest.fail(f"timed out after {WATCHDOG:.0f} s, waiting for {description or condition}")
        time.sleep(pause)
        pause = min(1.1 * pause, 0.03)  # many conditions send requests, which cost processor time
    return result


def check_speed(seconds: float, limit: float, label: str) -> None:
    """Fail a soak if something took longer than `limit` seconds. Other runs skip this check,
    because the result depends on the load of the computer."""
    if ci_or_full(ci=False, full=True):
        assert seconds <= limit, f"{label} took {seconds:.3g} s; the limit is {limit:.3g} s"


def import_or_skip(module: str, extra: str) -> Any:
    """Import an optional tool. If it is missing, the test is skipped, or fails in CI."""
    import importlib

    with contextlib.suppress(ImportError):
        imported = importlib.import_module(module)
        if imported.__file__:  # not a folder of that name, such as tests/redis
            return imported
    advice = f"{module} is missing: pip install -e '.[{extra}]'"
    if IN_CI:
        pytest.fail(advice)
    pytest.skip(advice, allow_module_level=True)


@contextlib.contextmanager
def power_or_skip() -> Iterator[None]:
    """Skip the test if the fault-injection library is missing. In CI on glibc that is an error."""
    try:
        yield
    except EngineError as error:
        from engine.testing.chaos.power_loss.controller import LibraryMissing

        if not isinstance(error, LibraryMissing) or (IN_CI and platform.libc_ver()[0] == "glibc"):
            raise
        pytest.skip(str(error))


def is_running(process: psutil.Process | int) -> bool:
    """Return whether a process, given as an object or by its id, is running. A zombie is not."""
    try:
        if isinstance(process, int):
            process = psutil.Process(process)
        return process.is_running() and bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def status_after(number: int) -> int:
    """Return the `returncode` of a command that has cleaned up after this signal."""
    return -number if number == signal.SIGINT else 128 + number


class CommandResult(NamedTuple):
    """Exit code and output of a command."""

    code: int
    out: str
    err: str


def run(
    command: Sequence[str], *, timeout: float | None = WATCHDOG, **options: Any
) -> CommandResult:
    """Run a command to its end. A build passes no `timeout`: that of the whole test remains."""
    completed = subprocess.run(
        list(command),
        capture_output=True,
        text=True,
        timeout=timeout,
        stdin=subprocess.DEVNULL,
        check=False,
        **options,
    )
    return CommandResult(completed.returncode, completed.stdout, completed.stderr)


def run_on_terminal(command: Sequence[str], **options: Any) -> tuple[int, str]:
    """Return the exit code of a command, and what it writes to a terminal of 80 columns."""
    ours, theirs = os.openpty()
    tty.setraw(theirs)
    termios.tcsetwinsize(theirs, (24, 80))
    streams, data = {"stdin": subprocess.DEVNULL, "stdout": theirs, "stderr": theirs}, b""
    with subprocess.Popen(command, **streams, **options) as child:
        os.close(theirs)
        with open(ours, "rb", buffering=0) as screen, contextlib.suppress(OSError):  # EIO ends it
            while select.select([screen], [], [], WATCHDOG)[0] and (chunk := screen.read(1 << 16)):
                data += chunk
    return child.returncode, data.decode()


def engine_command(*arguments: object, code: str | None = None) -> list[str]:
    """Return the command line of `engine …`, or of Python code with these arguments."""
    program = ("-c", code) if code else ("-m", "engine_cmd.main")
    return [sys.executable, *program, *map(str, arguments)]


def engine(*arguments: Any, code: str | None = None, **options: Any) -> CommandResult:
    """Run `engine …` as a user would, or Python code with these arguments, in a new process. A
    fatal signal in any of its processes fails the test, even if the command has recovered."""
    options["env"] = {**options.get("env", os.environ), "PYTHONFAULTHANDLER": "1"}
    ran = run(engine_command(*arguments, code=code), **options)
    assert "Fatal Python error" not in ran.err, f"a process has crashed:\n{ran.err}"
    return ran
