"""`--force-new-cluster` of the store, as processes."""

from __future__ import annotations

import asyncio
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
from curve_keys import LOOPBACK, KeyFolders
from harness import Program, programs
from store_checks import stopped_and_checked
from support import WATCHDOG, engine, eventually

from engine.errors import ConnectionFailed, EngineError, RefusedError
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client import Compacted, Store
from engine.kv.cluster_file import parse_hosts, read_cluster_file
from engine.kv.hosts.folders import create_cluster, host_folders
from engine.kv.hosts.force_new_cluster import force_new_host
from engine.kv.state.state_machine import KvStateMachine
from engine.replica import force_new_cluster
from engine.replica.bootstrap import write_first_snapshot
from engine.replica.client import AdminClient
from engine.replica.client_messages import Status
from engine.replica.config import GROUP, ReplicaConfig
from engine.storage.entries import LogEnd
from engine.storage.filesystem import LocalDirectory
from engine.storage.member_dir import create_member_dir, read_member_id
from engine.storage.segments import WalConfig

pytestmark = pytest.mark.processes

FORCE = "--force-new-cluster"


class Replicas:
    """Replicas of `engine kv serve`, by the names of their folders; a, b and c are the founders."""

    def __init__(self, folder: Path, start: Any) -> None:
        self.folder, self.start_program = folder, start
        self.ids = {name: create_member_dir(str(folder / name)) for name in "abcd"}
        self.initial = ",".join(f"{self.ids[name]}={self.socket(name, 'peers')}" for name in "abc")
        self.servers: dict[str, Program] = {}

    def socket(self, name: str, role: str) -> str:
        return f"ipc://{self.folder}/{name}/{role}"

    def start(self, names: str, *flags: str) -> Program:
        for name in names:
            initial = ("--initial", self.initial) if name != "d" else ()
            words = ("--dir", str(self.folder / name), "--segment-bytes=65536", *initial, *flags)
            self.servers[name] = self.start_program("kv", "serve", *words)
        return self.servers[names[-1]]

    def kill(self, names: str) -> None:
        for name in names:
            self.servers[name].process.send_signal(signal.SIGKILL)
            self.servers[name].wait()

    def store(self, names: str) -> Store:
        return Store([self.socket(name, "clients") for name in names], timeout=WATCHDOG)

    def status(self, name: str) -> Status:
        def fetch() -> Status | None:
            try:
                with AdminClient(self.socket(name, "admin"), timeout=1) as client:
                    return client.status()
            except ConnectionFailed:
                return None

        status = eventually(fetch, description=f"replica {name}")
        assert status is not None
        return status

    def voters(self, name: str) -> set[int]:
        return {seat.id for seat in self.status(name).seats if seat.role == "voter"}


def test_survivor_begins_a_group_that_old_members_cannot_reach(tmp_path: Path) -> None:
    with programs(tmp_path) as start:
        replicas = Replicas(tmp_path, start)
        replicas.start("abc")
        with replicas.store("abc") as store:
            lease = store.lease(600).id
            kept = store.put("kept", "1", lease=lease)
            eventually(lambda: replicas.status("a").commands == kept, description="the write on a")
            replicas.kill("a")
            lost_lease, lost = store.lease(600).id, store.put("lost", "2")

        refused = replicas.start("a", FORCE)
        assert refused.wait() == 6
        assert "has not lost its majority" in refused.stderr()

        replicas.kill("bc")
        survivor = replicas.start("a", FORCE)
        with replicas.store("a") as store:
            assert [(item.key, item.lease) for item in store.prefix("")] == [(b"kept", lease)]
            assert store.put("new", "3") > lost
            assert store.lease(600).id > lost_lease
            with pytest.raises(Compacted), store.watch("", prefix=True, after=lost) as watch:
                next(watch)
        assert "Acknowledged writes that only the members" in survivor.stderr()

        # The old majority has a later term and a longer log.
        replicas.start("bc")
        eventually(lambda: "old member refused" in survivor.stderr(), description="an old member")
        old = [replicas.servers[name] for name in "bc"]
        assert [server.wait() for server in old] == [6, 6]
        assert all(f"was replaced with {FORCE}" in server.stderr() for server in old)

        address = replicas.socket("b", "peers")  # of an old member
        replicas.start("d", "--listen", address)
        add = (f"{replicas.ids['d']}={address}", "--cluster", str(tmp_path / "a"))
        assert engine("raft", "member", "add", *add).code == 0
        voters = {replicas.status("a").member, replicas.ids["d"]}
        eventually(lambda: replicas.voters("a") == voters, description="the second voter")

        replicas.kill("a")
        restarted = replicas.start("a", FORCE)
        with replicas.store("ad") as store:
            assert [item.key for item in store.prefix("")] == [b"kept", b"new"]
        assert replicas.voters("a") == voters
        assert f"{FORCE} ignored" in restarted.stderr()


