"""Runs tests that mostly wait, several at a time.

    from parallel_cases import parallel_case, running_cases

    __all__ = ["running_cases"]

    @parallel_case
    def test_something(folder: Path) -> None: ...

All selected cases of a module run in a few threads, each in its own folder, and each test reports
the result of its own case. The processes of a case live in its thread.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

THREADS = 5
Case = Callable[[Path], None]
RunningCases = dict[Case, "Future[None]"]


def parallel_case(case: Case) -> Callable[[RunningCases], None]:
    """Return the test that reports this case, which is a function of its folder."""

    def test(running_cases: RunningCases) -> None:
        running_cases[case].result()

    functools.update_wrapper(test, case, updated=())
    del test.__wrapped__  # type: ignore[attr-defined]  # pytest would use its argument as a fixture
    test.case = case  # type: ignore[attr-defined]
    return test


@pytest.fixture(scope="module")
def running_cases(request: pytest.FixtureRequest) -> Iterator[RunningCases]:
    """Run all selected cases of this module."""
    module: Any = request.module
    items = [item for item in request.session.items if getattr(item, "module", None) is module]
    cases = [getattr(getattr(item, "function", None), "case", None) for item in items]
    base = request.config._tmp_path_factory.mktemp("s")  # type: ignore[attr-defined]
    with ThreadPoolExecutor(THREADS) as pool:
        started: RunningCases = {}
        for number, case in enumerate(cases):
            if case is not None:
                folder = base / str(number)
                folder.mkdir()
                started[case] = pool.submit(case, folder)
        yield started
        for future in started.values():
            future.cancel()
