"""Checks of every test run: no process and no temporary file is left behind.

Temporary files of engine go to a folder of this run, which must be empty at the end. Every process
started from here inherits a variable that identifies this run, so processes that outlived their
parent are found as well. Both are checked after all tests, and a violation is an error in pytest's
last line.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import shutil
import signal
import sys
import tempfile
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import _pytest.runner
import hypothesis
import psutil
import pytest
from compiled_code import stale_sources
from forking import forked_processes
from stalls import random_stalls
from suites import SUITES, suite_of
from support import REPORT_LINES, WATCHDOG, ci_or_full, power_or_skip

from engine.runtime.system import raise_descriptor_limit
from engine.runtime.workers.fresh_process import stop_zygote
from engine.wire.token_auth import make_token

__all__ = ["forked_processes"]
RUN_VARIABLE = "ENGINE_TEST_RUN"
ALLOWED_PROCESSES = ("multiprocessing.resource_tracker",)
"""Processes that the standard library starts once and that end with the interpreter."""
EXIT_SECONDS = min(WATCHDOG, 10)
"""Time for processes that are ending when the last test has ended."""
LARGE_FILE_BYTES = SEGMENT_BYTES = 4 << 20

# The two checks of Hypothesis that measure time would make verdicts depend on the load of the
# computer. Only a soak draws new examples, and prints those that fail.
hypothesis.settings.register_profile(
    "untimed",
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    derandomize=ci_or_full(ci=True, full=False),
    database=None,
    print_blob=True,
)
hypothesis.settings.load_profile("untimed")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add options, which pytest must know before it reads any folder."""
    parser.addoption("--suite", choices=SUITES, help="run only the files of this suite")
    parser.addoption("--part", metavar="K/N", help="run every Nth test, from the Kth on")
    parser.addoption("--stalls", action="store_true", help="stop processes for 1.3 s at random")
    parser.addoption("--impl", metavar="MODULE:FACTORY", help="whose servers a lab's tests attack")


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Print the figures that tests have reported."""
    for line in config.stash.get(REPORT_LINES, []):
        terminalreporter.write_line(line)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Send the figures of an xdist worker to the main process."""
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["scores"] = session.config.stash.get(REPORT_LINES, [])


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Collect the figures of an xdist worker that has ended."""
    scores = getattr(node, "workeroutput", {}).get("scores", [])
    node.config.stash.setdefault(REPORT_LINES, []).extend(scores)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files of other suites than that of `--suite`, and folders that have no others,
    whose `conftest.py` would import their subject."""
    suite, tests = config.getoption("--suite"), Path(__file__).parent
    if suite is None or not (collection_path.is_dir() or collection_path.match("test_*.py")):
        return None
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    return all(suite_of(file.relative_to(tests).as_posix()) != suite for file in files) or None


@pytest.hookimpl(trylast=True)  # after `-m`
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the tests of `--part`. Those that need a quiet computer are in a suite only during a
    soak, and in no run with stalls."""
    if config.getoption("--stalls") or ci_or_full(ci=config.getoption("--suite"), full=False):
        items[:] = [item for item in items if not item.get_closest_marker("real_timeouts")]
    first, step = map(int, (config.getoption("--part") or "1/1").split("/"))
    items[:] = items[first - 1 :: step]


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Stop the processes of the run at random, if `--stalls` is given."""
    if not session.config.getoption("--stalls") or hasattr(session.config, "workerinput"):
        return (yield)
    with random_stalls() as stalled:
        result = yield
    session.config.stash.setdefault(REPORT_LINES, []).append(f"{len(stalled)} stalls")
    if not stalled:
        pytest.exit("--stalls has stopped no process: use it with -n and longer tests.", 1)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude the collected tests from garbage collections, which would visit all of them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one xdist worker at a time import a test module. The first one rewrites its assertions
    and saves the bytecode, which the others then only read."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with open(collector.path, "rb") as source:
        with contextlib.suppress(OSError):  # some network file systems have no locks
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None, object, object]:
    """Skip tests whose fixtures need the fault-injection library where it is not installed."""
    with power_or_skip():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Skip tests that need the fault-injection library where it is not installed."""
    with power_or_skip():
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Create a temporary folder for this run. Its path is short, because socket paths are limited
    to 107 bytes."""
    if stale := stale_sources():
        raise pytest.UsageError(f"{stale[0]} is newer than its compiled form: run `make kernels`.")
    os.environ.setdefault("PYTEST_TIMEOUT", str(3 * WATCHDOG))
    os.environ.pop("ENGINE_CLUSTER", None)  # no test may reach the developer's own store
    os.environ[RUN_VARIABLE] = uuid.uuid4().hex
    # `nohup`, or a shell that starts the tests in the background, makes them ignore these signals,
    # and their children would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # a handler is not inherited
    if signal.getsignal(signal.SIGQUIT) is signal.SIG_IGN:
        signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    # Every replica fills a spare segment with zeros: of the default size, about 20 GB in a run.
    os.environ["ENGINE_SEGMENT_BYTES"] = ci_or_full(ci=str(SEGMENT_BYTES), full="")
    if sys.platform == "darwin":  # its TMPDIR is long, and leads through a symbolic link
        tempfile.tempdir = os.path.realpath("/tmp")
        raise_descriptor_limit()  # from 256
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", tempfile.gettempdir())  # tmp_path stays readable
    folder = tempfile.mkdtemp(prefix="et-")
    os.environ["TMPDIR"] = tempfile.tempdir = folder
    config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))
    stop_environment_updates(config)