def test_up_continues_with_the_replica_that_is_left(tmp_path: Path) -> None:
    folder = str(tmp_path / "store")
    assert engine("kv", "up", "--dir", folder, FORCE).code == 3
    with stopped_and_checked(tmp_path):
        assert engine("kv", "up", "--dir", folder, "--detach").code == 0
        with Store(folder, timeout=WATCHDOG) as store:
            revision = store.put("greeting", "hello")
        cluster = resolve_cluster(folder, None)
        eventually(lambda: [one.commands for one in cluster.statuses().values()] == [revision] * 3)
        assert engine("kv", "down", "--cluster", folder).code == 0
        shutil.rmtree(tmp_path / "store/1")
        shutil.rmtree(tmp_path / "store/3/log")
        ran = engine("kv", "up", "--dir", folder, "--detach", FORCE)
        assert (ran.code, ran.out.count("(pid ")) == (0, 1)
        assert "new cluster forced" in ran.err
        assert engine("kv", "member", "add", "--cluster", folder).code == 0
        with Store(folder, timeout=WATCHDOG) as store:
            assert [item.value for item in store.prefix("")] == [b"hello"]


def test_cluster_file_lists_only_the_survivor(tmp_path: Path) -> None:
    cluster = create_cluster(str(tmp_path / "cluster"), parse_hosts("db1,db2,db3"))
    folder = host_folders(cluster)[2]
    nowhere = {replica.peers: f"ipc://{tmp_path}/nowhere" for replica in cluster.replicas}
    given = ReplicaConfig(folder, log=WalConfig(4096), via=nowhere)
    with pytest.raises(RefusedError, match="has no data"):
        force_new_host(given)
    create_member_dir(f"{folder}/data", cluster.replica(2).member)
    members = {replica.member: replica.peers for replica in cluster.replicas}
    chunks = KvStateMachine(GROUP).snapshot_chunks()
    write_first_snapshot(
        LocalDirectory(f"{folder}/data/log"), LogEnd(1, 1), members, chunks, given.log
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(force_new_cluster, "REPLY_TIMEOUT", 0)
        force_new_host(given)
    survivor = cluster.replica(2)._replace(member=read_member_id(f"{folder}/data"))
    assert survivor != cluster.replica(2)
    assert read_cluster_file(folder)[1:3] == ((survivor,), 4)


def test_client_with_the_old_member_id_learns_the_reason(tmp_path: Path) -> None:
    """The survivor's key is bound to another ID, and the other replica is lost."""
    keys = KeyFolders(tmp_path)
    keys.create("host", "application")
    keys.allow("host", host="replica", application="client")
    keys.allow("application", host="replica member=1")
    folder = str(tmp_path / "data")
    flags = ["--dir", folder, "--initial", f"{create_member_dir(folder)}=ipc://{folder}/peers"]
    with programs(tmp_path) as start:
        flags += ["--clients", LOOPBACK, "--keys", keys.path("host"), "--json"]
        survivor = start("kv", "serve", *flags)
        endpoints = f"{survivor.announcement()['clients']},ipc://{tmp_path}/lost"
        options = {"token": keys.path("application"), "timeout": 0.5}

        def names_reason(get) -> bool:
            with pytest.raises(EngineError) as raised:
                get("k")
            return "reachable" in str(raised.value) and "another member's ID" in str(raised.value)

        with Store(endpoints, **options) as store:
            eventually(lambda: names_reason(store.get))

        async def get_async(key: str) -> None:
            async with AsyncStore(endpoints, **options) as store:
                await store.get(key)

        eventually(lambda: names_reason(lambda key: asyncio.run(get_async(key))))
