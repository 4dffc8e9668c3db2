"""The format level, with replicas of 0.2 and of this release in one group."""

from __future__ import annotations

import json
import re

import pytest
from harness import programs
from kv.effects import sample
from kv.running_cluster import Cluster, cluster
from releases.installation import CURRENT, NEW_OPERATION
from support import WATCHDOG, ci_or_full, engine, eventually

from engine import __version__
from engine.errors import RefusedError
from engine.kv.admin.cluster_control import version_of
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL, FORMAT_LEVEL


def restart(group: Cluster, number: int) -> None:
    group.wait_until_restarted(number, group.kill(number))


def status_of(group: Cluster, number: int):
    return eventually(lambda: group.statuses().get(number))


def levels(group: Cluster) -> list[int | None]:
    return [dict(one.figures).get(FORMAT_LEVEL) for _, one in sorted(group.statuses().items())]


def put_with_new_operation(group: Cluster, key: bytes) -> None:
    request = operations.put(key, b"new")
    with Store(group.dir, timeout=WATCHDOG) as store:
        store.run(request._replace(command=(NEW_OPERATION, *request.command[1:])))


def assert_replicas_agree(group: Cluster, count: int) -> None:
    def settled():
        rows = [*group.statuses().values()]
        return len(rows) == count and len({row.applied for row in rows}) == 1 and rows

    assert len({(row.commands, row.digest) for row in eventually(settled)}) == 1


def test_level_rises_only_when_every_member_supports_it(installation, tmp_path):
    with cluster(tmp_path) as group:
        assert engine("kv", "put", "old", "1", "--cluster", group.dir).code == 0
        installation.install(CURRENT)
        restart(group, 1)
        restart(group, 2)
        installation.install("0.2")

        def asked_often():
            if group.leader() == 3:
                restart(group, 3)
            return dict(status_of(group, 3).counters)["peers_malformed"] >= 5

        eventually(asked_often, description="questions that the old replica does not answer")
        assert levels(group) == [FIRST_LEVEL, FIRST_LEVEL, None]
        with pytest.raises(RefusedError, match=f"operation {NEW_OPERATION} needs a newer release"):
            put_with_new_operation(group, b"early")
        (tmp_path / "keys").write_text(json.dumps(sample("tags", "set")))
        importing = "kv", "import", str(tmp_path / "keys"), "--cluster", group.dir
        assert "format level 3" in installation.run(CURRENT, *importing).err
        assert "unknown field 'kind'" in installation.run("0.2", *importing).err
        assert_replicas_agree(group, 3)

        restart(group, 2)  # the way back is still open
        assert version_of(status_of(group, 2)) == "0.1.0"
        assert_replicas_agree(group, 3)

        installation.install(CURRENT)
        assert engine("kv", "upgrade", "--cluster", group.dir).code == 0
        eventually(lambda: levels(group) == [CURRENT_LEVEL] * 3)
        put_with_new_operation(group, b"late")
        assert_replicas_agree(group, 3)
        listed = installation.run("0.2", "kv", "range", "--cluster", group.dir, "--json")
        assert [row["key"] for row in json.loads(listed.out)["keys"]] == ["late", "old"]
        assert engine(*importing).code == 0
        assert installation.run("0.2", "kv", "get", "tags", "--cluster", group.dir).code == 2
        assert engine("kv", "snapshot", "backup", "--cluster", group.dir).code == 0

    for version in ci_or_full(["0.2"], ["0.1", "0.2"]):
        refused = installation.run(version, "kv", "serve", "--dir", f"{group.dir}/1")
        assert refused.code != 0
        assert re.search(f"member (has|is of) version {CURRENT_LEVEL}", refused.err)
    assert installation.run("0.2", "kv", "restore", "backup", "--dir", "restored").code == 0
    refused = installation.run("0.2", "kv", "up", "--dir", "restored", "--detach")
    assert refused.code != 0
    assert f"version {CURRENT_LEVEL} of group 1 is not supported" in refused.err


def test_old_release_gets_no_data_and_no_vote(installation, tmp_path):
    installation.install(CURRENT)
    (tmp_path / "adding").mkdir()
    with cluster(tmp_path, "--replicas", "1") as group, programs(tmp_path / "adding") as start:
        eventually(lambda: levels(group) == [CURRENT_LEVEL])
        put_with_new_operation(group, b"key")
        installation.install("0.2")
        adding = start("kv", "member", "add", "--cluster", group.dir, "--timeout", "never")
        log = tmp_path / "store" / "1.log"
        eventually(lambda: f"does not know format level {CURRENT_LEVEL}" in log.read_text())
        joining = status_of(group, 2)
        assert (version_of(joining), joining.last, joining.leader) == ("0.1.0", 0, 0)
        assert sorted(seat.role for seat in status_of(group, 1).seats) == ["joining", "voter"]

        installation.install(CURRENT)
        restart(group, 2)
        adding.succeed()
        assert version_of(status_of(group, 2)) == __version__
        assert_replicas_agree(group, 2)
