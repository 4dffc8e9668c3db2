"""Backup and recovery of a store with a cluster file. Host 1 has group 1, host 2 group 2, and host
3 the controller."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from shards.checked_store import CheckedStore
from shards.running_hosts import SHARDS, ShardedHosts, free_host, sharded_hosts
from support import engine

from engine.kv.store_parts import CONTROLLER

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ShardedHosts]:
    with sharded_hosts(tmp_path_factory.mktemp("hosts"), 3, "--replicas", "1") as running:
        yield running


@pytest.fixture
def store(hosts: ShardedHosts) -> Iterator[CheckedStore]:
    with CheckedStore(hosts.folder, SHARDS) as checked:
        checked.assign(1, 1, 2, 2)
        checked.settle()
        checked.write("saved")
        yield checked


def test_lost_group_is_restored_on_its_host(
    hosts: ShardedHosts, store: CheckedStore, tmp_path: Path
) -> None:
    """The host comes back with its old disk, which is not started again."""
    backup, saved = str(tmp_path / "backup"), dict(store.expected)
    hosts.json("shards", "backup", backup)
    assert hosts.run("shards", "restore", backup, "--group", "2").code == 6
    store.write("newer")
    hosts.stop(2)
    done = hosts.json("shards", "restore", backup, "--group", "2")
    assert [one["shard"] for one in done["shards"]] == [2, 3]
    hosts.merge(hosts.file.replicas_of(2)[0].id, 2)
    hosts.copy_cluster_file()
    hosts.start(2)
    store.expect_earlier([2, 3], saved)
    store.check()
    assert (hosts.host(2) / "data/2/log").is_dir()
    store.assign(2, 1, 1)
    store.settle()
    store.check()


def test_lost_controller_is_rebuilt_on_another_host(
    hosts: ShardedHosts, store: CheckedStore, tmp_path: Path
) -> None:
    assert hosts.run("shards", "rebuild-controller").code == 6
    hosts.stop(3)
    hosts.json("shards", "backup", str(tmp_path / "backup"))
    ran = hosts.run("shards", "rebuild-controller", "--hosts", free_host())
    assert ran.out.startswith("the shard controller is rebuilt from groups 1, 2"), ran
    hosts.copy_cluster_file()
    hosts.start_copies(hosts.file.replicas_of(CONTROLLER)[0].id)
    assert store.settle() == (1, 1, 2, 2)
    hosts.json("shards", "leave", "2", "--wait")
    hosts.json("shards", "join", "2", "--wait")
    store.check()


def test_backup_becomes_a_store_on_other_hosts(
    hosts: ShardedHosts, store: CheckedStore, tmp_path: Path
) -> None:
    backup = tmp_path / "backup"
    backup.write_text("an earlier backup")
    hosts.json("shards", "backup", str(backup), "--force")
    with closing(ShardedHosts(tmp_path)) as other:
        flags = "--dir", other.folder, "--hosts", free_host(), "--groups", "3"
        assert "engine shards serve" in engine("shards", "restore", str(backup), *flags).out
        other.start_copies(1)
        restored = CheckedStore(other.folder, SHARDS)
        restored.expected = store.expected
        restored.check()
        assert set(restored.settle()) == {1, 2, 3}
        ran = other.run("shards", "restore", str(backup), "--group", "2")
        assert (ran.code, "is a backup of another store" in ran.err) == (6, True)
