"""Stores, classes, host folders and backups that releases 0.2 and 0.3 have made, and rolling
upgrades from them. `tests/test_kv_stored_formats.py` has a store and a backup of 0.1."""

from __future__ import annotations

import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from harness import programs
from kv.running_cluster import cluster, make_leader
from raw_redis_client import RawRedisClient
from releases.installation import CURRENT
from service_manager import free_ports
from shards.running_hosts import ShardedHosts
from shards.running_store import sharded_store
from store_checks import statuses_of, stopped_and_checked
from support import WATCHDOG, ci_or_full, engine, eventually, in_soak

from engine import __version__
from engine.kv.client.store import Store
from engine.kv.format_level import CURRENT_LEVEL, FORMAT_LEVEL

KEYS = {f"key {number}".encode(): f"value {number}".encode() for number in range(100)}
REPORTED_VERSIONS = {"0.2": "0.1.0", "0.3": "0.3.0", "0.4": "0.4.0"}
HASH = {f"field {number}".encode(): b"value" for number in range(100)}
CLASS = """
from engine.replicated import command, query

class Tally:
    def __init__(self):
        self.words = {}

    @command
    def add(self, word):
        self.words.setdefault(word[0], set()).add(word)

    @query
    def all(self):
        return sorted(word for words in self.words.values() for word in words)
"""
OLD_CLIENT = """
import os, select, sys
from engine.kv.client import Store

with Store(sys.argv[1], timeout=None) as store, store.watch("end") as end:
    count = 0
    while not count or not os.path.exists("end"):
        store.append("old client", f"{count},")
        count += 1
        select.select([], [], [], 0.02)  # limits the rate
    print(count, next(end).value.decode())
"""


def succeed(*arguments):
    ran = engine(*map(str, arguments))
    assert ran.code == 0, ran
    return ran.out


def fill(store_folder, release="0.2"):
    """Write `KEYS`, a key with a lease and from 0.3 on `HASH`, and return the lease."""
    if release != "0.2":
        members = [[field.decode(), value.decode()] for field, value in HASH.items()]
        Path("hash.jsonl").write_text(
            json.dumps({"key": "hash", "kind": "hash", "members": members})
        )
        eventually(
            lambda: engine("kv", "import", "hash.jsonl", "--cluster", store_folder).code == 0
        )
    with Store(store_folder, timeout=WATCHDOG) as store:
        for key, value in KEYS.items():
            store.put(key, value)
        lease = store.lease(3600).id
        store.put("leased", "1", lease=lease)
        return lease


def assert_whole(store_folder, lease, release="0.2"):
    with Store(store_folder, timeout=WATCHDOG) as store:
        assert {row.key: row.value for row in store.prefix("key ")} == KEYS
        assert store.get("leased").lease == lease
        assert store.members("hash") == (None if release == "0.2" else HASH)
    succeed("kv", "lease", "revoke", lease, "--cluster", store_folder)
    assert engine("kv", "get", "leased", "--cluster", store_folder).code == 3


def numbers(count):
    return "".join(f"{number}," for number in range(count)).encode()


@contextmanager
def load(store_folder, tmp_path):
    """Append numbers during the block, with clients of both releases; the earlier one must be
    installed when it begins. Afterwards each number must be there once, and an old client's watch
    still work."""
    done, keys = threading.Event(), [f"log {number}" for number in range(8)]

    def append():
        count = 0
        while not done.wait(ci_or_full(0.2, 0.05)):
            for key in keys:
                store.append(key, f"{count},")
            count += 1
        return count

    (tmp_path / "load").mkdir()
    with (
        programs(tmp_path / "load") as start,
        Store(store_folder, timeout=WATCHDOG) as store,
        ThreadPoolExecutor() as pool,
    ):
        old_client = start(store_folder, code=OLD_CLIENT)
        eventually(lambda: store.get("old client") or not old_client.running)
        writer = pool.submit(append)
        try:
            yield
        finally:
            done.set()
        expected = numbers(writer.result())  # waits until the writer has finished its last round
        assert {store.get(key).value for key in keys} == {expected}
        store.put("end", "seen")
        (tmp_path / "end").touch()
        count, event = old_client.succeed().stdout().split()
        assert (store.get("old client").value, event) == (numbers(int(count)), "seen")


