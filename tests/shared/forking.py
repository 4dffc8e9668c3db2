"""Fixture that forks the processes of a test module from keepers, since imports are most of the
processor time of a short command, a small job or a replica's start.

In `FOLDERS`, the commands of the store and `engine mr` are forked (`forked_process`), and so are
the servers of those who ask for `shared_keeper`. In `CRASH_FOLDER`, `engine crash` is forked. Two
marks of a module change that:

* `forked_programs(MODULE, …)`: also fork `python -c`, `engine chaos` and `engine bench`, in any
  folder, with these further imports if they are installed;
* `new_interpreters`: fork no command, because the interpreter's own start is the subject.

In a soak, no command is forked either.
"""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
from forked_process import ARGUMENT_BYTES, STORE_VERBS, ForkingPopen
from support import ci_or_full, eventually, is_running

from engine.runtime.system import has_pidfd
from engine.testing.chaos.keeper import Keeper
from engine.testing.kill_tests.temporary_store import REDIS_MODULES, REPLICA_MODULES

FOLDERS = "cli kv labs mapreduce redis replica replicated shards stored web"
COMMAND_MODULES = "ctypes engine_cmd.main engine.testing.chaos.keeper locale pkgutil"
JOB_MODULES = f"""{COMMAND_MODULES} engine_cmd.mr.results engine.mapreduce.client
engine.mapreduce.runners engine.mapreduce.apps.index engine.mapreduce.apps.stream
engine.mapreduce.environments.coordinator engine.mapreduce.execution.native_executor
engine.mapreduce.execution.python_executor engine.mapreduce.execution.worker
engine.mapreduce.scheduling.scheduler engine.runtime.workers.zygote_process
engine.wire.listening_socket multiprocessing.popen_fork"""
SERVER_MODULES = f"""{COMMAND_MODULES} {" ".join(REPLICA_MODULES)}
engine.kv.admin.lifecycle engine.kv.class_data engine.kv.class_folder engine.kv.client.store
engine.kv.hosts.replica engine.shards.deployments.store_start
engine.testing.chaos.failpoint_hooks engine.testing.chaos.proxy.connection engine.wire.curve_server
engine_cmd.raft msgpack psutil"""
CRASH_FOLDER = Path(__file__).parents[1] / "testing/crash"
CRASH_MODULES = f"{COMMAND_MODULES} engine_cmd.instruments.crash engine.testing.crash.runner"
FOLDER_MODULES = {
    "redis": " ".join(REDIS_MODULES),
    "labs": """engine.labs.disk_replica engine.labs.locks.process engine.labs.views.process
    engine.labs.primary_backup.process""",
}
"""Further imports for the servers of one folder of tests; other suites must not reach them."""

_keeper: Callable[[str], Keeper] | None = None
_lock = threading.Lock()


def _keeper_with(modules: str) -> Keeper | None:
    with _lock:
        return _keeper(modules) if _keeper else None


def shared_keeper() -> Keeper | None:
    """Return the module's keeper for servers, which the first call starts; None elsewhere."""
    folder = os.environ.get("SUITE_MODULE", "").removeprefix("tests/").partition("/")[0]
    return _keeper_with(f"{SERVER_MODULES} {FOLDER_MODULES.get(folder, '')}")


def _start_keeper(stack: ExitStack, temporary: str, modules: str) -> Keeper:
    installed = [name for name in modules.split() if find_spec(name.partition(".")[0])]
    room = ["os"] * (ARGUMENT_BYTES // 3)
    path = os.pathsep.join(filter(None, [os.path.dirname(__file__), os.environ.get("PYTHONPATH")]))
    # The test may have a TMPDIR of its own.
    variables = {"PYTHONHASHSEED": "0", "PYTHONPATH": path, "TMPDIR": temporary}
    keeper = stack.enter_context(Keeper([*installed, *room], **variables))
    children = psutil.Process(keeper.pid).children
    stack.callback(eventually, lambda: not any(map(is_running, children())), "leftovers")
    return keeper


@pytest.fixture(scope="module", autouse=True)
def forked_processes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Enable `shared_keeper` and replace `subprocess.Popen`. A keeper starts at its first use."""
    mark = request.node.get_closest_marker
    programs = mark("forked_programs")
    jobs = partial(_keeper_with, " ".join([JOB_MODULES, *(programs.args if programs else ())]))
    keepers = dict.fromkeys(["mr", *(("-c", "chaos", "bench") if programs else ())], jobs)
    if any(
        request.path.is_relative_to(Path(__file__).parents[1] / name) for name in FOLDERS.split()
    ):
        keepers |= dict.fromkeys(STORE_VERBS, shared_keeper)
    elif request.path.is_relative_to(CRASH_FOLDER):
        keepers = {"crash": partial(_keeper_with, CRASH_MODULES)}
    elif not programs:
        yield
        return
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setitem(
            globals(), "_keeper", cache(partial(_start_keeper, stack, os.environ["TMPDIR"]))
        )
        if has_pidfd() and ci_or_full(ci=not mark("new_interpreters"), full=False):
            ForkingPopen.configure(keepers)
            patch.setattr(subprocess, "Popen", ForkingPopen)
        yield
