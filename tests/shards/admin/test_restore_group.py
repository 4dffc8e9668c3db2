"""`engine shards restore --group` in a local folder."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kv.effects import AS_PYTHON, import_records, sample
from shards.checked_store import CheckedStore
from shards.memory_groups import MemoryNetwork, endpoints, keys_of
from shards.running_store import Commands, sharded_store, start
from support import WATCHDOG, engine, eventually

from engine.errors import ConnectionFailed, NotFoundError
from engine.kv.admin.cluster_control import stop_cluster
from engine.kv.client import Compacted, operations
from engine.kv.locks.fenced import FencedLock
from engine.kv.state.state_machine import KvStateMachine
from engine.shards.admin import restore_group
from engine.shards.admin.backup import save
from engine.shards.admin.group_reports import ask_groups
from engine.shards.admin.restore import restore
from engine.shards.configurations import assign_shard, renew_group
from engine.shards.deployments.first_snapshots import first_state
from engine.shards.deployments.local_store import endpoints_of, stop_stores
from engine.shards.deployments.store_process import is_running
from engine.shards.group.group_snapshot import encode_group
from engine.shards.messages import GetTakeovers
from engine.shards.registry import Registry
from engine.storage.filesystem import LocalDirectory
from engine.storage.result_file import ResultFile
from engine.storage.snapshots import SnapshotStore

SHARDS = 6

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CheckedStore]:
    flags = "--groups", "3", "--replicas", "1", "--shards", str(SHARDS)
    with sharded_store(tmp_path_factory.mktemp("s") / "store", *flags) as folder:
        yield CheckedStore(folder, SHARDS)


@pytest.fixture
def store(running: CheckedStore, tmp_path: Path) -> Iterator[CheckedStore]:
    """Return a store with two shards in each group, whose backup is in `tmp_path`."""
    running.assign(1, 1, 2, 2, 3, 3)
    running.settle()
    running.write(f"backup of {tmp_path.name}")
    save(running.location, ResultFile("FILE", str(tmp_path / "backup")))
    with running:
        yield running


@pytest.fixture
def shards(store: CheckedStore, capsys: pytest.CaptureFixture[str]) -> Commands:
    return Commands(store.location, capsys)


def sources(done: Any) -> dict[int, tuple[int, int | None]]:
    return {one["shard"]: (one["group"], one["from_group"]) for one in done["shards"]}


def test_lost_shards_come_from_their_newest_copies(
    store: CheckedStore, shards: Commands, tmp_path: Path
) -> None:
    """Since the backup, group 2 has got shard 0 and given away shard 2. When it is lost, shard 1
    was handed over to it, shard 3 is to leave it, and shard 4 is to come to it."""
    saved, group = dict(store.expected), Path(store.location, "shards/2")
    store.assign(2, 1, 3)
    store.settle()
    store.write("newer")
    stop_cluster(str(group))
    shutil.rmtree(group)
    store.freeze(1, 1, 2)
    store.assign(2, 2, 3, 1, 2)
    ran = shards.run("restore", str(tmp_path / "backup"), "--group", "2")
    assert re.fullmatch(
        "group 2 is restored\n"
        r"shards 0, 3: from the backup; writes after 20\d\d-\d\d-\d\dT\d\d:\d\d:\d\dZ are lost\n"
        "shard 1: from the copy that group 1 had from a move; later writes are lost\n"
        "these shards also have their old quota: if it has changed, set it again\n",
        ran.out,
    ), ran
    store.expect_earlier([0, 3], saved)
    store.check()
    assert store.settle() == (2, 2, 3, 1, 2, 3)
    store.check()


def test_connected_client_goes_on_with_greater_revisions_and_tokens(
    store: CheckedStore, shards: Commands, tmp_path: Path
) -> None:
    saved, (key,) = dict(store.expected), keys_of(2, SHARDS, 1)
    with store.connect() as client:
        with FencedLock(client, key.decode(), ttl=3600) as token:
            revision = client.put(key, "lost")
        watch, (lease, _) = client.watch(key), client.run(operations.lease_grant(3600))
        stop_cluster(f"{store.location}/shards/2")
        shutil.rmtree(f"{store.location}/shards/2/1/log")
        done = shards.json("restore", str(tmp_path / "backup"), "--group", "2")
        assert sources(done) == {2: (2, None), 3: (2, None)}
        assert Path(done["former"][0], "cluster.json").exists()
        assert client.put(key, saved[key]) > revision
        with pytest.raises(Compacted):
            watch.wait(WATCHDOG)
        with FencedLock(client, key.decode(), ttl=3600) as later:
            assert later > token
        with pytest.raises(NotFoundError, match=r"exists in only 4 of 6 shards.*revoke it"):
            client.run(operations.lease_time_to_live(lease))
        client.run(operations.lease_revoke(lease))
        assert lease not in [one.id for one in client.leases()]
    store.check()


def test_restored_group_has_its_containers(
    store: CheckedStore, shards: Commands, tmp_path: Path
) -> None:
    key = "{" + keys_of(2, SHARDS, 1)[0].decode() + "}scores"
    with store.connect() as client:
        import_records(client, sample(key, "zset", ttl=3600))
        save(store.location, ResultFile("FILE", str(tmp_path / "later")))
        stop_cluster(f"{store.location}/shards/2")
        shutil.rmtree(f"{store.location}/shards/2")
        shards.json("restore", str(tmp_path / "later"), "--group", "2")
        assert client.members(key) == AS_PYTHON["zset"]
        client.run(operations.lease_revoke(next(client.prefix(key)).lease))
        assert client.members(key) is None
    store.check()


def test_old_disks_never_serve_again(store: CheckedStore, shards: Commands, tmp_path: Path) -> None:
    group, old, new = Path(store.location, "shards/3"), tmp_path / "old", tmp_path / "new"
    stop_cluster(str(group))
    group.rename(old)
    shards.json("restore", str(tmp_path / "backup"), "--group", "3")
    store.write("after the restore")
    stop_cluster(str(group))
    group.rename(new)
    old.rename(group)
    ran = engine("shards", "up", "--detach", "--dir", store.location)
    assert (ran.code, "restore FILE --group 3" in ran.err) == (6, True)
    assert not is_running(str(group))
    group.rename(old)
    new.rename(group)
    start(Path(store.location))
    stop_cluster(str(group))
    group.rename(new)  # a folder does not start while another one is in its place
    try:
        ran = engine("kv", "up", "--detach", "--only", "--dir", str(old))
        new.rename(group)
        assert ran.code == 0, ran

        def is_retired() -> bool:
            report = ask_groups({3: endpoints_of(str(old)).clients})[3]
            states = {one.state for one in report.shards.shards} if report else set()
            return states == {"frozen"}

        eventually(is_retired)
        start(Path(store.location))
        store.assign(3, 1, 2, 2, 1, 3)
        store.settle()
        store.check()
    finally:
        stop_cluster(str(old))


def test_two_groups_of_a_stopped_store_are_restored_together(
    store: CheckedStore, shards: Commands, tmp_path: Path
) -> None:
    """Group 1 shares its folder with the store, and with the backup."""
    root, saved = Path(store.location), dict(store.expected)
    backup = str(shutil.copy(tmp_path / "backup", root))
    store.write("newer")
    stop_stores(store.location)
    shutil.rmtree(root / "1")
    (root / "cluster.json").unlink()
    shutil.rmtree(root / "shards/3")
    ran = shards.run("restore", backup, "--group", "1")
    assert (ran.code, "with a further --group 3" in ran.err) == (4, True)
    done = shards.json("restore", backup, "--group", "1", "--group", "3")
    assert sources(done) == {0: (1, None), 1: (1, None), 4: (3, None), 5: (3, None)}
    assert not any(is_running(str(path)) for path in (root, *root.glob("shards/*/")))
    start(root)
    store.expect_earlier([0, 1, 4, 5], saved)
    store.check()


def test_swapped_folders_are_not_restored_but_a_wrong_backup_is_corrected(
    store: CheckedStore, shards: Commands, tmp_path: Path
) -> None:
    def swap() -> None:
        aside = second.rename(tmp_path / "aside")
        third.rename(second)
        aside.rename(third)

    second, third = Path(store.location, "shards/2"), Path(store.location, "shards/3")
    wrong, right = str(tmp_path / "backup"), str(tmp_path / "right")
    store.write("newer")
    save(store.location, ResultFile("FILE", right))
    stop_stores(store.location)
    swap()
    ran = shards.run("restore", wrong, "--group", "2", "--group", "3")
    swap()
    assert (ran.code, f"of group 2 from {third} to {second}" in ran.err) == (6, True), ran
    shutil.rmtree(second)
    shards.json("restore", wrong, "--group", "2")
    ran = shards.run("restore", right, "--group", "2")
    assert (ran.code, f"rename {second}/cluster.json" in ran.err) == (6, True), ran
    (second / "cluster.json").rename(second / "wrong.json")
    shards.json("restore", right, "--group", "2")
    start(Path(store.location))
    store.check()


def test_refusals_change_nothing(store: CheckedStore, shards: Commands, tmp_path: Path) -> None:
    def check(code: int, text: str, file: str, *flags: str) -> None:
        ran = shards.run("restore", str(tmp_path / file), *flags)
        assert (ran.code, text in ran.err, ran.err.count("\n")) == (code, True, 1), ran

    before, group = shards.json("query"), Path(store.location, "shards/2")
    store.write("newer")
    restore(str(tmp_path / "backup"), str(tmp_path / "other"), 1, 1)
    with sharded_store(tmp_path / "other") as other:
        save(other, ResultFile("FILE", str(tmp_path / "foreign")))
    check(6, "is a backup of another store", "foreign", "--group", "2")
    check(6, "Group 2 of", "foreign", "--group", "2", "--force")
    check(2, "--replicas", "backup", "--replicas", "0")
    check(3, "has no group 7", "backup", "--group", "7")
    check(2, "omit --hosts", "backup", "--group", "2", "--hosts", "localhost")
    group.rename(tmp_path / "moved")
    try:
        check(6, "still runs outside", "backup", "--group", "2")
    finally:
        (tmp_path / "moved").rename(group)
    stop_cluster(str(group))
    check(6, "is intact", "backup", "--group", "2")
    earlier = (tmp_path / "backup").read_bytes()
    ran = shards.run("backup", str(tmp_path / "backup"), "--force", "--timeout", "0.5")
    assert (ran.code, "No group serves shards 2-3" in ran.err) == (4, True), ran
    assert (tmp_path / "backup").read_bytes() == earlier
    start(Path(store.location))
    assert shards.json("query") == before
    store.check()


def test_interrupted_restore_can_be_repeated(
    store: CheckedStore, shards: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise ConnectionFailed("Interrupted.")

    stop_cluster(f"{store.location}/shards/2")
    shutil.rmtree(f"{store.location}/shards/2")
    words = "restore", str(tmp_path / "backup"), "--group", "2"
    with monkeypatch.context() as patch:
        patch.setattr(restore_group.GroupWriter, "finish", fail)
        assert shards.run(*words).code == 4
    assert shards.run("up", "--detach").code != 0
    assert sources(shards.json(*words)) == {2: (2, None), 3: (2, None)}
    store.check()


def test_only_a_complete_copy_of_an_arriving_shard_is_used(tmp_path: Path) -> None:
    network = MemoryNetwork(1, 2, part_bytes=1)
    network.join(1)
    network.settle()
    for key in keys_of(0, 1, 20):
        network.write(key, b"v")
    network.join(2)
    network.change(assign_shard, 0, 2)
    receiver, found = network.groups[2].state, set()

    def has_arrived() -> bool:
        if 0 in receiver.arriving:
            found.add(len(read_copy()))
        return 0 in receiver.serving

    def read_copy() -> list[bytes]:
        with LocalDirectory(str(tmp_path)) as directory:
            writer = SnapshotStore(directory, 1).writer(1, 1, b"")
            for chunk in encode_group(receiver):
                writer.write(chunk)
            path = str(tmp_path / writer.finish().name)
        for _, chunks in restore_group._read_source(2, path, [0]):
            (machine := KvStateMachine()).restore(chunks)
            assert len(machine.key_table.records) == 20
            return [b"complete"]
        return []

    network.run_until(has_arrived)
    assert found == {0, 1}


def test_old_frozen_copy_is_deleted_and_not_served_again() -> None:
    """Group 1 has not heard that group 2 took the shard over, which then went on to group 3."""
    network = MemoryNetwork(1, 3)
    network.join(1)
    network.settle()
    network.join(2, 3)
    network.is_lost = lambda message: isinstance(message.content, GetTakeovers)
    for group in (2, 3):
        network.change(assign_shard, 0, group)
        network.run_until(lambda group=group: network.holders() == {0: group})
    network.write(b"key", b"newer")
    network.change(renew_group, 2, endpoints(2))
    newest, restored = network.configurations[-1], network.groups[2]
    restored.elect(0)
    restored.state = first_state(2, newest, Registry("store", {2: "new"}), {0: 3}, 0)
    restore_group.add_earlier_moves(restored.state, newest.number, newest.groups)
    network.is_lost = lambda message: False
    assert 0 in network.groups[1].state.frozen
    network.settle()
    assert network.values() == {b"key": b"newer"}
