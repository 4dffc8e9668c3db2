"""`engine shards up` restarts a part whose supervisor has died, and only such a part."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import psutil
import pytest
from harness import programs
from shards.running_store import sharded_store, start
from store_checks import stopped_and_checked
from support import WATCHDOG, engine, eventually, is_running

from engine.kv.admin.supervisor_record import read_record
from engine.kv.client.store import Store
from engine.kv.store_parts import CONTROLLER
from engine.shards.deployments.store_folders import part_folder, supervisor_folder

pytestmark = pytest.mark.processes

SMALL = "--groups", "2", "--replicas", "1", "--shards", "4"
KEYS = [b"key %d" % number for number in range(20)]


def pid_in(folder: str, *, of_store: bool = False) -> int:
    """Return the pid of the supervisor of a part's folder, or of the whole store's; or 0."""
    record = read_record(supervisor_folder(folder) if of_store else folder)
    return record.pid if record and record.is_running(folder) else 0


def end_supervisor(store: str, part: int, number: int = signal.SIGKILL) -> int:
    """Signal the supervisor of a part, and return the pid of its successor."""
    path = part_folder(store, part)
    os.kill(old := eventually(lambda: pid_in(path)), number)
    return eventually(lambda: (new := pid_in(path)) != old and new, "the part's restart")


def write_all(store: str) -> None:
    with Store(store, timeout=WATCHDOG) as client:
        for key in KEYS:
            client.put(key, b"v")


def test_detached_store_restarts_dead_parts_but_not_stopped_ones(tmp_path: Path) -> None:
    with sharded_store(tmp_path / "old", *SMALL) as store:
        join = "shards", "join", "--replicas", 1, "--quota", "32M", "--cluster", store
        assert engine(*join).code == 0
        assert engine("kv", "down", "--cluster", store, "--group", "controller").code == 0
        for part, number in ((1, signal.SIGKILL), (2, signal.SIGTERM), (3, signal.SIGKILL)):
            end_supervisor(store, part, number)
        arguments = read_record(part_folder(store, 3)).arguments
        end_supervisor(store, 3)
        assert read_record(part_folder(store, 3)).arguments == arguments
        write_all(store)
        status = json.loads(engine("kv", "status", "--group", 3, "--json", "--cluster", store).out)
        assert status["replicas"][0]["quota"]["bytes"] == 32 << 20, "it has the flags of `join`"
        assert not pid_in(part_folder(store, CONTROLLER))
        log = Path(supervisor_folder(store), "up.log").read_text()
        assert "ERROR the supervisor of group 2 has ended, and is restarted" in log

        moved = str(tmp_path / "new")
        os.rename(store, moved)
        try:
            pids = [end_supervisor(moved, 2), pid_in(moved), pid_in(moved, of_store=True)]
        finally:
            assert engine("kv", "down", "--cluster", moved) == (0, "", "")
        assert not any(map(is_running, pids))


def test_part_that_cannot_start_is_retried(tmp_path: Path) -> None:
    with sharded_store(tmp_path / "store", *SMALL) as store:
        file = Path(part_folder(store, 2), "cluster.json")
        file.rename(tmp_path / "kept")
        os.kill(read_record(part_folder(store, 2)).pid, signal.SIGKILL)
        log = Path(supervisor_folder(store), "up.log")
        eventually(lambda: "has no cluster.json" in log.read_text())
        (tmp_path / "kept").rename(file)
        write_all(store)


def test_second_up_replaces_a_dead_store_supervisor(tmp_path: Path) -> None:
    with sharded_store(tmp_path / "store", *SMALL) as store:
        first = pid_in(store, of_store=True)
        start(Path(store))
        assert pid_in(store, of_store=True) == first != 0
        os.kill(first, signal.SIGKILL)
        eventually(lambda: not is_running(first))
        write_all(store)
        start(Path(store))
        end_supervisor(store, 2)


def test_foreground_store_restarts_parts_and_stops_them_at_its_end(tmp_path: Path) -> None:
    store = str(tmp_path / "store")
    with stopped_and_checked(Path(store)), programs(tmp_path) as start_program:
        up = start_program("shards", "up", "--dir", store, "--json", *SMALL)
        up.announcement()
        pids = [end_supervisor(store, 2), end_supervisor(store, CONTROLLER, signal.SIGTERM)]
        write_all(store)
        pids += [child.pid for pid in pids for child in psutil.Process(pid).children()]
        up.interrupt()
        assert up.wait() == 0
        assert not any(map(is_running, pids))
        assert list(Path(store).rglob("supervisor.json")) == []
