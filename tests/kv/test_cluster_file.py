"""The cluster file, the folders and keys beside it, and the rules of a first start."""

from __future__ import annotations

import random
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import WATCHDOG, engine

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.admin.host_members import move_replica
from engine.kv.cluster_file import ClusterFile, HostAddress, parse_hosts, read_cluster_file
from engine.kv.hosts.first_start import (
    CHECKED,
    NEW,
    RUNNING,
    FirstStart,
    GetStartState,
    StartState,
    running_state,
)
from engine.kv.hosts.folders import create_cluster, host_folders
from engine.kv.hosts.keys import key_folder, update_allowed
from engine.kv.hosts.replica import host_replica, listen_address, read_host_folder
from engine.raft.config import RaftConfig
from engine.raft.membership import JOINING, VOTER, Configuration, Member, encode_configuration
from engine.raft.node import Raft
from engine.sansio import SECOND, Synced
from engine.storage.entries import RecoveredLog, SnapshotMarker
from engine.wire.keyring import AllowList
from engine_cmd import main as program


@pytest.fixture
def cluster(tmp_path: Path) -> ClusterFile:
    return create_cluster(str(tmp_path / "cluster"), parse_hosts("DB1, 10.0.0.2:81,[fd00:0::3]"))


def edit(cluster: ClusterFile, old: str, new: str) -> None:
    text = Path(cluster.path).read_text()
    assert old in text
    Path(cluster.path).write_text(text.replace(old, new, 1))


def test_each_folder_has_only_its_own_secret(cluster: ClusterFile) -> None:
    root = Path(cluster.folder)
    secrets = {str(path.relative_to(root)): path.read_text() for path in root.rglob("*.secret")}
    assert sorted(secrets) == [
        "10.0.0.2-81/keys/replica.secret",
        "client/keys/client.secret",
        "db1/keys/replica.secret",
        "fd00__3/keys/replica.secret",
        "keys/admin.secret",
        "reader/keys/reader.secret",
    ]
    assert len({text.split()[3] for text in secrets.values()}) == 6
    for number, folder in host_folders(cluster).items():
        assert host_replica(read_host_folder(folder)) == cluster.replica(number)
    assert read_cluster_file(cluster.folder) == cluster
    assert cluster.replica(3).admin == f"tcp://[fd00::3]:{7002}"


def test_key_is_bound_to_its_member_and_follows_a_move(cluster: ClusterFile) -> None:
    move_replica(cluster, 1, HostAddress("db9", 90))
    for folder in (cluster.folder, f"{cluster.folder}/client", *host_folders(cluster).values()):
        allowed = AllowList(f"{folder}/keys")
        assert allowed.servers_at("tcp://db1:7000", "client") == []
        (entry,) = allowed.servers_at("tcp://db9:91", "client")
        assert (entry.key, entry.member) == (cluster.replica(1).key, cluster.replica(1).member)


def test_revoked_replica_stays_revoked_and_removed_one_is_dropped(cluster: ClusterFile) -> None:
    assert program.run(["keys", "revoke", key_folder(cluster), "replica-1"]) == 0
    assert update_allowed(cluster._replace(replicas=cluster.replicas[:2]))
    roles = {entry.name: entry.role for entry in AllowList(key_folder(cluster)).entries()}
    assert roles == {
        "admin": "admin",
        "client": "client",
        "reader": "reader",
        "replica-1": "revoked",
        "replica-2": "replica",
    }


def test_listen_address_may_differ_from_the_advertised_one(cluster: ClusterFile) -> None:
    assert listen_address(cluster.replica(1)).host in ("::", "0.0.0.0")
    assert listen_address(cluster.replica(2)) == HostAddress("10.0.0.2", 81)
    edit(cluster, "port = 81", 'port = 81\nlisten = "0.0.0.0:91"')
    replica = read_cluster_file(cluster.path).replica(2)
    assert (listen_address(replica), replica.peers) == (("0.0.0.0", 91), "tcp://10.0.0.2:81")


