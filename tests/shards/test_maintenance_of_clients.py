"""Watches and locks on real processes during upgrades, moves and the outage of a group."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

import pytest
from harness import programs
from kv.client_suite.adapter import LoopThread
from kv.running_cluster import cluster
from shards.running_store import connect_controller, move_shard, sharded_store, start
from store_checks import stopped_and_checked
from support import WATCHDOG, engine, eventually

from engine.errors import ConnectionFailed
from engine.kv.admin.cluster_control import get_statuses, stop_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations
from engine.kv.cluster_config import load_cluster
from engine.kv.locks.fenced import FencedLock, NotAcquired, tagged_prefix
from engine.kv.locks.fenced_aio import AsyncFencedLock
from engine.kv.sharding import shard_of
from engine.kv.state.limits import Limits
from engine.shards.deployments.local_store import group_folder

pytestmark = pytest.mark.processes

SHARDS, HISTORY = 4, 64
FLAGS = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS)
QUIET = "{app}config"


@contextmanager
def heavy_writes(folder: str) -> Iterator[None]:
    """Write other keys of the quiet key's shard during the block, and several histories of them
    before it. Each batch exceeds the history."""
    limits = [HISTORY if name == "history_events" else None for name in Limits._fields]
    batch = [operations.put(f"{{app}}other/{number}", "") for number in range(2 * HISTORY)]
    has_ended = threading.Event()

    def write() -> None:
        while not has_ended.wait(0.01):
            store.run_all(batch)

    with Store(folder, timeout=WATCHDOG) as store, ThreadPoolExecutor() as pool:
        store.run(operations.configure(limits))
        store.run_all(2 * batch)
        writing = pool.submit(write)
        try:
            yield
        finally:
            has_ended.set()
        writing.result()


@contextmanager
def quiet_watches(folder: str, output: Path) -> Iterator[None]:
    """Watch the quiet key in every way, without reading, and check after the block that each watch
    gets the next write."""
    with ExitStack() as stack:
        command = stack.enter_context(programs(output))(
            "kv", "watch", QUIET, "--limit", "2", "--cluster", folder
        )
        blocking = stack.enter_context(Store(folder, timeout=WATCHDOG))
        loop = stack.enter_context(LoopThread())
        stores = blocking, stack.enter_context(loop.call(AsyncStore, folder, timeout=WATCHDOG))
        watches = [
            stack.enter_context(store.watch(QUIET, prefix=prefix))
            for store in stores
            for prefix in (False, True)
        ]
        eventually(lambda: "watching" in command.stderr())
        blocking.put(QUIET, "old")
        assert all(watch.wait(WATCHDOG) for watch in watches)
        eventually(command.stdout)
        yield
        blocking.put(QUIET, "new")
        assert [watch.wait(WATCHDOG).value for watch in watches] == [b"new"] * 4
        assert (command.wait(), command.stdout()[-4:]) == (0, "new\n"), command.stderr()


def test_quiet_watches_survive_an_upgrade(tmp_path: Path) -> None:
    """The snapshot keeps a restarted replica from knowing the time before it."""
    (tmp_path / "watch").mkdir()
    with (
        cluster(tmp_path) as group,
        quiet_watches(group.dir, tmp_path / "watch"),
        heavy_writes(group.dir),
    ):
        for command in (("backup", str(tmp_path / "backup")), ("upgrade",)):
            ran = engine("kv", *command, "--cluster", group.dir)
            assert ran.code == 0, ran.err


def test_quiet_watches_survive_a_move(tmp_path: Path) -> None:
    shard = shard_of(QUIET.encode(), SHARDS)
    with (
        sharded_store(tmp_path / "store", *FLAGS) as folder,
        connect_controller(folder) as controller,
        quiet_watches(folder, tmp_path),
        heavy_writes(folder),
    ):
        move_shard(folder, shard, 3 - controller.query().owners[shard])


def test_locks_and_watches_need_only_their_group(tmp_path: Path) -> None:
    """The exception is a lock that is held since before the store was sharded, whose key is in the
    group that is down. Group 1 restarts meanwhile."""
    folder = str(tmp_path / "store")
    assert engine("kv", "up", "--dir", folder, "--replicas", "1", "--detach").code == 0
    with ExitStack() as stack:
        stack.enter_context(stopped_and_checked(Path(folder)))
        store = stack.enter_context(Store(folder, timeout=WATCHDOG))
        held = [FencedLock(store, f"old{number}", ttl=3600) for number in range(24)]
        for lock in held:
            lock.acquire()
        start(Path(folder), *FLAGS, "--yes")
        with connect_controller(folder) as controller:
            owners = controller.query().owners
        for shard, group in enumerate(owners):
            move_shard(folder, shard, group)  # waits for the move

        def owner(key: bytes) -> int:
            return owners[shard_of(key, SHARDS)]

        queued_here = [lock for lock in held if owner(tagged_prefix(lock.name)) == 1]
        old = {owner(lock.holder().key): lock for lock in queued_here}
        free = next(name for name in map(str, count()) if owner(name.encode()) == 1)
        listing = operations.in_shard_of(free, operations.old_lock_keys())
        eventually(lambda: store.run(listing))
        stop_cluster(group_folder(folder, 2))
        (status,) = eventually(lambda: get_statuses(load_cluster(folder))).values()
        os.kill(status.pid, signal.SIGKILL)

        with store.watch(free) as watch, FencedLock(store, free, ttl=3600) as token:
            assert FencedLock(store, free).holder().created == token
            assert store.put(free, "") == next(watch).revision
        assert asyncio.run(lock_and_watch(folder, free)) > token
        assert (
            engine("kv", "lock", free, "--ttl", "3600", "--cluster", folder, "--", "true")[0] == 0
        )
        with pytest.raises(NotAcquired):
            FencedLock(store, old[1].name).acquire(0)
        with Store(folder, timeout=0.5) as hurried, pytest.raises(ConnectionFailed):
            FencedLock(hurried, old[2].name).holder()


async def lock_and_watch(folder: str, key: str) -> int:
    """Return the token of a lock. A watch of all shards that cannot start delays no write."""
    async with AsyncStore(folder, timeout=WATCHDOG) as store:
        everything, watch = store.watch("", prefix=True), store.watch(key)
        assert await store.put(key, "") == (await anext(watch)).revision
        async with AsyncFencedLock(store, key, ttl=3600) as token:
            assert everything.after is None
            return token
