"""Scans of real stores, through more writes than the event history holds and through faults."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster, make_leader
from shards.running_store import connect_controller, move_shard, sharded_store
from support import WATCHDOG, engine

from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Compacted, KeyValue, Store, operations

pytestmark = pytest.mark.processes

KEYS = [b"%02d" % number for number in range(24)]
OLD = bytes(300_000)
"""Value of which three fit into a page."""


def fill(store: Store) -> None:
    store.run(operations.configure({"history_events": 1}))
    store.put_many(dict.fromkeys(KEYS, OLD))


def start_scan(store: Store, *, local: bool = False) -> Iterator[KeyValue]:
    """Read the first key, and then replace all."""
    fill(store)
    store.info()
    rows = store.range(local=local)
    assert next(rows).key == KEYS[0]
    store.put_many(dict.fromkeys([*KEYS, b"15+"], "new"))
    store.delete(KEYS[-1])
    return rows


def assert_rest_is_old(rows: Iterator[KeyValue]) -> None:
    assert [(row.key, row.value == OLD) for row in rows] == [(key, True) for key in KEYS[1:]]


def test_scan_survives_a_failover_and_a_restart_from_snapshots(tmp_path: Path) -> None:
    with cluster(tmp_path) as group, Store(group.dir, timeout=WATCHDOG) as store:
        rows = start_scan(store)
        killed = group.leader()
        group.wait_until_restarted(killed, group.kill(killed))
        assert [next(rows).value == OLD for _ in range(6)] == [True] * 6
        leader = group.settle()
        assert engine("kv", "backup", tmp_path / "backup", "--cluster", group.dir).code == 0
        group.down()
        group.up()
        make_leader(group.dir, leader)
        assert [(row.key, row.value == OLD) for row in rows] == [(key, True) for key in KEYS[7:]]


def test_local_scan_needs_no_majority_and_survives_own_writes(tmp_path: Path) -> None:
    with cluster(tmp_path, *FIXED_TIMING) as group, Store(group.dir, timeout=WATCHDOG) as store:
        fill(store)
        with group.stopped(*group.pids().keys() - {group.leader()}):
            assert [row.key for row in store.range(local=True)] == KEYS
        assert_rest_is_old(start_scan(store, local=True))


def test_scan_survives_the_move_of_every_shard(tmp_path: Path) -> None:
    flags = "--groups", "2", "--replicas", "1", "--shards", "2"
    with sharded_store(tmp_path / "s", *flags) as folder, Store(folder, timeout=WATCHDOG) as store:
        rows = start_scan(store)
        with connect_controller(folder) as controller:
            owners = controller.query().owners
        for shard, owner in enumerate(reversed(owners)):
            move_shard(folder, shard, owner)
        assert_rest_is_old(rows)

        async def rewrite() -> list[bytes]:
            store.delete_all()
            fill(store)
            async with AsyncStore(folder, timeout=WATCHDOG) as client:
                values = []
                async for row in client.range(reverse=True):
                    await client.put_many(dict.fromkeys(KEYS, "new"))
                    values.append(row.value)
                return values

        assert asyncio.run(rewrite()).count(OLD) == len(KEYS)


UNFINISHED_SCANS = [
    "with Store(path) as store: rows = store.range(); next(rows)",
    "rows = Store(path).range(); next(rows)",
    """async def first():
    async with AsyncStore(path) as store:
        async for row in store.range(): return row""",
    """async def first():
    async for row in AsyncStore(path).range(): return row""",
]


def test_program_that_ends_during_a_scan_leaves_nothing_in_the_store(tmp_path: Path) -> None:
    start = "import asyncio, sys\nfrom engine.kv.aio import AsyncStore\n"
    start += "from engine.kv.client import Store\npath = sys.argv[1]\n"
    with cluster(tmp_path) as group, Store(group.dir, timeout=WATCHDOG) as store:
        for code in UNFINISHED_SCANS:
            fill(store)
            revision = store.info().revision
            end = "\nasyncio.run(first())" if "async" in code else ""
            subprocess.run([sys.executable, "-c", start + code + end, group.dir], check=True)
            fill(store)
            with pytest.raises(Compacted):
                store.run(operations.page(b"", b"", 1, commands.IN_SCAN, revision=revision))
