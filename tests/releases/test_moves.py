"""Moves of a shard while only some replicas of its groups are upgraded from 0.3."""

import os
import signal

from releases.installation import CURRENT
from shards.running_store import move_shard, sharded_store
from store_checks import statuses_of
from support import WATCHDOG, eventually

from engine.kv.client.store import Store

VALUES = {b"%03d" % number: bytes([number]) * 40_000 for number in range(200)}
"""Enough for several large parts."""


def restart(group, replica):
    pid = statuses_of(group)[replica].pid
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: (status := statuses_of(group).get(replica)) and status.pid != pid)


def test_shard_moves_between_groups_that_mix_releases(installation, tmp_path):
    """The end of the store compares the digests of each group's replicas."""
    installation.install("0.3")
    with sharded_store(tmp_path / "store", "--groups=2", "--shards=1") as folder:
        with Store(folder, timeout=WATCHDOG) as store:
            store.put_many(VALUES)
        installation.install(CURRENT)
        for group in (f"{folder}/shards/2", folder):
            for replica in (1, 2):
                restart(group, replica)
            for owner in (1, 2, 1):
                move_shard(folder, 0, owner)
                with Store(folder, timeout=WATCHDOG) as store:
                    assert {row.key: row.value for row in store.prefix("")} == VALUES
