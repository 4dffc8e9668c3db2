"""Concurrent runs of the labs' cases on real processes: a case mostly waits, so several run at a
time."""

from __future__ import annotations

import importlib.util
import re
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support import ci_or_full

from engine.errors import EngineError
from engine.record import Record

WORKERS = ci_or_full(4, 6)
SEEDS_MAX = 6
PATIENT_SERVER = str(Path(__file__).with_name("patient_server.py"))
BROKEN_MUTANT = re.compile(
    "(Type|Attribute|Name)Error: .*|has failed: .*( argument| has no attribute| is not defined).*"
)
"""A traceback in a server's log, or the line before it, since the server may be killed first."""
SLOW_COMPUTER = re.compile("it printed nothing in time|the test took")


class Mutant(Record):
    """A bug that a case must detect within its first `SEEDS_MAX` seeds."""

    bug: str
    lab_case: str

    def __str__(self) -> str:
        return f"{self.bug}-{self.lab_case}"


def marked(case: Any) -> Any:
    """Return a case as a test parameter, with the mark of its lab."""
    return pytest.param(case, id=case.name, marks=getattr(pytest.mark, case.lab))


def load_factory(config: pytest.Config, default: str) -> Callable[..., Any]:
    """Return the factory that `--impl` names as MODULE:FACTORY, or the default one."""
    name = config.getoption("--impl") or default
    module, _, factory = name.partition(":")
    if not factory:
        raise pytest.UsageError(f"--impl {name}: it is MODULE:FACTORY")
    folder = str(config.invocation_params.dir)
    if config.getoption("--impl") and folder not in sys.path:
        sys.path.insert(0, folder)  # as `python -m pytest` does
    if importlib.util.find_spec(module.partition(".")[0]) is None:
        raise pytest.UsageError(f"--impl {name}: there is no module {module} in {folder}")
    made: Callable[..., Any] = getattr(importlib.import_module(module), factory)
    return made


def find_error(folder: Path, run: Callable[[int, Path], object]) -> str:
    """Call `run` with one seed after another and a folder for each, until one fails. Returns the
    error, or ""."""
    for seed in range(SEEDS_MAX):
        seed_folder = folder / str(seed)
        seed_folder.mkdir()
        try:
            run(seed, seed_folder)
        except (AssertionError, EngineError) as error:  # a wrong response, or a server that ended
            logs = "".join(log.read_text(errors="replace") for log in seed_folder.rglob("*.log"))
            if broken := BROKEN_MUTANT.search(logs):
                pytest.fail(f"the mutant no longer fits the code that it patches: {broken[0]}")
            if error.__context__ is None and SLOW_COMPUTER.search(str(error)):
                pytest.fail(f"a slow computer has ended the run, not the mutant: {error}")
            return f"{type(error).__name__}: {error}"
    return ""


@contextmanager
def run_selected(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    jobs: Mapping[Any, Callable[..., Any]],
) -> Iterator[dict[Any, Future[Any]]]:
    """Run the jobs of all selected tests concurrently, and cancel those whose result is not needed.

    A job belongs to the tests whose parameter `case` is its key. It is called with a folder of its
    own, and with an event `over` that is set when it must end.
    """
    selected = {
        item.callspec.params["case"]
        for item in request.session.items
        if isinstance(item, pytest.Function)
        and item.module is request.module
        and "case" in item.fixturenames
    }
    over = threading.Event()
    with ThreadPoolExecutor(WORKERS) as pool:
        try:
            yield {
                case: pool.submit(job, tmp_path_factory.mktemp(case[0][:30]), over=over)
                for case, job in jobs.items()
                if case in selected
            }
        finally:
            over.set()
            pool.shutdown(cancel_futures=True)