def upgrade(installation, store_folder, replicas, release="0.2"):
    installation.install(CURRENT)
    upgraded = json.loads(succeed("kv", "upgrade", "--cluster", store_folder, "--json"))
    versions = [(one["previous_version"], one["version"]) for one in upgraded["replicas"]]
    assert versions == [(REPORTED_VERSIONS[release], __version__)] * replicas


@pytest.mark.parametrize("release", REPORTED_VERSIONS)
def test_plain_store_and_its_backup(installation, release, tmp_path):
    with cluster(tmp_path) as group:
        lease = fill(group.dir, release)
        succeed("kv", "snapshot", "backup", "--cluster", group.dir)
        with load(group.dir, tmp_path):
            upgrade(installation, group.dir, 3, release)
        group.down()
        group.up()
        assert_whole(group.dir, lease, release)
    (tmp_path / "restored").mkdir()
    size = f"--replicas={ci_or_full(1, 3)}"
    succeed("kv", "restore", "backup", "--dir", "restored/store", size)
    with cluster(tmp_path / "restored", size) as restored:
        assert_whole(restored.dir, lease, release)


def test_host_folders(installation, tmp_path):
    port = free_ports(9)
    hosts = [f"localhost:{port + 3 * number}" for number in range(3)]
    succeed("kv", "init", "prod", "--hosts", ",".join(hosts))
    with programs(tmp_path) as start:
        for host in hosts:
            start("kv", "serve", "--dir", f"prod/{host.replace(':', '-')}")
        lease = fill("prod/client")
        with load("prod/client", tmp_path):
            upgrade(installation, "prod", 3)
        assert_whole("prod/client", lease)


@pytest.mark.parametrize("release", ["0.3", "0.4"])
def test_class_and_its_backup(installation, tmp_path):
    """The class has a snapshot, which the backup has caused, and a log after it."""
    (tmp_path / "tally.py").write_text(CLASS)

    def call(folder, *words):
        return json.loads(
            succeed("raft", "call", "tally.py:Tally", *words, "--cluster", folder, "--json")
        )

    def up(folder):
        succeed("raft", "up", "tally.py:Tally", "--dir", folder, "--replicas=1", "--detach")

    with stopped_and_checked(tmp_path / "class") as folder:
        up(folder)
        call(folder, "add", '"one"')
        succeed("kv", "backup", "backup", "--cluster", folder)
        saved = call(folder, "all")
        call(folder, "add", '"other"')
        logged = call(folder, "all")
    assert "one" in str(saved)
    assert "other" in str(logged)
    installation.install(CURRENT)
    succeed("kv", "restore", "backup", "--dir", "restored", "--replicas=1")
    for name, expected in (("class", logged), ("restored", saved)):
        with stopped_and_checked(tmp_path / name) as folder:
            up(folder)
            assert call(folder, "all")["result"] == expected["result"]


@pytest.mark.parametrize("release", ["0.3"])
def test_sharded_hosts_move_shards_while_releases_are_mixed(installation, release, tmp_path):
    """Kill each host in turn, and start it with the current release. After the first,
    the groups have leaders of different releases, and a shard moves in each direction."""
    with closing(ShardedHosts(tmp_path)) as hosts:
        hosts.init(3, "--groups=2")
        for number in (1, 2, 3):
            hosts.copy(number)
            hosts.start(number, env=installation.environment(release))
        hosts.wait_until_complete()
        client = f"{hosts.folder}/client"
        lease = fill(client, release)
        with load(client, tmp_path):
            for number in (1, 2, 3):
                hosts.stop(number)
                hosts.start(number, env=installation.environment(CURRENT))
                hosts.wait_until_complete()
                if number > 1:
                    continue
                for leader in (1, 5):  # of group 1 on host 1, and of group 2 on host 2
                    make_leader(hosts.folder, leader)
                with hosts.deployment.connect_controller(WATCHDOG) as controller:
                    owners = controller.query().owners
                for source, target in ((1, 2), (2, 1)):
                    move = "shards", "move", str(owners.index(source)), str(target), "--wait"
                    assert hosts.json(*move)["moves"]
        installation.install(CURRENT)
        assert_whole(client, lease, release)


