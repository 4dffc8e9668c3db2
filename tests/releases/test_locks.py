"""A lock that clients of the previous release and of this one take in turn."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import programs
from kv.running_cluster import cluster
from releases.builds import PREVIOUS
from releases.installation import CURRENT
from store_checks import stores_checked  # noqa: F401
from support import WATCHDOG, eventually, run

from engine.kv.client import Store
from engine.kv.locks.fenced import FencedLock, NotAcquired


def test_releases_hold_a_lock_in_turn_with_rising_tokens(installation, tmp_path):
    (tmp_path / "lock").mkdir()
    os.mkfifo(end := tmp_path / "end")
    with (
        cluster(tmp_path, "--replicas", "1") as group,
        ThreadPoolExecutor() as pool,
        Store(group.dir, timeout=WATCHDOG) as store,
        programs(tmp_path / "lock") as start,
    ):
        lock = FencedLock(store, "job", ttl=3600)
        command = "sh", "-c", 'echo $ENGINE_LOCK_TOKEN; exec cat "$0"', end
        with lock as first:
            old = start(
                "kv", "lock", "job", "--ttl", "3600", "--cluster", group.dir, "--", *command
            )
            eventually(lambda: store.count("job/", "job0") == 2)
            assert (lock.holder().created, old.stdout()) == (first, "")
        eventually(old.stdout)
        store.put("job/1", "data")
        with pytest.raises(NotAcquired):
            lock.acquire(0)
        third = pool.submit(lock.acquire)
        assert lock.holder().created == int(old.stdout())
        end.write_text("")
        assert first < int(old.stdout()) < third.result(WATCHDOG)
        assert old.wait() == 0


CROWD = """
import asyncio, sys
from engine.kv.aio import AsyncStore
from engine.kv.locks.fenced_aio import AsyncFencedLock

async def take(store):
    for _ in range(3):
        async with AsyncFencedLock(store, "{job}", ttl=3600) as token:
            await store.append("log", f"{token} ")
            await store.append("log", f"{token} ")

async def main():
    async with AsyncStore(sys.argv[1], timeout=None) as store:
        await asyncio.gather(*[take(store) for _ in range(10)])

asyncio.run(main())
"""


@pytest.mark.parametrize("replicas", [PREVIOUS, CURRENT])
@pytest.mark.parametrize("layout", [("kv", "up"), ("shards", "up", "--groups", "1")], ids=" ".join)
def test_crowds_of_both_releases_exclude_each_other(installation, tmp_path, replicas, layout):
    installation.install(replicas)
    folder = str(tmp_path / "store")
    up = installation.run(replicas, *layout, "--replicas", 1, "--dir", folder, "--detach")
    try:
        assert up.code == 0, up.err
        with ThreadPoolExecutor() as pool, Store(folder, timeout=WATCHDOG) as store:
            with FencedLock(store, "{job}", ttl=3600):
                command = [sys.executable, "-c", CROWD, folder]
                crowds = [
                    pool.submit(run, command, env=installation.environment(version))
                    for version in (PREVIOUS, CURRENT) * 2
                ]
                eventually(lambda: store.count("{job}/", "{job}0") == 41)
                assert store.get("log") is None
            assert [crowd.result()[::2] for crowd in crowds] == [(0, "")] * 4
            tokens = list(map(int, store.get("log").value.split()))
    finally:
        installation.run(replicas, layout[0], "down", "--dir", folder)
    assert (tokens, len(set(tokens))) == (sorted(tokens), 120)
