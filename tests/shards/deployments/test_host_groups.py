"""A sharded store whose parts have one host each: first start, parts that are down, lost or moved,
and groups that come and go. Host 1 has group 1, host 2 group 2, and host 3 the controller."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from shards.memory_groups import keys_of
from shards.running_hosts import SHARDS, ShardedHosts, free_host
from support import WATCHDOG, engine, eventually

from engine.errors import ConnectionFailed

pytestmark = pytest.mark.processes

KEYS = [keys_of(shard, SHARDS, 1)[0] for shard in range(SHARDS)]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ShardedHosts]:
    """Start a store whose first start is killed while it waits, and again when it has passed the
    check on one host."""
    with closing(ShardedHosts(tmp_path_factory.mktemp("groups"))) as hosts:
        hosts.init(3, "--replicas", "1")
        hosts.start_copies(1, 2)
        hosts.wait_for_log(1, "first start: waiting for all other replicas")
        hosts.stop(2)
        hosts.start_copies(3)
        eventually((hosts.host(1) / "data/1/first-start").exists)
        hosts.stop(1, 3)
        hosts.start(1, 2, 3)
        with hosts.client() as store:
            for key in KEYS:
                store.put(key, "first")
        hosts.wait_until_complete()
        yield hosts


def assert_has_all_keys(hosts: ShardedHosts) -> None:
    with hosts.client() as store:
        assert [row.value for row in store.prefix("key ")] == [b"first"] * SHARDS


def holders(hosts: ShardedHosts) -> set[int]:
    """Return the groups that serve shards; 0 while one moves."""
    rows = []
    for group in hosts.file.groups:
        with hosts.deployment.connect_group(group, WATCHDOG) as client:
            rows += [(group, row) for row in client.shards().shards]
    return {group if row.state == "serving" else 0 for group, row in rows}


def assert_copy_is_refused(hosts: ShardedHosts, number: int, name: str) -> None:
    """Serve the folder of a host as it was before its first start, then its real one again."""
    hosts.stop(number)
    kept = hosts.host(number).rename(hosts.root / "kept")
    hosts.start_copies(number)
    process = hosts.processes[number]
    eventually(lambda: process.poll() is not None or " serves " in hosts.log(number))
    assert process.poll() == 6, hosts.log(number)
    assert f"Replica {number} of {name} has already run" in hosts.log(number)
    hosts.stop(number)
    shutil.rmtree(hosts.host(number))
    kept.rename(hosts.host(number))
    hosts.start(number)


def test_interrupted_first_start_is_continued(hosts: ShardedHosts) -> None:
    assert_has_all_keys(hosts)
    assert holders(hosts) == {1, 2}
    assert not list(hosts.root.glob("host*/initial/*"))


def test_upgrade_restarts_the_controller_and_each_group_in_place(hosts: ShardedHosts) -> None:
    ran = engine("shards", "upgrade", "--cluster", hosts.folder, "--json")
    restarted = [(one["group"], one["pid"]) for one in json.loads(ran.out)["replicas"]]
    pids = [hosts.announced(number)["replicas"][0]["pid"] for number in (3, 1, 2)]
    assert restarted == list(zip(("controller", "group 1", "group 2"), pids, strict=True))
    assert "[group 2] restarting with the installed code" in hosts.log(2)
    assert_has_all_keys(hosts)


def test_group_starts_and_serves_alone(hosts: ShardedHosts) -> None:
    hosts.stop(1, 2, 3)
    hosts.start(2)
    for folder in ("client", "reader"):
        with hosts.client(folder) as store:
            assert store.get(KEYS[-1]).value == b"first"
    with hosts.client(timeout=0.5) as store, pytest.raises(ConnectionFailed):
        store.get(KEYS[0])
    controller, group, both = hosts.run("shards", "status").err.splitlines()
    assert "rebuild-controller --without 1` first, then `engine shards restore" in both
    for line, number, verb in ((controller, 3, "rebuild-controller"), (group, 1, "restore FILE")):
        assert f"Start replica {number} at {hosts.file.replica(number).address} " in line
        assert f"`engine shards {verb} " in line
    hosts.start(1, 3)
    hosts.wait_until_complete()


@pytest.mark.parametrize(("number", "name"), [(2, "group 2"), (3, "the shard controller")])
def test_part_that_is_copied_again_is_refused(hosts: ShardedHosts, number: int, name: str) -> None:
    assert_copy_is_refused(hosts, number, name)
    hosts.wait_until_complete()


def test_data_of_another_store_is_refused(hosts: ShardedHosts, tmp_path: Path) -> None:
    with closing(ShardedHosts(tmp_path)) as other:
        other.init(3, "--replicas", "1")
        other.copy(1)
        shutil.copytree(hosts.host(1) / "data", other.host(1) / "data")
        other.start(1)
        assert other.processes[1].wait() == 6
        assert "data/1 has the data of a replica that was removed or belongs to" in other.log(1)


def test_group_joins_leaves_and_is_removed(hosts: ShardedHosts) -> None:
    ran = hosts.run("shards", "join", "--hosts", address := free_host())
    assert "Start replica 4 of group 3" in ran.out
    assert "`engine shards join 3 --cluster" in ran.out
    hosts.report("kv", "status")

    def refusal() -> str:
        ran = hosts.run("shards", "join", "3", "--timeout", "0.5")  # also that of the controller
        assert ran.code == 4
        return ran.err

    words = f"Group 3 has not joined. It has no leader. Start replica 4 at {address} "
    eventually(lambda: words in refusal())
    ran = engine("shards", "status", "--cluster", f"{hosts.folder}/client")
    assert "the folder that `engine shards init` has created" in ran.err
    hosts.copy_cluster_file()
    hosts.start_copies(4)
    assert hosts.json("shards", "join", "3", "--wait", "--timeout", str(WATCHDOG))["moves"]
    assert holders(hosts) == {1, 2, 3}
    assert_copy_is_refused(hosts, 4, "group 3")
    assert_has_all_keys(hosts)
    assert hosts.run("shards", "remove", "3").code == 6
    hosts.json("shards", "leave", "3", "--wait")
    hosts.json("shards", "move", "0", "2", "--wait")
    hosts.json("shards", "rebalance", "--wait")
    assert "stops the replicas 4" in hosts.json("shards", "remove", "3")["note"]
    hosts.copy_cluster_file()
    hosts.wait_for_log(4, "[group 3] stopping")
    hosts.stop(4)
    assert (hosts.file.groups, hosts.file.next_group, holders(hosts)) == ([1, 2], 4, {1, 2})
    assert_has_all_keys(hosts)


def test_all_parts_move_to_other_addresses_at_once(hosts: ShardedHosts) -> None:
    hosts.stop(1, 2, 3)
    for number in "123":
        assert hosts.run("kv", "member", "move", number, free_host()).code == 0
    hosts.copy_cluster_file()
    hosts.start(1, 2, 3)
    assert_has_all_keys(hosts)
    with hosts.deployment.connect_controller(WATCHDOG) as controller:
        eventually(lambda: controller.query().controllers == hosts.deployment.endpoints(0).peers)


def replace_host(hosts: ShardedHosts, old: int, *words: str) -> int:
    """Lose a host, run the command that creates its part again, and return the new host. It starts
    before the others have the cluster file with its key."""
    hosts.stop(old)
    shutil.rmtree(hosts.host(old))
    (new,) = [one["id"] for one in hosts.json("shards", *words)["replicas"] if "dir" in one]
    hosts.start_copies(new)
    hosts.wait_for_log(new, "first start: waiting for the rest of the store")
    hosts.copy_cluster_file()
    hosts.wait_until_complete()
    return int(new)


def test_lost_controller_and_lost_group_are_replaced(hosts: ShardedHosts, tmp_path: Path) -> None:
    """The new folders must not be served twice either."""
    hosts.json("shards", "backup", backup := str(tmp_path / "backup"))
    controller = replace_host(hosts, 3, "rebuild-controller", "--hosts", free_host())
    hosts.report("shards", "status")
    group = replace_host(hosts, 2, "restore", backup, "--group", "2")
    assert_has_all_keys(hosts)
    assert hosts.json("shards", "leave", "1", "--wait")["moves"]
    assert_copy_is_refused(hosts, controller, "the shard controller")
    assert_copy_is_refused(hosts, group, "group 2")
    assert_has_all_keys(hosts)
    with closing(ShardedHosts(tmp_path)) as restored:
        restored.json("shards", "restore", backup, "--hosts", free_host(), "--groups", "1")
        restored.start_copies(1)
        assert_has_all_keys(restored)
