"""Logs, probes and systemd notifications of real replicas and supervisors."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from harness import programs
from kv.running_cluster import Cluster
from service_manager import NotifySocket, free_ports, probe, wait_for_probe
from store_checks import stopped_and_checked
from support import WATCHDOG, engine, eventually, power_or_skip

from engine.kv.client.store import Store
from engine.storage.member_dir import create_member_dir
from engine.testing.chaos.power_loss.controller import PowerLoss

EVENT = re.compile(r"engine: \d{4}-\d\d-\d\dT[\d:.]{12}Z (INFO|WARNING|ERROR) \S.*")


def wait_for_line(log: Path, pattern: str, offset: int = 0) -> re.Match[str]:
    return eventually(
        lambda: re.search(pattern, log.read_text()[offset:]), description=f"{pattern} in {log}"
    )


# --- a cluster of `engine kv up` -----------------------------------------------------------------


class Running(NamedTuple):
    cluster: Cluster
    manager: NotifySocket
    probes: dict[int, str]

    def log(self, number: int) -> Path:
        return Path(self.cluster.dir, f"{number}.log")

    def wait_until_ready(self) -> None:
        for address in self.probes.values():
            wait_for_probe(address, "/ready", 200)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    folder = tmp_path_factory.mktemp("running")
    with NotifySocket() as manager, programs(folder) as start:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("NOTIFY_SOCKET", manager.name)
            cluster = Cluster(start, folder / "store", "--health", "0", "--snapshot-bytes", "20000")
        probes = {one["id"]: one["health"] for one in cluster.supervisor.json()["replicas"]}
        with cluster:
            yield Running(cluster, manager, probes)
            manager.clear()
        assert "STOPPING=1" in manager.fields()
        assert " INFO stopping: " in cluster.supervisor.stderr()
        assert " INFO stopping: member " in (folder / "store/1.log").read_text()


def test_only_the_supervisor_notifies_systemd(running: Running) -> None:
    running.wait_until_ready()
    running.manager.wait_for("STATUS=3 of 3 replicas run")
    assert running.manager.fields().count("READY=1") == 1
    for replica in running.cluster.supervisor.family():
        assert "NOTIFY_SOCKET" not in replica.environ()
    assert " INFO started: " in running.cluster.supervisor.stderr()


def test_all_replicas_log_the_leader_with_time_and_level(running: Running) -> None:
    leader = eventually(
        lambda: [one for one in running.cluster.statuses().values() if one.role == "leader"]
    )[0]
    for number in running.probes:
        elected = r"INFO leader elected: member \d+ (became|is the) leader in term \d+\n"
        wait_for_line(running.log(number), elected)
        announced, *events = running.log(number).read_text().splitlines()
        assert re.fullmatch(r"engine: member \d+ serves at \S+", announced)
        assert " INFO started: member " in events[0]
        assert all(map(EVENT.fullmatch, events)), events
    line = f"member {leader.member} became leader in term {leader.term}\n"
    eventually(lambda: any(line in running.log(number).read_text() for number in running.probes))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_replica_that_is_cut_off_is_healthy_but_not_ready(running: Running, role: str) -> None:
    running.wait_until_ready()
    statuses = running.cluster.statuses
    alone = eventually(lambda: [n for n, one in statuses().items() if one.role == role])[0]
    with running.cluster.stopped(*(running.probes.keys() - {alone})):
        wait_for_probe(running.probes[alone], "/ready", 503, "no leader")
        assert probe(running.probes[alone], "/health") == (200, "ok")
        ending = "stepped down" if role == "leader" else "was the leader"
        wait_for_line(running.log(alone), rf"WARNING leader lost: member \d+ {ending} in term \d")
    running.wait_until_ready()


def test_replica_that_was_away_installs_a_snapshot_and_keeps_its_port(running: Running) -> None:
    def logs() -> str:
        return "".join(running.log(n).read_text() for n in running.probes if n != away)

    def write_until_compacted() -> bool:
        store.put("k", bytes(30_000))
        return all(one.base > behind for n, one in cluster.statuses().items() if n != away)

    cluster = running.cluster
    away = min(running.probes.keys() - {cluster.leader()})
    status = eventually(lambda: cluster.statuses().get(away))
    peer, behind = f"member {status.member} at ", status.last + 10
    with Store(cluster.dir, timeout=WATCHDOG) as store:
        os.kill(cluster.supervisor.pid, signal.SIGSTOP)  # so that the replica stays down
        try:
            cluster.kill(away)
            eventually(write_until_compacted)
            eventually(lambda: logs().count(f"WARNING peer unreachable: {peer}") >= 2)
        finally:
            os.kill(cluster.supervisor.pid, signal.SIGCONT)
    running.wait_until_ready()
    eventually(lambda: logs().count(f"INFO peer reachable again: {peer}") >= 2)
    assert "INFO snapshot taken: up to entry " in logs()
    assert "INFO snapshot installed: up to entry " in running.log(away).read_text()


def test_membership_changes_are_logged(running: Running) -> None:
    assert engine("kv", "member", "add", "--cluster", running.cluster.dir).code == 0
    member = wait_for_line(running.log(1), r"INFO member added: (member \d+) at ")[1]
    address = wait_for_line(running.log(4), r"probes at http://(\S+)")[1]
    wait_for_probe(address, "/ready", 200)
    assert engine("kv", "member", "remove", "4", "--cluster", running.cluster.dir).code == 0
    wait_for_line(running.log(1), f"INFO member removed: {member} at ")


# --- one replica ---------------------------------------------------------------------------------

BLOCKING = """
# `engine` that waits for the file "loaded" while it loads, and in its loop while "stuck" exists.
import os, sys, threading
from engine.replica import process
from engine.runtime import health
from engine_cmd.main import main