@pytest.mark.parametrize(
    ("hosts", "message"),
    [
        ("", "is not HOST or HOST:PORT"),
        ("db1,,db2", "is not HOST or HOST:PORT"),
        ("fd00::1", "is not HOST or HOST:PORT"),
        ("tcp://db1:1", "is not HOST or HOST:PORT"),
        ("../db1", "neither a host name nor an IP address"),
        ("10.0.0.256", "neither a host name nor an IP address"),
        ("0.0.0.0", "wildcard"),
        ("db1:65534", "from 1 to 65533"),
        ("db1,db1:7002", "would share a port"),
        (",".join("abcdefghij"), "1 to 9 replicas"),
    ],
)
def test_invalid_hosts_are_refused(hosts: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse_hosts(hosts)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("version = 1", "version = 3", "has version 3"),
        ("version = 1", "", "does not begin with"),
        ('"db1"', "db1", r"not valid TOML.*line 9"),
        ('host = "db1"', 'hots = "db1"', "number 1: There is no setting 'hots'"),
        ('host = "db1"', "", "`host` is missing"),
        ('"db1"', '"db1:80"', "set it with `port`"),
        ("port = 81", 'port = "81"', "number 2: `port` must be a number"),
        ("id = 2", "id = 1", "same `id`"),
        ('key = "', 'key = "0', "not a public key"),
    ],
)
def test_mistake_in_the_file_is_named(
    cluster: ClusterFile, old: str, new: str, message: str
) -> None:
    edit(cluster, old, new)
    with pytest.raises(UsageError, match=message):
        read_cluster_file(cluster.folder)


def test_file_that_others_can_change_is_refused(cluster: ClusterFile) -> None:
    Path(cluster.path).chmod(0o666)
    with pytest.raises(RefusedError, match="chmod 644"):
        read_cluster_file(cluster.path)


def test_existing_cluster_is_not_overwritten(cluster: ClusterFile) -> None:
    assert program.run(["kv", "init", cluster.folder, "--hosts", "db1"]) == 6
    assert read_cluster_file(cluster.folder) == cluster


def test_check_before_a_restart_fails_without_the_file(cluster: ClusterFile) -> None:
    check = ("kv", "serve", "--dir", folder := host_folders(cluster)[1], "--check")
    assert engine(*check).code == 0
    Path(folder, "cluster.toml").unlink()
    assert engine(*check).code == 3


def test_replicas_are_asked_at_the_same_time(cluster: ClusterFile) -> None:
    barrier = threading.Barrier(3, timeout=WATCHDOG)
    assert list(resolve_cluster(cluster.folder).ask_all(lambda _: barrier.wait())) == [1, 2, 3]


def test_operator_waits_for_hosts_that_are_silent_at_first(
    cluster: ClusterFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = SimpleNamespace(role="leader", term=1)
    rounds = iter([{}, {}, {}, {2: leader}])
    monkeypatch.setattr(ClusterEndpoints, "statuses", lambda *_: next(rounds))
    endpoints = resolve_cluster(cluster.folder)
    with pytest.raises(ConnectionFailed, match="0 of 3 replicas"):
        endpoints.with_timeout(1e-9).wait_for_leader()
    assert endpoints.with_timeout(None).wait_for_leader()[1] is leader


# --- first start ----------------------------------------------------------------------------------


def after(stage: str, *replies: StartState, is_founder: bool = True) -> str:
    check = FirstStart((2, 3, 4), stage, is_founder=is_founder)
    for reply in replies:
        check.on_reply(reply)
    return "refused" if check.has_lost_data else check.next_stage()


def test_founder_runs_only_after_all_founders_are_checked() -> None:
    two, three = StartState(2, CHECKED), StartState(3, CHECKED)
    assert after(NEW, two, three) == NEW  # the silent one may be the last with data
    assert after(NEW, two, three, StartState(4, NEW)) == CHECKED
    assert after(NEW, two, StartState(4, RUNNING)) == "refused"
    assert after(CHECKED, two, three) == CHECKED
    assert after(CHECKED, two, three, StartState(4, NEW)) == CHECKED
    assert after(CHECKED, two, three, StartState(4, CHECKED)) == RUNNING
    assert after(CHECKED, StartState(4, RUNNING)) == RUNNING


def test_added_replica_needs_a_leader_that_a_majority_confirms() -> None:
    leader = StartState(2, RUNNING, term=5, voters=(2, 3, 4))
    follower = StartState(3, RUNNING, term=5)
    assert after(NEW, leader, is_founder=False) == NEW
    assert after(NEW, leader, follower._replace(term=6), is_founder=False) == NEW
    assert after(NEW, leader, follower, is_founder=False) == RUNNING
    assert after(NEW, leader, follower._replace(has_joined=True), is_founder=False) == "refused"


def test_leader_reports_a_joining_replica_that_has_acknowledged_entries() -> None:
    """A joining replica has no vote yet, so only the leader knows that it has run."""
    members = Configuration((Member(1, "a", VOTER), Member(2, "b", JOINING)))
    base = SnapshotMarker(1, 0, 0, encode_configuration(members))
    raft = Raft(RaftConfig(1), RecoveredLog(0, 0, base, [], [], [], None), (), random.Random(1))
    for second in range(10):
        raft.step(second * SECOND, [Synced(raft.write_ticket)])
        raft.ready()
    request = GetStartState(2)
    assert running_state(raft, request)[-2:] == (False, (1,))
    raft.role.progress[2].match = 1
    assert running_state(raft, request).has_joined
