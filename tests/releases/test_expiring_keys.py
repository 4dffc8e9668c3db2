"""Keys that expire, in a rolling upgrade from 0.4 with clients of both releases."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from harness import programs
from kv.running_cluster import cluster
from releases.installation import CURRENT
from store_checks import statuses_of
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv.client import Store
from engine.kv.format_level import CURRENT_LEVEL, FORMAT_LEVEL

DAY = 86_400
OLD_CLIENT = """
import os, select, sys
from engine.kv.client import Store, operations

with Store(sys.argv[1], timeout=None) as store:
    count = 0
    while not os.path.exists("end"):
        store.put(f"old/long/{count}", "v", ttl=86_400)
        store.run(operations.lease_keep_alive(store.get(f"old/long/{count}").lease))
        count += 1
        select.select([], [], [], 0.02)  # limits the rate
    store.run(operations.lease_revoke(store.get("revoked by the old client").lease))
    print(count)
"""


@pytest.mark.parametrize("release", ["0.4"])
def test_rolling_upgrade_loses_no_key_and_no_expiry(installation, release, tmp_path):
    done = threading.Event()

    def write():
        """Put keys that stay and keys that expire during the upgrade; return the former's count."""
        for number in count(1):
            store.put(f"new/long/{number}", "v", ttl=DAY)
            try:
                store.put(f"brief/{number}", "v", ttl=0.5)
            except RefusedError as error:  # the first of two writes can be that much earlier
                if "the ttl ended" not in str(error):
                    raise
            if done.wait(0.02):
                return number
        raise AssertionError

    def wait_for_writes():
        wanted = {name: len(list(store.prefix(name))) + 5 for name in ("old/", "new/")}
        eventually(lambda: all(len(list(store.prefix(one))) >= wanted[one] for one in wanted))

    def levels():
        return {dict(one.figures)[FORMAT_LEVEL] for one in statuses_of(group.dir).values()}

    (tmp_path / "load").mkdir()
    with (
        cluster(tmp_path) as group,
        programs(tmp_path / "load") as start,
        Store(group.dir, timeout=WATCHDOG) as store,
        ThreadPoolExecutor() as pool,
    ):
        old_client, writer = start(group.dir, code=OLD_CLIENT), pool.submit(write)
        try:
            wait_for_writes()
            installation.install(CURRENT)
            assert engine("kv", "upgrade", "--cluster", group.dir).code == 0
            eventually(lambda: levels() == {CURRENT_LEVEL})
            wait_for_writes()
        finally:
            done.set()
        written = writer.result()
        store.put("revoked by the old client", "v", ttl=DAY)
        (tmp_path / "end").touch()
        written += int(old_client.succeed().stdout())
        eventually(lambda: store.info().keys == written, description="the brief keys' deletion")
        leases = {lease.id: lease for lease in store.leases()}
        rows = list(store.range())
        assert len(rows) == written
        assert all(b"/long/" in row.key for row in rows)
        assert all(DAY - 10 * WATCHDOG < leases[row.lease].remaining <= DAY for row in rows)
        store.put("one write", "v", ttl=DAY)
        lease = store.get("one write").lease
        store.delete("one write")
        assert lease not in [one.id for one in store.leases()]