def blocking(function, is_blocked):
    def call(*arguments):
        while is_blocked():
            threading.Event().wait(0.01)
        return function(*arguments)
    return call

folder = sys.argv[sys.argv.index("--dir") + 1]
health.STUCK_SECONDS = health.STALE_SECONDS = 0.5
process.recover = blocking(process.recover, lambda: not os.path.exists(f"{folder}/../loaded"))
class Stuck(process.ReplicaProcess):
    run_once = blocking(
        process.ReplicaProcess.run_once, lambda: os.path.exists(f"{folder}/../stuck")
    )
process.ReplicaProcess = Stuck
main()
"""


def test_replica_is_healthy_while_it_loads_and_without_a_leader_but_not_when_stuck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, address = create_member_dir(str(tmp_path / "a")), f"127.0.0.1:{free_ports()}"
    initial = f"{member}=ipc://{tmp_path}/a/peers,1=ipc://{tmp_path}/a/absent"
    with NotifySocket() as manager, programs(tmp_path) as start:
        monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
        monkeypatch.setenv("WATCHDOG_USEC", "200000")
        flags = ("--dir", tmp_path / "a", "--initial", initial, "--health", address, "--json")
        replica = start("kv", "serve", *flags, code=BLOCKING)
        manager.wait_for("EXTEND_TIMEOUT_USEC=", 15)  # longer than a loop may be stuck
        assert probe(address, "/health") == (200, "ok")
        assert probe(address, "/ready") == (503, "loading")
        assert "READY=1" not in manager.fields()

        (tmp_path / "loaded").touch()
        manager.wait_for("READY=1")
        manager.wait_for("STATUS=no leader")
        assert replica.announcement()["health"] == address
        wait_for_probe(address, "/health", 200)
        wait_for_probe(address, "/ready", 503, "no leader")

        def watchdog_is_not_fed() -> bool:
            manager.clear()
            manager.wait_for("STATUS=event loop blocked")
            return "WATCHDOG=1" not in manager.fields()

        (tmp_path / "stuck").touch()
        wait_for_probe(address, "/health", 503, "event loop blocked")
        eventually(watchdog_is_not_fed)

        (tmp_path / "stuck").unlink()
        manager.wait_for("WATCHDOG=1")
        replica.process.terminate()
        manager.wait_for("STOPPING=1")
        replica.succeed()


def test_bad_disk_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "disk/a"
    folder.parent.mkdir()
    initial = f"{create_member_dir(str(folder))}=ipc://{folder}/peers"
    with power_or_skip(), PowerLoss(folder.parent) as disk, programs(tmp_path) as start:
        flags = ("--initial", initial, "--health", "0", "--segment-bytes", "65536", "--json")
        with monkeypatch.context() as patch:
            for name, value in {**disk.environment(), "ENGINE_LOG_ALL": "1"}.items():
                patch.setenv(name, value)
            replica = start("raft", "serve", "--dir", folder, *flags)
        wait_for_probe(replica.announcement()["health"], "/ready", 200, "ready: leader")
        disk.delay_syncs(300)
        assert engine("raft", "submit", "a", "--cluster", str(folder)).code == 0
        wait_for_line(replica.err, r"WARNING slow fsync: took ([3-9]\d\d|\d{4,}) ms")
        disk.heal()
        disk.fail_sync()
        submit = ("raft", "submit", "b", "--cluster", str(folder), "--timeout", "0.5")
        eventually(lambda: engine(*submit).code and not replica.running, description="its exit")
        assert replica.wait() == 1
        assert re.search(r"ERROR stopping: member \d+ has failed: ", replica.stderr())


@pytest.mark.parametrize(
    ("verb", "value", "error"),
    [
        ("kv serve", "http://a", "is neither PORT nor HOST:PORT for health probes"),
        ("kv up", "db1:80", "is not an IP address"),
        ("shards up", "65500", "There is no port 65600 for health probes"),
    ],
)
def test_invalid_address_is_a_usage_error(
    verb: str, value: str, error: str, tmp_path: Path
) -> None:
    ran = engine(*verb.split(), "--dir", str(tmp_path / "s"), "--health", value)
    assert ran.code == 2
    assert error in ran.err
    assert not list(tmp_path.iterdir())


# --- a sharded store -----------------------------------------------------------------------------


def test_sharded_store_has_probes_and_notifies_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with NotifySocket() as manager, programs(tmp_path) as start:
        monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
        flags = ("--groups", "1", "--replicas", "1", "--health", "0", "--json")
        up = start("shards", "up", "--dir", tmp_path / "s", *flags)
        with stopped_and_checked(tmp_path / "s"):
            manager.wait_for("READY=1")
            probes = up.json()["health"]
            assert probes.keys() == {"1", "controller"}
            for (address,) in probes.values():
                wait_for_probe(address, "/ready", 200)
            children = psutil.Process(up.pid).children(recursive=True)
            assert not [child for child in children if "NOTIFY_SOCKET" in child.environ()]
            up.process.terminate()
            up.succeed()
        assert "STOPPING=1" in manager.fields()
