"""The pytest plugin: provides the fixtures `engine_store`, `engine_crash` and `engine_chaos`, and
adds the store's logs to the report of a failed test.

pytest loads this module in every project that has engine installed. To keep that cheap, it lies
outside the package `engine`, and imports that package only when a test uses a fixture.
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
    """Keep pytest from rewriting the assertions in engine's modules, which would compile each of
    them again. pytest does that to every package that comes with a plugin.

    This hook adds no option; it is used because no public hook runs earlier.
    """
    getattr(pluginmanager.rewrite_hook, "_must_rewrite", set()).discard("engine")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", MARKER)


@pytest.fixture
def engine_store(request: pytest.FixtureRequest) -> Iterator[TemporaryStore]:
    """Provide a new `engine.testing.TemporaryStore` for one test. The marker `engine_store(...)`
    sets its arguments."""
    from engine.testing import TemporaryStore

    marker = request.node.get_closest_marker("engine_store")
    arguments, options = (marker.args, marker.kwargs) if marker else ((), {})
    with TemporaryStore(*arguments, **options) as store:
        request.node.funcargs["engine_store"] = store  # also for a fixture that fails after it
        yield store


@pytest.fixture
def engine_crash(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., CrashReport]:
    """Provide the function `engine_crash(folder, function, check=None)`, which tests `function` for
    crash safety. It simulates a crash after each change that `function` makes to the folder, and
    fails the test unless the verdict is ok.

    `check` may take one argument: the text that was printed before the crash. It fails by raising
    an exception or returning False, and may otherwise return only None or True. The report of a
    failure names a folder with the state that failed.

    The keywords `only`, `ignore`, `max_states`, `seed`, `workers`, `timeout`, `seconds`,
    `keep_names`, `failures` and `max_runs` are the flags of `engine crash`. With `failures=True`
    the function is also run with failing system calls and with signals. The check then finds the
    function's exit code (1 after an exception) in the environment variable ENGINE_CRASH_EXIT_CODE.

    `function` and `check` may also be coroutine functions or commands. They run in forked
    processes, so they see the test's variables but cannot change them, and have none of its
    threads. They must open the folder's files themselves.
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


@pytest.fixture
def engine_chaos(request: pytest.FixtureRequest) -> Callable[..., dict[str, Any]]:
    """Provide the function `engine_chaos(file, **options)`, which runs `engine chaos --server` on a
    file that describes workers or a cluster. It fails the test with the report unless the verdict
    is ok, and otherwise returns the keys of `--json`.

    A relative `file` is found beside the test's file. The keywords are the command's flags, as in
    `only=["kill", "pause"]`, `fault_seconds=2` or `keep_names=True`.
    """
    from threading import Event

    from engine_cmd.instruments import chaos_server

    def chaos(file: Any, **options: Any) -> dict[str, Any]:
        __tracebackhide__ = True
        argv, parser = ["--server", str(request.path.parent / file)], chaos_server.parser()
        for name, value in options.items():
            flag = f"--{name.replace('_', '-')}"
            if value is True:
                argv.append(flag)
            elif isinstance(value, list | tuple | set):
                argv.append(f"{flag}={','.join(value)}")
            elif value is not False and value is not None:
                argv.append(f"{flag}={value}")
        parent = str(request.getfixturevalue("tmp_path_factory").getbasetemp())
        report = chaos_server.run_test(parser, parser.parse_args(argv), argv, Event(), parent)
        if report.verdict != "ok":
            pytest.fail("\n".join([report.reason, *report.lines()]), pytrace=False)
        return report.to_json()

    return chaos


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the seed and the logs of each store among the fixtures to the report of a failure."""
    outcome = yield
    module = sys.modules.get("engine.testing.kill_tests.temporary_store")
    if module is None or outcome.excinfo or not (report := outcome.get_result()).failed:
        return
    fixtures = getattr(item, "funcargs", None) or {}
    for store in {one for one in fixtures.values() if isinstance(one, module.TemporaryStore)}:
        title = f"temporary store: repeat its choices with {module.SEED_VARIABLE}={store.seed}"
        report.sections.append((title, store.logs()))
