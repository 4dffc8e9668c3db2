"""Watches between clients and replicas of the previous release and of this one."""

from __future__ import annotations

from harness import programs
from kv.running_cluster import cluster
from releases.installation import CURRENT
from store_checks import stores_checked  # noqa: F401
from support import WATCHDOG, eventually

from engine.kv.client import Store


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
