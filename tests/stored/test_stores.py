"""Today's code opens the stores, backups, exports, classes and keys of every release."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from harness import programs
from raw_redis_client import RawRedisClient
from shards.running_hosts import free_host
from shards.running_store import connect_controller
from store_checks import statuses_of, stopped_and_checked
from stored.archives import archives, command, move_shard, read_class, read_store, unpack
from support import WATCHDOG, eventually, import_or_skip

from engine.kv.admin.backup import get_hashes
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.client import Store, operations
from engine.kv.format_level import CURRENT_LEVEL, FORMAT_LEVEL
from engine.kv.locks.fenced import FencedLock, NotAcquired
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.lookup import find_deployment
from engine.wire.keyring import Keyring

pytestmark = pytest.mark.processes

DAY = 86_400
PORT = r"(?<=\nport = )\d+"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextmanager
def running(verb: str, *flags: object) -> Iterator[None]:
    with stopped_and_checked(Path("store")):
        command(verb, "up", "--dir", "store", "--detach", *flags)
        yield


@pytest.fixture
def _own_sockets() -> Iterator[None]:
    """Wait for these tests in other runs: a sharded store keeps the paths of its sockets."""
    descriptor = os.open("/tmp", os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def groups() -> list[ClusterEndpoints]:
    if store := find_deployment("store"):
        return [store.admin(part) for part in (0, *store.group_numbers())]
    return [resolve_cluster("store")]


def check_replicas() -> None:
    """Wait until the replicas of each group agree, at the current format level."""

    def agree(group: ClusterEndpoints) -> bool:
        statuses = group.statuses().values()
        levels = [dict(one.figures)[FORMAT_LEVEL] for one in statuses]
        return (
            levels == [CURRENT_LEVEL] * len(group.replicas)
            and len({(one.applied, one.digest) for one in statuses}) == 1
            and len({one.crc for one in get_hashes(group, timeout=WATCHDOG).values()}) == 1
        )

    for group in groups():
        eventually(partial(agree, group), "equal replicas of the current level")


def check_store(expected: dict[str, Any]) -> None:
    """Check the contents of a running store, and that it takes a write of the current level."""
    check_replicas()
    assert read_store("store") == expected["store"]
    with Store("store", timeout=WATCHDOG) as store:
        assert all(one.ttl - DAY / 2 < one.remaining <= one.ttl for one in store.leases())
        store.put("new", "1", ttl=DAY)
        assert store.get("new").value == b"1"
        store.delete("new")
    check_replicas()


def check_lock() -> None:
    """Check that the lock which the archive's client has left excludes others until it ends."""
    with Store("store", timeout=WATCHDOG) as store:
        (held,) = store.prefix("job/")
        lock = FencedLock(store, "job", ttl=DAY)
        with pytest.raises(NotAcquired):
            lock.acquire(0)
        store.run(operations.lease_revoke(held.lease))
        assert lock.acquire(WATCHDOG) > held.created
        lock.release()


def connect_redis() -> RawRedisClient:
    host, _, port = statuses_of("store")[1].redis.rpartition(":")
    return RawRedisClient((host, int(port)))


# --- folders --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", archives("store", "upgraded"))
def test_plain_store(name):
    expected = unpack(name, Path())
    with running("kv"):
        check_store(expected)
        if name.endswith("store"):
            check_lock()


@pytest.mark.parametrize("name", archives("expiry", "containers"))
def test_expiring_keys_and_containers(name):
    expected = unpack(name, Path())
    with running("kv", "--redis", 0), connect_redis() as redis:
        check_store(expected)
        for words, reply in expected["redis"]:
            assert redis.call(*words).decode() == reply, words


@pytest.mark.parametrize("name", archives("many-starts"))
def test_segments_of_many_starts_are_removed(name):
    """Release 0.4 added a segment each time that it opened a log, here 40 times."""
    expected = unpack(name, Path())
    assert len([*Path("store/1/log").glob("log-*")]) > 40
    with running("kv"):
        check_store(expected)
        assert len([*Path("store/1/log").glob("log-*")]) == 1


@pytest.mark.usefixtures("_own_sockets")
@pytest.mark.parametrize("name", archives("sharded", "upgraded-sharded"))
def test_sharded_store(name):
    """The lock was taken before sharding. In the upgraded store, 0.3 has rebuilt the controller."""
    expected = unpack(name, Path())
    with running("shards"):
        check_store(expected)
        with connect_controller("store") as controller:  # release 0.2 had no identities
            eventually(lambda: (it := controller.registry()) and all(map(it.groups.get, (1, 2))))
            assert controller.next_group_number() == 4
        move_shard("store", 3)
        assert read_store("store") == expected["store"]
        check_lock()


