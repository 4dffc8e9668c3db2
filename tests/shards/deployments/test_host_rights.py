"""Rights of the keys of a sharded store on hosts."""

from __future__ import annotations

from pathlib import Path

import pytest
from shards.running_hosts import sharded_hosts
from support import WATCHDOG, engine

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.client import Store
from engine.kv.sharding import NEWEST_CONFIGURATION
from engine.kv.store_parts import CONTROLLER


def test_only_the_admin_sets_the_quota_and_changes_the_controller(tmp_path: Path) -> None:
    with sharded_hosts(tmp_path, 1, "--groups", "1") as hosts, hosts.client() as store:
        store.put("k", "v")
        client = f"{hosts.folder}/client"
        ran = engine("kv", "quota", "1K", "--cluster", client, "--timeout", WATCHDOG)
        assert (ran.code, "admin's key" in ran.err) == (6, True), ran
        store.put("large", bytes(2000))
        store.put(NEWEST_CONFIGURATION, "an ordinary key of a group")

        (address,) = [replica.client for replica in hosts.file.replicas_of(CONTROLLER)]
        with Store(address, token=f"{client}/keys", timeout=WATCHDOG) as controller:
            before = controller.get(NEWEST_CONFIGURATION)
            with pytest.raises(RefusedError, match="may change the shard controller"):
                controller.delete(NEWEST_CONFIGURATION)
            with pytest.raises(RefusedError, match="may change the shard controller"):
                controller.txn([], [commands.put(NEWEST_CONFIGURATION, b"")])
            assert controller.get(NEWEST_CONFIGURATION) == before is not None
        with Store(address, token=f"{hosts.folder}/keys/admin", timeout=WATCHDOG) as controller:
            controller.put("note", "of the admin")

        assert hosts.run("kv", "quota", "1K", "--timeout", str(WATCHDOG)).code == 0
        with pytest.raises(RefusedError, match="full"):
            store.put("larger", bytes(3000))
