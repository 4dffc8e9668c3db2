"""Watches and locks between clients and replicas of earlier releases and of this release."""

from __future__ import annotations

import asyncio

import pytest
from harness import programs
from kv.running_cluster import cluster
from releases.installation import CURRENT
from shards.running_store import sharded_store
from store_checks import stores_checked  # noqa: F401
from support import WATCHDOG, engine, eventually

from engine.kv.aio import AsyncStore
from engine.kv.client import Store
from engine.kv.locks.fenced import FencedLock, NotAcquired
from engine.wire.monitored_socket import QUEUE_MESSAGES


def test_watches_of_both_releases_survive_the_upgrade(installation, tmp_path):
    (tmp_path / "watch").mkdir()
    with (
        cluster(tmp_path, "--replicas", "1") as group,
        programs(tmp_path / "watch") as start,
        Store(group.dir, timeout=WATCHDOG) as store,
        store.watch("k") as new,
    ):
        old = start("kv", "watch", "k", "--limit", "2", "--cluster", group.dir)
        eventually(lambda: "watching" in old.stderr())
        store.put("k", "1")
        assert new.wait(WATCHDOG).value == b"1"
        eventually(old.stdout)
        installation.install(CURRENT)
        group.wait_until_restarted(1, group.kill(1))
        revision = store.put("other", "")
        eventually(lambda: new.wait(0.1) is None and new.after == revision)
        store.put("k", "2")
        assert new.wait(WATCHDOG).value == b"2"
        assert (old.wait(), old.stdout()) == (0, "1\tPUT\tk\t1\n3\tPUT\tk\t2\n")


def test_thousands_of_watches_of_a_busy_loop_outlast_a_replica_of_0_3(installation, tmp_path):
    installation.install("0.3")

    async def main(group, writer):
        async with AsyncStore(group.dir, timeout=WATCHDOG) as store:
            watches = [store.watch("k", after=0) for _ in range(QUEUE_MESSAGES + 100)]
            await store.put("k", "")
            assert {(await anext(watch)).revision for watch in watches} == {1}
            revisions = [writer.put("k", "") for _ in range(3)]  # these calls block the loop
            installation.install(CURRENT)
            group.wait_until_restarted(1, group.kill(1))
            for watch in watches:
                assert [(await anext(watch)).revision for _ in revisions] == revisions

    with cluster(tmp_path, "--replicas", "1") as group, Store(group.dir, timeout=WATCHDOG) as store:
        asyncio.run(asyncio.wait_for(main(group, store), WATCHDOG))


def test_locks_exclude_each_other_in_a_store_that_the_old_release_has_sharded(
    installation, tmp_path
):
    folder, flags = tmp_path / "store", ("--replicas", "1")
    assert engine("kv", "up", "--dir", str(folder), "--detach", *flags).code == 0
    with Store(str(folder), timeout=WATCHDOG) as store:
        old = FencedLock(store, "name", ttl=3600)
        old.acquire()
        with sharded_store(folder, "--groups", "2", "--yes", *flags):
            with pytest.raises(NotAcquired):
                FencedLock(store, "name").acquire(0)
            old.release()
            with FencedLock(store, "name", ttl=3600):
                ran = installation.run(
                    "0.2", "kv", "lock", "name", "--wait", 0, "--cluster", folder
                )
                assert "is held by" in ran.err
