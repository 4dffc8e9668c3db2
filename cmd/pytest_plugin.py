"""The pytest plugin: the fixtures `engine_store` and `engine_crash`, and the logs of a failure.

pytest loads it in every project that has engine installed. So it is outside the package `engine`,
and imports that only when a test uses a fixture.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from engine.testing import TemporaryStore
    from engine.testing.crash.report import CrashReport

MARKER = "engine_store(replicas=3, groups=0, redis=False, …): arguments for this fixture's store"


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Keep pytest from rewriting the assertions of engine, as it does in all packages that come
    with a plugin: it would compile each module again. No public hook runs earlier."""
    getattr(pluginmanager.rewrite_hook, "_must_rewrite", set()).discard("engine")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", MARKER)


@pytest.fixture
def engine_store(request: pytest.FixtureRequest) -> Iterator[TemporaryStore]:
    """A new `engine.testing.TemporaryStore`, with the arguments of the marker `engine_store`."""
    from engine.testing import TemporaryStore

    marker = request.node.get_closest_marker("engine_store")
    arguments, options = (marker.args, marker.kwargs) if marker else ((), {})
    with TemporaryStore(*arguments, **options) as store:
        request.node.funcargs["engine_store"] = store  # also for a fixture that fails after it
        yield store


@pytest.fixture
def engine_crash(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., CrashReport]:
    """`engine_crash(folder, function, check=None)` tries a crash after each change that the
    function makes to the folder, and fails the test unless the verdict is ok.

    The check may take one argument: the text that was printed before the crash. It fails by raising
    an exception or returning False, and may otherwise return only None or True. A failure names a
    folder with its state. The keywords `only`, `ignore`, `max_states`, `seed`, `workers`,
    `timeout`, `failures` and `max_runs` are the flags of `engine crash`. `failures=True` calls the
    function again with failed system calls and signals. The check then finds its exit code, which
    is 1 after an exception, in the environment variable ENGINE_CRASH_EXIT_CODE.

    Function and check may also be coroutine functions or commands. They run in forked processes, so
    they see the test's variables but cannot change them, and have none of its threads. They must
    open the folder's files themselves.
    """
    from engine.testing.crash.fixture_aio import settings_for
    from engine.testing.crash.runner import run_crash_test
    from engine.testing.fault_report import EvidenceFolder

    def crash(folder: Any, function: Any, check: Any = None, **options: Any) -> CrashReport:
        __tracebackhide__ = True
        settings = settings_for(folder, function, check, **options)
        with EvidenceFolder("", "crash", str(tmp_path_factory.getbasetemp())) as evidence:
            report = run_crash_test(settings, evidence)
        if report.verdict != "ok":
            pytest.fail(report.text(), pytrace=False)
        return report

    return crash


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the seed and the logs of each store among the fixtures to the report of a failure."""
    outcome = yield
    module = sys.modules.get("engine.testing.kill_tests.temporary_store")
    if module is None or outcome.excinfo or not (report := outcome.get_result()).failed:
        return
    fixtures = getattr(item, "funcargs", None) or {}
    for store in {one for one in fixtures.values() if isinstance(one, module.TemporaryStore)}:
        title = f"temporary store: repeat its choices with {module.SEED_VARIABLE}={store.seed}"
        report.sections.append((title, store.logs()))