def stop_environment_updates(config: pytest.Config) -> None:
    """Keep pytest from setting and removing PYTEST_CURRENT_TEST around every test.

    Concurrent cases start processes in threads meanwhile. Such a child shares the memory of this
    process until it calls `execv`, which fails with "Bad address" if the environment changes.
    """
    patch = pytest.MonkeyPatch()
    patch.setattr(_pytest.runner, "_update_current_test_var", lambda item, when: None)
    config.add_cleanup(patch.undo)


@pytest.fixture
def token(tmp_path: Path) -> str:
    make_token(path := str(tmp_path / "token"))
    return path


@pytest.fixture(scope="session")
def bytecode(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Folder for PYTHONPYCACHEPREFIX that all workers of a run share. Without that variable, each
    `engine bench mr` compiles engine and the standard library into a new folder."""
    base = tmp_path_factory.getbasetemp()
    return (base.parent if hasattr(request.config, "workerinput") else base) / "bytecode"


@pytest.fixture(scope="session", autouse=True)
def nothing_left_behind() -> Iterator[None]:
    """Fail the run if processes or temporary files outlive their tests."""
    yield
    stop_zygote()
    left = find_leftover_processes()
    _, alive = psutil.wait_procs(left, timeout=EXIT_SECONDS)
    descriptions = [describe_process(process) for process in alive]
    for process in alive:
        process.kill()
    psutil.wait_procs(alive, timeout=EXIT_SECONDS)  # also reaps children of this process
    assert not descriptions, "processes were left behind:\n" + "\n".join(descriptions)
    gc.collect()  # a `Result` in a cycle deletes its files only then
    files = [name for name in os.listdir(tempfile.gettempdir()) if "engine" in name]
    assert not files, f"temporary files were left behind: {', '.join(files)}"


@pytest.fixture(scope="module", autouse=True)
def module_named(request: pytest.FixtureRequest) -> None:
    """Give `.ci/reach_guard.py` the name of the running module, in every process."""
    os.environ["SUITE_MODULE"] = request.node.nodeid


@pytest.fixture(scope="module", autouse=True)
def large_files_deleted(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    """Delete the large files of a module's tests if all of them pass.

    Every replica preallocates a segment, so a run would leave gigabytes, and pytest keeps three
    runs. The folders stay, so that no later test gets the same path.
    """
    base = tmp_path_factory.getbasetemp()
    older, failures = set(base.iterdir()), request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        return
    for top in set(base.iterdir()) - older:
        for folder, _, names in os.walk(top):
            for path in (Path(folder, name) for name in names):
                with contextlib.suppress(OSError):
                    if path.lstat().st_size >= LARGE_FILE_BYTES:
                        path.unlink()


def find_leftover_processes() -> list[psutil.Process]:
    """Return the children of this process and all others that carry its mark."""
    mine = psutil.Process()
    found = {process.pid: process for process in mine.children(recursive=True)}
    for process in psutil.process_iter():
        try:
            if (
                process.pid != mine.pid
                and process.environ().get(RUN_VARIABLE) == os.environ[RUN_VARIABLE]
            ):
                found[process.pid] = process
        except psutil.AccessDenied, psutil.NoSuchProcess, psutil.ZombieProcess:
            continue  # of another user, or ended
    return [
        p
        for p in found.values()
        if not any(name in describe_process(p) for name in ALLOWED_PROCESSES)
    ]


def describe_process(process: psutil.Process) -> str:
    """Describe a process by pid, state and command line, as far as these can still be read."""
    try:
        return f"{process.pid} ({process.status()}): {' '.join(process.cmdline()) or '?'}"
    except psutil.Error:
        return f"{process.pid} (gone)"
