"""`engine shards backup` and `engine shards restore`, while shards move between groups."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import cycle
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
from shards.memory_groups import adopt, first_configurations, keys_of, run_writes
from shards.running_store import connect_controller, move_shard, sharded_store
from store_checks import stopped_and_checked
from support import WATCHDOG, engine

from engine.errors import DamagedData
from engine.kv import commands as c
from engine.kv.admin.backup import NewCluster, open_backup
from engine.kv.admin.cluster_control import supervisor_pid
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.kv.cluster_file import read_cluster_file
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND
from engine.shards.admin.backup import ShardCollector, read_configuration, read_shards, save
from engine.shards.admin.restore import restore
from engine.shards.deployments.store_folders import group_numbers
from engine.shards.group.group_snapshot import encode_group
from engine.shards.group.group_state import GroupState
from engine.storage.filesystem import LocalDirectory
from engine.storage.result_file import ResultFile
from engine.storage.snapshots import SnapshotStore, read_file_chunks

SHARDS = 4
LEASE_SECONDS = 10_000.0

pytestmark = pytest.mark.processes


def read_backup(path: Path) -> dict[int, KvStateMachine]:
    """Return the state of each shard in a backup."""
    file, header = open_backup(str(path))
    with closing(file):
        found = {}
        for shard, chunks in read_shards(file, header):
            found[shard] = KvStateMachine()
            found[shard].restore(chunks)
        return found


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the folder of a store with two groups."""
    folder = tmp_path_factory.mktemp("s") / "store"
    flags = ("--groups", "2", "--replicas", "1", "--shards", str(SHARDS))
    with sharded_store(folder, *flags) as path:
        yield path


