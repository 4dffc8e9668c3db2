"""Stores that run a release before the previous one: what is refused, and the way to upgrade."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest
from harness import programs
from kv.running_cluster import cluster
from releases.installation import CURRENT, UNSUPPORTED
from shards.running_store import sharded_store
from store_checks import statuses_of
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv.client import Store
from engine.kv.format_level import CURRENT_LEVEL, FORMAT_LEVEL
from engine.replica.client import AdminClient

STEPS = "stop all replicas of the store, install this release on all their hosts, and start them"


def assert_refused(*arguments):
    ran = engine(*map(str, arguments))
    assert (ran.code, STEPS in ran.err) == (RefusedError.exit_code, True), ran


def files_in(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def processes_of(folder):
    return {number: (one.pid, len(one.seats)) for number, one in statuses_of(folder).items()}


@pytest.mark.parametrize("version", UNSUPPORTED)
def test_rolling_upgrade_is_refused_and_the_steps_work(installation, tmp_path, version):
    installation.install(version)
    with cluster(tmp_path, "--no-restart") as group:
        assert engine("kv", "put", "key", "old", "--cluster", group.dir).code == 0
        eventually(lambda: [one.commands for one in group.statuses().values()] == [1, 1, 1])
        installation.install(CURRENT)
        before = processes_of(group.dir), Path(group.dir, "cluster.json").read_text()
        assert_refused("kv", "upgrade", "--cluster", group.dir)
        assert_refused("kv", "member", "replace", 3, "--cluster", group.dir)
        assert_refused("shards", "up", "--dir", group.dir, "--detach", "--yes")
        assert_refused("kv", "serve", "--dir", f"{group.dir}/3", "--check")
        assert (processes_of(group.dir), Path(group.dir, "cluster.json").read_text()) == before

        os.kill(before[0][3][0], signal.SIGKILL)
        eventually(lambda: not os.path.exists(f"/proc/{before[0][3][0]}"))
        files = files_in(f"{group.dir}/3")
        assert_refused("kv", "serve", "--dir", f"{group.dir}/3")
        assert files_in(f"{group.dir}/3") == files

        group.down()
        group.up()
        with Store(group.dir, timeout=WATCHDOG) as store:
            store.put("expiring", "new", ttl=3600)
            assert store.get("key").value == b"old"


def test_sharded_store_is_neither_upgraded_nor_extended(installation, tmp_path):
    installation.install("lower level")
    with sharded_store(tmp_path / "store", "--replicas=1") as folder:
        installation.install(CURRENT)
        parts = Path(folder, "shards/parts.json").read_text()
        assert_refused("kv", "upgrade", "--cluster", folder)
        assert_refused("shards", "join", "--cluster", folder)
        assert_refused("shards", "up", "--dir", folder, "--groups=3", "--detach")
        assert Path(folder, "shards/parts.json").read_text() == parts


def test_client_refuses_replicas_that_would_drop_its_requests(installation, tmp_path):
    installation.install("no levels")
    with cluster(tmp_path) as group:
        with Store(group.dir, timeout=WATCHDOG) as store:
            for call in (lambda: store.put("key", "new"), lambda: store.get("key")):
                with pytest.raises(RefusedError, match=STEPS):
                    call()
        assert {one.commands for one in group.statuses().values()} == {0}


def test_new_group_has_the_current_level_without_its_last_founder(installation, tmp_path):
    """When that founder starts with an unsupported release, it gets no data until its upgrade."""
    installation.install(CURRENT)
    members = json.loads(engine("raft", "init", "a", "b", "c", "--json").out)["members"]
    initial = ",".join(
        f"{member}=ipc://{tmp_path}/{name}/peers" for name, member in members.items()
    )

    def status(name):
        with AdminClient(f"ipc://{tmp_path}/{name}/admin", timeout=WATCHDOG) as admin:
            return admin.status()

    def warnings():
        return sum(one.stderr().count(f"member {members['c']} gets no data") for one in founders)

    with programs(tmp_path) as start:
        founders = [start("kv", "serve", "--dir", name, "--initial", initial) for name in "ab"]
        eventually(lambda: all(os.path.exists(f"{name}/clients") for name in "ab"))
        with Store(
            [f"ipc://{tmp_path}/{name}/clients" for name in "ab"], timeout=WATCHDOG
        ) as store:
            store.put("first write", "v", ttl=3600)
        assert CURRENT_LEVEL in {dict(status(name).figures)[FORMAT_LEVEL] for name in "ab"}

        serve = "kv", "serve", "--dir", "c", "--initial", initial
        installation.install("no levels")
        late = start(*serve)
        eventually(lambda: os.path.exists("c/admin"))
        before = warnings()
        eventually(lambda: warnings() > before or status("c").last)
        assert status("c").last == 0
        late.kill()
        late.wait()
        installation.install(CURRENT)
        start(*serve)
        eventually(lambda: status("c").commands == 1)