@pytest.mark.usefixtures("_own_sockets")
def test_store_without_identities_recovers_from_a_backup_without_origin():
    expected = unpack("0.2/sharded", Path())
    unpack("0.2/sharded-backup", Path())
    shutil.rmtree("store/shards/controllers")
    shutil.rmtree("store/shards/2")
    with stopped_and_checked(Path("store")):
        command("shards", "rebuild-controller", "--without", 2, "--cluster", "store")
        command("shards", "restore", "backup", "--group", 2, "--cluster", "store")
        with running("shards"):
            check_store(expected)


def has_new_addresses(store: Deployment) -> bool:
    """Return whether the controller and all groups know the addresses in the cluster file."""
    with store.connect_controller(WATCHDOG) as controller:
        newest = controller.query()
    reports = store.ask_groups(lambda group: group.shards())
    return all(
        report and report.configuration == newest.number and newest.groups[n] == store.endpoints(n)
        for n, report in reports.items()
    )


@pytest.mark.parametrize("name", archives("hosts", "sharded-hosts"))
def test_host_folders(name, tmp_path):
    """The operator gives the hosts other ports, in all copies of the cluster file."""
    expected = unpack(name, Path())
    files = [*Path("store").rglob("cluster.toml")]
    ports = {port: free_host().split(":")[1] for port in re.findall(PORT, files[0].read_text())}
    for file in files:
        file.write_text(re.sub(PORT, lambda old: ports[old[0]], file.read_text()))
    with programs(tmp_path) as start, ExitStack() as stops:
        for folder in Path("store").glob("localhost-*"):
            host = start("kv", "serve", "--dir", folder)
            stops.callback(host.succeed)
            stops.callback(host.process.terminate)
        if store := find_deployment("store"):
            eventually(lambda: has_new_addresses(store))
        check_store(expected)
        if store:
            move_shard("store", 1)
        assert read_store("store/client") == read_store("store/reader") == expected["store"]


# --- files ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", archives("backup", "streamed-backup", "sharded-backup"))
def test_backup(name):
    expected, verb = unpack(name, Path()), "shards" if "sharded" in name else "kv"
    command(verb, "restore", "backup", "--dir", "store", "--replicas", 1)
    with running(verb):
        check_store(expected)


def without_numbers(contents: dict[str, Any]) -> dict[str, Any]:
    """Return what an import preserves: the values, and which keys expire together."""
    leased: dict[int, list[str]] = {}
    for key, (*_, lease) in contents["keys"].items():
        leased.setdefault(lease, []).append(key)
    return {
        "values": {key: row[0] for key, row in contents["keys"].items()},
        "lasting": leased.pop(0),
        "expiring": sorted(leased.values()),
        "containers": contents["containers"],
    }


@pytest.mark.parametrize("name", archives("export"))
def test_export(name):
    expected = unpack(name, Path())
    with running("kv", "--replicas", 1):
        check_replicas()
        command("kv", "import", "export.jsonl", "--cluster", "store")
        assert without_numbers(read_store("store")) == without_numbers(expected["store"])
        with Store("store", timeout=WATCHDOG) as store:
            assert all(one.remaining > DAY / 2 for one in store.leases())


@pytest.mark.parametrize("name", archives("keys"))
def test_key_folder(name):
    expected = unpack(name, Path())
    listed = json.loads(command("keys", "list", "keys", "--json"))["allowed"]
    assert listed == expected["allowed"]["allowed"]
    for key in listed:
        assert Keyring(f"keys/{key['name']}").public == key["key"]
    with running("kv", "--replicas", 1, "--redis", 0, "--keys", "keys"):
        for user in expected["users"]:
            with connect_redis() as redis:
                assert redis.call("auth", user["name"], "wrong").startswith(b"-WRONGPASS")
                assert redis.call("auth", user["name"], user["secret"]) == b"+OK\r\n"
                assert (redis.call("set", "k", "v") == b"+OK\r\n") == (user["role"] == "write")


# --- classes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", archives("class", "class-backup", "halted-class", "resumed-class"))
def test_class(name):
    """A replica refuses to start if its replay does not reach the digest in its folder.

    In the halted class, a query has changed the object of one replica, which then took a snapshot.
    Release 0.4 has resumed a copy of that class.
    """
    import_or_skip("pytz", "test-extras")
    expected = unpack(name, Path())
    if "backup" in name:
        command("kv", "restore", "backup", "--dir", "store", "--replicas", 1)

    def figures(name: str) -> set[int]:
        return {dict(one.figures).get(name, 0) for one in statuses_of("store").values()}

    with running("raft", "ledger.py:Ledger"):
        check_replicas()
        eventually(lambda: figures("halted") == {0})
        assert read_class(Path(), "store") == expected["class"]
        if replicas := expected.get("replicas"):
            check_replicas()
            digests = {one.digest for one in statuses_of("store").values()}
            assert (digests, figures("repairs")) == ({one[1] for one in replicas.values()}, {0})
        call = "raft", "call", "ledger.py:Ledger", "add", "new", 7, "--cluster", "store"
        assert command(*call, "--timeout", WATCHDOG) == "7\n"
        check_replicas()
