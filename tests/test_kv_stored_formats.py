"""Data of an earlier version: a cluster folder and a backup can still be opened.

`stored/store-e89d710.tar.xz` was made by version e89d710. It contains 3 replicas with snapshots and
a log, 30 keys that were written, appended to and deleted, one with a lease, a backup, and the
output of `kv range --json`.
"""

from __future__ import annotations

import json
import tarfile
from functools import partial
from pathlib import Path

import pytest
from harness import programs
from kv.running_cluster import Cluster
from support import WATCHDOG, engine, eventually

from engine.kv.client.store import Store

pytestmark = pytest.mark.processes

STORED = Path(__file__).parent / "stored" / "store-e89d710.tar.xz"
LEASE = "1"


def hashes_agree(cluster: Cluster) -> bool:
    rows = json.loads(engine("kv", "hash", "--cluster", cluster.dir, "--json").out)["replicas"]
    return len({row.get("hash") for row in rows}) == 1


def test_a_store_and_a_backup_of_an_earlier_version(tmp_path: Path) -> None:
    with tarfile.open(STORED) as archive:
        archive.extractall(tmp_path, filter="data")
    expected = json.loads((tmp_path / "range.json").read_text())
    newest = max(key["modified"] for key in expected["keys"])
    restored = tmp_path / "restored"
    assert engine("kv", "restore", str(tmp_path / "backup"), "--dir", str(restored)).code == 0
    with programs(tmp_path) as start:
        for folder in (tmp_path / "store", restored):
            cluster = Cluster(start, folder)
            at = ("--cluster", cluster.dir)
            assert json.loads(engine("kv", "range", *at, "--json").out).items() >= expected.items()
            assert json.loads(engine("kv", "lease", "show", LEASE, *at, "--json").out)["keys"] == 1
            eventually(partial(hashes_agree, cluster), description="equal data on all replicas")
            with Store(cluster.dir, timeout=WATCHDOG) as store:
                assert store.put("new", "1") > newest
            cluster.down()
