"""Fixture that forks the servers of a test module from one keeper, which saves their imports.

A folder of tests opts in by importing `keeper_of_module` in its `conftest.py`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from engine.testing.chaos.keeper import Keeper
from engine.testing.temporary_store import REPLICA_MODULES

MODULES = (
    *REPLICA_MODULES,
    "engine.kv.class_data",
    "engine.kv.class_folder",
    "engine.labs.disk_replica",
    "engine.labs.locks.process",
    "engine.labs.primary_backup.process",
    "engine.labs.views.process",
    "engine.shards.group.request_handler",
    "engine.testing.chaos.failpoint_hooks",
    "engine.testing.chaos.proxy.connection",
    "engine_cmd.raft",
    "locale",
    "msgpack",
    "pkgutil",
)
_lock = threading.Lock()
_keepers: list[Keeper] | None = None


def shared_keeper() -> Keeper | None:
    """Return the module's keeper, which the first call starts; None without the fixture."""
    with _lock:
        if _keepers == []:
            _keepers.append(Keeper(MODULES))
        return _keepers[0] if _keepers else None


@pytest.fixture(scope="module", autouse=True)
def keeper_of_module() -> Iterator[None]:
    """Enable `shared_keeper`, and end the keeper after the module's last test."""
    global _keepers
    started = _keepers = []
    yield
    _keepers = None
    for keeper in started:
        keeper.close()
