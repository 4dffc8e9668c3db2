"""Backups and stores of release 0.2 in the commands for recovery."""

from __future__ import annotations

import shutil

import pytest
from releases.installation import CURRENT
from shards.checked_store import CheckedStore
from shards.running_store import sharded_store
from store_checks import stopped_and_checked
from support import WATCHDOG

from engine.kv.client import Store

pytestmark = pytest.mark.processes

SHARDS = 4


def test_old_store_loses_its_controller_and_a_group(installation, tmp_path):
    """The store has no identities, and its backup no origin."""

    def run(version, *words):
        ran = installation.run(version, "shards", *words)
        assert ran.code == 0, ran
        return ran.out

    folder = tmp_path / "store"
    store, small = CheckedStore(str(folder), SHARDS), ("--replicas", "1", "--shards", SHARDS)
    with stopped_and_checked(folder):
        run("0.2", "up", "--detach", "--dir", folder, *small)
        saved = store.write("saved")
        run("0.2", "backup", "old.backup", "--dir", folder)
        store.write("newer")
        lost = [shard for shard, owner in enumerate(store.settle()) if owner == 2]
        run("0.2", "down", "--dir", folder)
        installation.install(CURRENT)
        shutil.rmtree(folder / "shards/controllers")
        shutil.rmtree(folder / "shards/2")
        run(CURRENT, "rebuild-controller", "--without", "2", "--dir", folder)
        assert "whose file is of" in run(
            CURRENT, "restore", "old.backup", "--group", "2", "--dir", folder
        )
        run(CURRENT, "up", "--detach", "--dir", folder)
        store.expect_earlier(lost, saved)
        store.check()
        run(CURRENT, "join", "--wait", "--replicas", "1", "--dir", folder)
        run(CURRENT, "backup", "new.backup", "--dir", folder)
    run(CURRENT, "restore", "old.backup", "--replicas", "1", "--dir", "restored")
    with (
        sharded_store(tmp_path / "restored") as restored,
        Store(restored, timeout=WATCHDOG) as client,
    ):
        assert {row.key: row.value for row in client.range()} == saved
    run("0.2", "restore", "new.backup", "--replicas", "1", "--dir", "downgraded")