@pytest.fixture(scope="module")
def backup(store: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a backup of a store with a key in each shard."""
    path = tmp_path_factory.mktemp("b") / "backup"
    with Store(store, timeout=WATCHDOG) as client:
        for shard in range(SHARDS):
            client.put(*keys_of(shard, SHARDS, 1), b"v")
    save(store, ResultFile("FILE", str(path)))
    return path


@contextmanager
def moving_shards(folder: str) -> Iterator[None]:
    """Move one shard after another between the groups during the block."""
    stopped, errors = Event(), []

    def move() -> None:
        try:
            for number in cycle(range(2 * SHARDS)):
                if stopped.is_set():
                    return
                move_shard(folder, number % SHARDS, 1 + number // SHARDS)
        except BaseException as error:
            errors.append(error)

    thread = Thread(target=move)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    assert not errors, errors


def test_moving_shards_are_saved_once(store: str, tmp_path: Path) -> None:
    """Each backup has all writes that were acknowledged before it, and at most later ones."""
    keys = [key for shard in range(SHARDS) for key in keys_of(shard, SHARDS, 5)]
    with Store(store, timeout=WATCHDOG) as client, moving_shards(store):
        for number in range(8):
            for key in keys:
                client.put(key, b"%d" % number)
            path = tmp_path / f"backup-{number}"
            assert save(store, ResultFile("FILE", str(path))).shards == SHARDS
            found = read_backup(path)
            assert sorted(found) == [*range(SHARDS)]
            values = [one.key_table.value(key) for key in keys for one in found.values()]
            assert sorted(filter(None, values)) == [b"%d" % number] * len(keys)
    assert sorted(os.listdir(tmp_path)) == [f"backup-{number}" for number in range(8)]


def test_restored_store_has_everything(store: str, tmp_path: Path) -> None:
    """The new store has another number of groups. Its revisions and leases continue after those of
    the old one."""
    path, folder = tmp_path / "backup", tmp_path / "new"
    limits: list[int | None] = [None, 5000, *[None] * 8]
    with Store(store, timeout=WATCHDOG) as client:
        client.run(operations.configure(limits))
        lease = client.lease(LEASE_SECONDS)
        for number in range(100):
            client.put(f"k{number}", "v" * number, lease=lease.id if number % 2 else 0)
        last = max(client.put(f"k{number}", "v" * number) for number in (0, 2, 4, 6, 8))
        before, before_limits = [*client.range()], client.run(operations.limits())
    ran = engine("shards", "backup", str(path), "--cluster", store)
    assert ran == (0, f"{SHARDS} shards, {path.stat().st_size} bytes\n", "")
    ran = engine(
        "shards", "restore", str(path), "--dir", str(folder), "--groups", "3", "--replicas", "1"
    )
    assert ran == (0, f"engine shards up --dir {folder}\n", "")
    with sharded_store(folder) as new, Store(new, timeout=WATCHDOG) as client:
        assert [*client.range()] == before
        assert client.run(operations.limits()) == before_limits
        assert before_limits[1] == 5000
        ttl, left, keys = client.run(operations.lease_time_to_live(lease.id))
        assert (ttl, keys) == (LEASE_SECONDS, 50)
        assert LEASE_SECONDS / 2 < left <= LEASE_SECONDS
        assert client.put("k0", "v") > 1000 * last
        with connect_controller(new) as controller:
            configuration = controller.query()
        assert (configuration.number, set(configuration.owners)) == (0, {1, 2, 3})
        move_shard(new, 0, configuration.owners[0] % 3 + 1)
        assert len([*client.range()]) == len(before)


# --- refused and damaged files --------------------------------------------------------------------


def check_error(code: int, text: str, *words: object) -> None:
    """Check that a command fails with one sentence."""
    ran = engine(*map(str, words))
    assert (ran.code, ran.out) == (code, ""), ran
    assert ran.err.startswith("engine: ")
    assert ran.err.count("\n") == 1
    assert text in ran.err


@pytest.mark.parametrize("name", ["folder", "shards/2", "shards/controllers", "endpoints"])
def test_kv_backup_and_restore_cover_the_whole_store(
    store: str, backup: Path, tmp_path: Path, name: str
) -> None:
    cluster = store if name == "folder" else f"{store}/{name}"
    if name == "endpoints":
        cluster = ",".join(replica.admin for replica in load_cluster(f"{store}/shards/2"))
    file, new = tmp_path / "file", tmp_path / "new"
    ran = engine("kv", "backup", file, "--cluster", cluster, "--timeout", WATCHDOG)
    assert ran.out.startswith(f"{SHARDS} shards, "), ran
    assert sorted(read_backup(file)) == [*range(SHARDS)]
    if name == "folder":
        ran = engine("kv", "restore", file, "--dir", new, "--groups", 3, "--replicas", 1)
        assert ran.out == f"engine shards up --dir {new}\n"
        assert group_numbers(str(new)) == [1, 2, 3]
        hosts = tmp_path / "hosts"
        assert engine("kv", "restore", file, "--dir", hosts, "--hosts", "db1,db2").code == 0
        assert read_cluster_file(str(hosts)).groups == [1, 2]
        check_error(6, "stop `serve` on each host", "kv", "down", "--cluster", hosts)


def test_shards_backup_and_restore_accept_a_plain_store(tmp_path: Path) -> None:
    plain, file, new = tmp_path / "plain", tmp_path / "file", tmp_path / "new"
    with stopped_and_checked(plain):
        assert engine("kv", "up", "--dir", plain, "--replicas", 1, "--detach").code == 0
        assert engine("shards", "backup", file, "--cluster", plain).out.startswith("revision 0, ")
    check_error(2, "without --groups", "shards", "restore", file, "--dir", new, "--groups", 2)
    assert engine("shards", "restore", file, "--dir", new).out == f"engine kv up --dir {new}\n"


def test_kv_member_does_not_choose_a_group(store: str) -> None:
    for words in (["add"], ["lead"], ["replace", 1], ["remove", 1]):
        check_error(
            2, "--group N, or --group controller", "kv", "member", *words, "--cluster", store
        )
    lines = engine("kv", "member", "list", "--cluster", store).out.splitlines()
    assert {line.split("\t")[2] for line in lines} == {"group 1", "group 2", "controller"}


def test_wrong_files_and_folders_are_refused(store: str, backup: Path, tmp_path: Path) -> None:
    check_error(6, "exists: name another file", "shards", "backup", backup, "--cluster", store)
    check_error(6, "name a new folder", "shards", "restore", backup, "--dir", store)
    check_error(2, "there is no folder", "shards", "backup", tmp_path / "no/f", "--cluster", store)
    file = tmp_path / "f"
    check_error(3, "has no store", "shards", "backup", file, "--cluster", tmp_path)
    assert os.listdir(tmp_path) == []


def test_damaged_backup_creates_nothing(backup: Path, tmp_path: Path) -> None:
    whole, bad, new = backup.read_bytes(), tmp_path / "bad", tmp_path / "new"
    for position in range(0, len(whole), 97):
        bad.write_bytes(whole[:position])
        with pytest.raises(DamagedData):
            restore(str(bad), str(new))
        bad.write_bytes(whole[:position] + bytes([whole[position] ^ 4]) + whole[position + 1 :])
        with pytest.raises(DamagedData):
            restore(str(bad), str(new))
    assert not new.exists()
    check_error(1, f"{bad}: damaged at byte", "shards", "restore", bad, "--dir", new)
    check_error(3, "does not exist", "shards", "restore", tmp_path / "none", "--dir", new)


def test_interrupted_restore_cannot_be_started(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last file that a restore writes is the one without which nothing starts."""
    folder, finish = tmp_path / "new", NewCluster.finish

    def finish_others(cluster: NewCluster) -> None:
        if cluster.replicas[0].folder == str(folder / "1"):
            raise KeyboardInterrupt
        finish(cluster)

    monkeypatch.setattr(NewCluster, "finish", finish_others)
    with pytest.raises(KeyboardInterrupt):
        restore(str(backup), str(folder), replica_count=1)
    check_error(4, "a restore was interrupted", "shards", "up", "--detach", "--dir", folder)
    check_error(3, "No store is up", "shards", "down", "--cluster", folder)
    for group in (folder / "shards").iterdir():
        assert supervisor_pid(str(group)) == 0


def copy_shards(backup: Path, folder: Path, shards: list[int]) -> Path:
    """Write another backup with these shards, in this order."""
    file, header = open_backup(str(backup))
    with closing(file), closing(LocalDirectory(str(folder))) as directory:
        head, *chunks = read_file_chunks(file, header)
        starts = [number for number, chunk in enumerate(chunks) if chunk[0] == 33]
        parts = [chunks[begin:end] for begin, end in zip(starts, [*starts[1:], -1], strict=True)]
        writer = SnapshotStore(directory, 1).writer(0, 0, b"")
        for chunk in [head, *[chunk for shard in shards for chunk in parts[shard]], chunks[-1]]:
            writer.write(chunk)
        return folder / writer.finish().name


@pytest.mark.parametrize(
    ("shards", "why"),
    [([0, 1, 3], "1 of 4 shards are missing"), ([0, 1, 2, 2], "is not expected")],
    ids=["missing", "twice"],
)
def test_incomplete_backup_is_refused(
    backup: Path, tmp_path: Path, shards: list[int], why: str
) -> None:
    complete = copy_shards(backup, tmp_path, [0, 1, 2, 3])
    assert sorted(read_backup(complete)) == [*range(SHARDS)]
    incomplete = copy_shards(backup, tmp_path, shards)
    with pytest.raises(DamagedData, match=why):
        restore(str(incomplete), str(tmp_path / "new"))
    assert not (tmp_path / "new").exists()


# --- snapshots of groups --------------------------------------------------------------------------


def group_with_writes(time: int, count: int) -> GroupState:
    """Return a group that serves two shards, the first of which has this number of writes."""
    state = GroupState(1, 1, 2)
    adopt(state, first_configurations(2, 1))
    for key in keys_of(0, 2, count):
        run_writes(state, 0, c.lease_grant(60_000), c.put(key, b"v"), time=time)
    run_writes(state, 1, c.put(*keys_of(1, 2, 1), b"v"), time=time + 10 * SECOND)
    return state


def collect(state: GroupState, missing: dict[int, int]) -> tuple[dict[int, int], list[Any]]:
    written: list[bytes] = []
    collector = ShardCollector(written.append, missing)
    collector.add_group(iter([chunk for chunk in encode_group(state) if chunk]))
    return collector.missing, written


def test_old_state_of_a_shard_is_left_out() -> None:
    """A leader that was replaced may still have a shard that was changed or moved since."""
    state = group_with_writes(SECOND, 3)
    missing, written = collect(state, {0: 4, 1: 1})
    assert missing == {0: 4}
    assert [chunk[0] for chunk in written if chunk[0] == 33] == [33]
    assert collect(state, {0: 3, 1: 1})[0] == {}
    assert collect(state, {}) == ({}, [])


def test_leases_lose_the_time_without_requests() -> None:
    """A shard without requests has the time of its last one, but its leases go on."""
    _, written = collect(group_with_writes(SECOND, 1), {0: 0})
    machine = KvStateMachine()
    machine.restore(written[1:])
    (lease,) = machine.leases.by_id.values()
    assert lease.remaining(machine.time) == 50_000


def test_configuration_of_the_old_store_is_saved(backup: Path) -> None:
    file, header = open_backup(str(backup))
    with closing(file):
        assert sorted(read_configuration(file, header).groups) == [1, 2]