@pytest.mark.parametrize(
    ("release", "rolling", "replicas"),
    [
        ("0.2", True, 1),
        pytest.param("0.2", True, 3, marks=in_soak),
        pytest.param("0.2", False, 1, marks=in_soak),
        ("0.3", False, 1),
        ("0.4", False, 1),
    ],
)
def test_sharded_store_and_its_backup(installation, release, tmp_path, rolling, replicas):
    """The store has a group that has left, and shards that have moved."""
    with sharded_store(tmp_path / "store", "--groups=3", f"--replicas={replicas}") as folder:
        lease = fill(folder, release)
        succeed("shards", "leave", 3, "--dir", folder)
        succeed("shards", "backup", "backup", "--dir", folder)
        if rolling:
            with load(folder, tmp_path):
                upgrade(installation, folder, 4 * replicas)
                succeed("shards", "leave", 1, "--dir", folder, "--wait")
        succeed("shards", "down", "--dir", folder)
    installation.install(CURRENT)
    with sharded_store(tmp_path / "store") as folder:
        assert json.loads(succeed("shards", "join", "--dir", folder, "--wait", "--json"))
        assert (tmp_path / "store" / "shards" / "4").is_dir()
        succeed("shards", "status", "--dir", folder)
        assert_whole(folder, lease, release)
    refused = installation.run(ci_or_full("0.2", "0.1"), "kv", "serve", "--dir", f"{folder}/1")
    assert refused.code != 0
    assert f"{ci_or_full('has', 'is of')} version {CURRENT_LEVEL}" in refused.err
    if replicas == 1:
        succeed("shards", "restore", "backup", "--dir", "restored", "--groups=2", "--replicas=1")
        with sharded_store(tmp_path / "restored") as restored:
            assert_whole(restored, lease, release)


def test_groups_of_different_releases_serve_together(installation, tmp_path):
    """Shards move both ways, and the Redis port of each group reaches the keys of the other. A
    shard with effects waits for the upgrade of its new group."""
    flags = "--groups=2", "--replicas=1", "--redis=0"
    with sharded_store(tmp_path / "store", *flags) as folder:
        lease = fill(folder)
        installation.install(CURRENT)
        groups = folder, f"{folder}/shards/2"
        os.kill(statuses_of(groups[1])[1].pid, signal.SIGKILL)

        def is_upgraded():
            return any(
                dict(one.figures).get(FORMAT_LEVEL) == CURRENT_LEVEL
                for one in statuses_of(groups[1]).values()
            )

        eventually(is_upgraded)
        for moved_to, group in zip((2, 1), groups, strict=True):
            host, _, port = statuses_of(group)[1].redis.rpartition(":")
            with RawRedisClient((host, int(port))) as client:
                for key, value in KEYS.items():
                    assert client.call("set", key, value) == b"+OK\r\n"
                words = [word for number in range(200) for word in (f"{{a}}{number}", "v")]
                assert client.call("mset", *words) == b"+OK\r\n"
            for shard in (0, 15) if moved_to == 2 else (0,):
                succeed("shards", "move", shard, moved_to, "--dir", folder, "--wait")
        succeed("shards", "move", 15, 1, "--dir", folder)  # it has the keys of the MSET
        succeed("kv", "lock", "name", "--cluster", folder, "--", "true")
        assert_whole(folder, lease)
        os.kill(statuses_of(groups[0])[1].pid, signal.SIGKILL)
        succeed("shards", "move", 15, 1, "--dir", folder, "--wait")
        assert succeed("kv", "get", "{a}199", "--cluster", folder) == "v\n"
