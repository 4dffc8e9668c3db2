"""The cluster file of a sharded store and the folders of its hosts, without running replicas."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from shards.running_hosts import free_host

from engine.errors import RefusedError, UsageError
from engine.kv.cluster_file import ClusterFile, parse_hosts, read_cluster_file
from engine.kv.hosts.data import needs_first_start, run_first_start
from engine.kv.hosts.folders import create_cluster, host_folders, new_group
from engine.kv.hosts.replica import host_config, host_replica, read_host_folder
from engine.kv.store_parts import CONTROLLER
from engine.replica.config import ReplicaConfig
from engine.shards.deployments.host_deployment import HostDeployment
from engine.shards.deployments.host_store import create_store
from engine.shards.deployments.host_supervisor import find_replicas
from engine_cmd import main as program


@pytest.fixture
def cluster(tmp_path: Path) -> ClusterFile:
    return create_store(str(tmp_path / "cluster"), parse_hosts("db1,db2,db3"), 2, 0, 4)


def layout(cluster: ClusterFile) -> dict[int, str]:
    parts = (*cluster.groups, CONTROLLER)
    return {n: " ".join(str(one.address) for one in cluster.replicas_of(n)) for n in parts}


def test_only_a_sharded_store_has_version_2(cluster: ClusterFile, tmp_path: Path) -> None:
    assert read_cluster_file(cluster.folder) == cluster
    assert "\nversion = 2\n" in Path(cluster.path).read_text()
    plain = Path(create_cluster(str(tmp_path / "plain"), parse_hosts("db1")).path).read_text()
    assert "\nversion = 1\n" in plain
    assert "group" not in plain


def test_host_has_only_the_secrets_of_its_replicas(cluster: ClusterFile) -> None:
    secrets = sorted(path.name for path in Path(cluster.folder, "db2").rglob("*.secret"))
    assert secrets == ["replica-2.secret", "replica-5.secret", "replica-8.secret"]
    assert layout(cluster) == {
        1: "db1:7000 db2:7000 db3:7000",
        2: "db1:7003 db2:7003 db3:7003",
        CONTROLLER: "db1:7006 db2:7006 db3:7006",
    }


def test_parts_take_the_hosts_in_turn(tmp_path: Path) -> None:
    hosts = parse_hosts("a,b,c,d,e,f,g,h,i,i:7004", is_one_group=False)
    assert layout(create_store(str(tmp_path / "cluster"), hosts, 2, 5, 4)) == {
        1: "a:7000 b:7000 c:7000 d:7000 e:7000",
        2: "f:7000 g:7000 h:7000 i:7000 i:7004",
        CONTROLLER: "a:7003 b:7003 c:7003",
    }


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--hosts a,b --replicas 3", "needs as many hosts"),
        ("--hosts a,b,c,d --replicas 1", "d:7000 would have no replica"),
        ("--hosts a,a", "would share a port"),
        ("--hosts a:65530", "is a number from 1 to 65533"),
        ("--hosts a --groups 5 --shards 4", "at least as many --shards"),
        ("--hosts a --groups 0", "not a number from 1"),
    ],
)
def test_impossible_layout_creates_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: str, message: str
) -> None:
    assert program.run(["shards", "init", str(tmp_path / "cluster"), *flags.split()]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("group = 1\n", "", "number 1: `group` is missing"),
        ("group = 2", "group = 0", 'positive number or "controller"'),
        ('"controller"', '"controllers"', 'positive number or "controller"'),
        ('"controller"', "3", "no controller"),
        ("port = 7003", "port = 7002", "would share a port"),
        ("version = 2", "version = 1", "no setting 'next_group'"),
    ],
)
def test_mistake_in_the_file_is_named(
    cluster: ClusterFile, old: str, new: str, message: str
) -> None:
    Path(cluster.path).write_text(Path(cluster.path).read_text().replace(old, new))
    with pytest.raises(UsageError, match=message):
        read_cluster_file(cluster.folder)


@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        ("--listen tcp://127.0.0.1:1", 2, "has several replicas"),
        ("--redis-cluster", 2, "only valid with --redis"),
        ("--replica 2", 6, "has no replica with the key in"),
        ("--force-new-cluster", 6, "only for a store with a single group"),
    ],
)
def test_flag_that_does_not_fit_a_host_is_refused(
    cluster: ClusterFile, capsys: pytest.CaptureFixture[str], flags: str, code: int, message: str
) -> None:
    assert program.run(["kv", "serve", "--dir", f"{cluster.folder}/db1", *flags.split()]) == code
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("command", ["shards up --dir", "shards down --cluster", "kv up --dir"])
def test_command_for_a_local_store_starts_nothing(
    cluster: ClusterFile, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    assert program.run([*command.split(), cluster.folder]) == 6
    assert "belongs to a store on several hosts" in capsys.readouterr().err
    assert not Path(cluster.folder, "shards").exists()


def test_foreign_key_is_named_and_the_others_run(cluster: ClusterFile, tmp_path: Path) -> None:
    other = create_store(str(tmp_path / "other"), parse_hosts("db1,db2,db3"), 2, 0, 4)
    for path in Path(other.folder, "db1/keys").glob("replica-4.*"):
        shutil.copy(path, f"{cluster.folder}/db1/keys")
    replicas, (error,) = find_replicas(read_host_folder(f"{cluster.folder}/db1"))
    assert list(replicas) == [1, 7]
    assert "db1/keys/replica-4.secret" in str(error)


def test_number_of_a_removed_group_stays_used(cluster: ClusterFile) -> None:
    with new_group(cluster, 3, parse_hosts("db1,db4")) as grown:
        assert layout(grown)[3] == "db1:7009 db4:7000"
    assert read_cluster_file(f"{cluster.folder}/client").replicas == grown.replicas
    HostDeployment(grown, {}).remove_group(3)
    assert read_cluster_file(cluster.folder) == cluster._replace(next_id=12, next_group=4)


def test_failed_change_leaves_no_folder(cluster: ClusterFile) -> None:
    before = sorted(Path(cluster.folder).iterdir())
    with pytest.raises(KeyboardInterrupt), new_group(cluster, 2):
        raise KeyboardInterrupt
    assert sorted(Path(cluster.folder).iterdir()) == before
    assert read_cluster_file(cluster.folder) == cluster


@pytest.mark.parametrize(("source", "message"), [("2", "another group"), ("", "is incomplete")])
def test_wrong_first_snapshot_is_refused(tmp_path: Path, source: str, message: str) -> None:
    created = create_store(str(tmp_path / "cluster"), parse_hosts(free_host()), 2, 0, 4)
    cluster = read_host_folder(folder := host_folders(created)[1])
    (snapshot,) = Path(folder, "initial/1").iterdir()
    snapshot.unlink()
    if source:
        shutil.copy(Path(folder, "initial", source, snapshot.name), snapshot)
    replica = host_replica(cluster, 1)
    config = host_config(cluster, replica, ReplicaConfig(folder))
    assert needs_first_start(config, replica)
    with pytest.raises(RefusedError, match=message):
        run_first_start(lambda: cluster, replica.member, config, pytest.fail)
