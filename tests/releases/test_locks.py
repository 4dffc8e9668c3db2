"""A lock that clients of the previous release and of this one take in turn."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import programs
from kv.running_cluster import cluster
from store_checks import stores_checked  # noqa: F401
from support import WATCHDOG, eventually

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
