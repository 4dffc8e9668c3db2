"""Rolling upgrades from the previous release, under the load of clients of both releases."""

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
from releases.builds import PREVIOUS
from releases.installation import CURRENT
from service_manager import free_ports
from shards.running_hosts import ShardedHosts
from shards.running_store import sharded_store
from store_checks import statuses_of
from support import WATCHDOG, ci_or_full, engine, eventually, in_soak

from engine import __version__
from engine.kv.client.key_export import KeyExport
from engine.kv.client.store import Compacted, Store

KEYS = {f"key {number}".encode(): f"value {number}".encode() for number in range(100)}
DAY = 86_400
HASH = {f"field {number}".encode(): b"value" for number in range(100)}
OLD_CLIENT = """
import os, select, sys
from engine.kv.client import Store

with Store(sys.argv[1], timeout=None) as store, store.watch("end") as end:
    count = 0
    while not count or not os.path.exists("end"):
        store.append("old client", f"{count},")
        store.put(f"expiring/old {count}", "v", ttl=86_400)
        count += 1
        select.select([], [], [], 0.02)  # limits the rate
    print(count, next(end).value.decode())
"""


def succeed(*arguments):
    ran = engine(*map(str, arguments))
    assert ran.code == 0, ran
    return ran.out


def fill(store_folder):
    """Write `KEYS`, `HASH` and a key with a lease, and return the lease."""
    members = [[field.decode(), value.decode()] for field, value in HASH.items()]
    Path("hash.jsonl").write_text(json.dumps({"key": "hash", "kind": "hash", "members": members}))
    # The previous release refuses a hash until its new group has reached the format level.
    eventually(lambda: engine("kv", "import", "hash.jsonl", "--cluster", store_folder).code == 0)
    with Store(store_folder, timeout=WATCHDOG) as store:
        for key, value in KEYS.items():
            store.put(key, value)
        lease = store.lease(3600).id
        store.put("leased", "1", lease=lease)
        return lease


def assert_whole(store_folder, lease):
    with Store(store_folder, timeout=WATCHDOG) as store:
        assert {row.key: row.value for row in store.prefix("key ")} == KEYS
        assert store.get("leased").lease == lease
        assert store.members("hash") == HASH
    succeed("kv", "lease", "revoke", lease, "--cluster", store_folder)
    assert engine("kv", "get", "leased", "--cluster", store_folder).code == 3


def numbers(count):
    return "".join(f"{number}," for number in range(count)).encode()


@contextmanager
def load(store_folder, tmp_path):
    """Append numbers and put keys with a ttl during the block, with clients of both releases; the
    previous one must be installed when it begins. Afterwards each number must be there once, each
    key must have its ttl, and the old client's watch must still work."""
    done, keys = threading.Event(), [f"log {number}" for number in range(8)]

    def append():
        count = 0
        while not done.wait(ci_or_full(0.2, 0.05)):
            for key in keys:
                store.append(key, f"{count},")
            store.put(f"expiring/new {count}", "v", ttl=DAY)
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
        rounds = writer.result()
        assert {store.get(key).value for key in keys} == {numbers(rounds)}
        store.put("end", "seen")
        (tmp_path / "end").touch()
        count, event = old_client.succeed().stdout().split()
        assert (store.get("old client").value, event) == (numbers(int(count)), "seen")
        remaining = {lease.id: lease.remaining for lease in store.leases()}
        ttls = [remaining[row.lease] for row in store.prefix("expiring/")]
        assert len(ttls) == rounds + int(count)
        assert DAY - 10 * WATCHDOG < min(ttls) <= max(ttls) <= DAY


def upgrade(installation, store_folder, replicas):
    installation.install(CURRENT)
    upgraded = json.loads(succeed("kv", "upgrade", "--cluster", store_folder, "--json"))
    versions = [(one["previous_version"], one["version"]) for one in upgraded["replicas"]]
    assert versions == [(f"{PREVIOUS}.0", __version__)] * replicas


def test_plain_store_can_be_upgraded(installation, tmp_path):
    with cluster(tmp_path) as group:
        lease = fill(group.dir)
        ran = installation.run(CURRENT, "kv", "upgrade", "--cluster", group.dir)
        assert (ran.code, f"still runs {PREVIOUS}.0 after its restart" in ran.err) == (6, True), ran
        with load(group.dir, tmp_path):
            upgrade(installation, group.dir, 3)
        for version in (PREVIOUS, CURRENT):
            for command in ("status", "metrics"):
                ran = installation.run(version, "kv", command, "--cluster", group.dir)
                assert ran.code == 0, ran
        group.down()
        group.up()
        assert_whole(group.dir, lease)


def test_scan_of_the_previous_release_is_right_or_compacted(installation, tmp_path):
    old = dict.fromkeys([b"a", b"b", b"c"], bytes(600_000))
    with cluster(tmp_path) as group, Store(group.dir, timeout=WATCHDOG) as store:
        fill(group.dir)
        store.put_many(old)
        kept, lost, export = store.range("", "d"), store.range("", "d"), KeyExport(store, b"")
        chunks = export.chunks()
        next(kept), next(lost), next(chunks)
        store.put("c", "new")
        store.delete("hash")
        assert [row.value == old[row.key] for row in kept] == [True, True]
        with pytest.raises(Compacted):
            list(chunks)
        store.compact(store.info().revision)
        with pytest.raises(Compacted):
            list(lost)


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


def test_sharded_hosts_move_shards_while_releases_are_mixed(installation, tmp_path):
    """Kill each host in turn, and start it with the current release. After the first,
    the groups have leaders of different releases, and a shard moves in each direction."""
    with closing(ShardedHosts(tmp_path)) as hosts:
        hosts.init(3, "--groups=2")
        for number in (1, 2, 3):
            hosts.copy(number)
            hosts.start(number, env=installation.environment(PREVIOUS))
        hosts.wait_until_complete()
        client = f"{hosts.folder}/client"
        lease = fill(client)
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
        assert_whole(client, lease)


@pytest.mark.parametrize("replicas", [1, pytest.param(3, marks=in_soak)])
def test_sharded_store(installation, tmp_path, replicas):
    """The store has a group that has left, and shards that have moved. After the upgrade, the old
    supervisors start replicas of this release with their own arguments."""
    with sharded_store(tmp_path / "store", "--groups=3", f"--replicas={replicas}") as folder:
        lease = fill(folder)
        succeed("shards", "leave", 3, "--cluster", folder)
        with load(folder, tmp_path):
            upgrade(installation, folder, 4 * replicas)
            os.kill(statuses_of(f"{folder}/shards/2")[1].pid, signal.SIGKILL)
            succeed("shards", "leave", 1, "--cluster", folder, "--wait")
        assert json.loads(succeed("shards", "join", "--cluster", folder, "--wait", "--json"))
        assert_whole(folder, lease)
