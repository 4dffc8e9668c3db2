"""Fixture that forks the store's commands in a module's tests; see `forking_popen`.

A folder of tests opts in by importing `forked_commands` in its `conftest.py`. A module whose
subject is the interpreter's own start opts out with the mark `new_interpreters`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache

import psutil
import pytest
from forking_popen import ARGUMENT_BYTES, ForkingPopen
from support import eventually, is_running

from engine.testing.chaos.keeper import Keeper
from engine.testing.temporary_store import REDIS_MODULES, REPLICA_MODULES

MODULES = (
    *REPLICA_MODULES,
    *REDIS_MODULES,
    "ctypes",
    "engine.kv.admin.lifecycle",
    "engine.kv.class_data",
    "engine.kv.class_folder",
    "engine.kv.client.store",
    "engine.kv.hosts.replica",
    "engine.shards.deployments.store_start",
    "engine.testing.chaos.keeper",
    "engine.wire.curve_server",
    "engine_cmd.main",
    "engine_cmd.raft",
    "locale",
    "pkgutil",
    "psutil",
)


@pytest.fixture(scope="module", autouse=True)
def forked_commands(request: pytest.FixtureRequest) -> Iterator[None]:
    """Replace `subprocess.Popen`. The keeper starts with the first command."""
    if sys.platform != "linux" or request.node.get_closest_marker("new_interpreters"):
        yield
        return

    @cache
    def start_keeper() -> Keeper:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", os.path.dirname(__file__), prepend=os.pathsep)
            started = stack.enter_context(Keeper([*MODULES, *["os"] * (ARGUMENT_BYTES // 3)]))
        children = psutil.Process(started.pid).children
        stack.callback(eventually, lambda: not any(map(is_running, children())), 30, "leftovers")
        return started

    def keeper() -> Keeper:
        with lock:
            return start_keeper()

    lock = threading.Lock()
    with ExitStack() as stack:
        ForkingPopen.configure(keeper)
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(subprocess, "Popen", ForkingPopen)
        yield
