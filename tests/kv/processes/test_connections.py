"""A store whose replicas have no file descriptors left, and one whose sockets were deleted."""

from __future__ import annotations

import os
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from kv.running_cluster import Cluster, cluster
from support import WATCHDOG, engine, eventually

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def one(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("c"), "--replicas", "1") as made:
        made.leader()
        yield made


def test_replica_without_descriptors_keeps_serving(one: Cluster) -> None:
    (pid,) = one.pids().values()
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    assert soft == hard, "a server raises its limit"
    with Store(one.dir, timeout=WATCHDOG) as linked, Store(one.dir, timeout=WATCHDOG) as late:
        linked.put("k", "1")
        # Clients leave a quarter of the descriptors free, and admin clients an eighth.
        resource.prlimit(
            pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) * 5 // 4, hard)
        )
        with pytest.raises(RefusedError, match="has reached its connection limit"):
            late.put("k", "2")
        ran = engine("kv", "put", "k", "2", "--cluster", one.dir)
        assert (ran.code, ran.err.count("\n")) == (6, 1), ran
        linked.put("k", "3")
        assert dict(one.statuses()[1].counters)["clients_refused_full"] >= 2
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))
        eventually(lambda: put(late), description="the client to get in")
    assert one.pids() == {1: pid}


def test_removed_sockets_are_recreated(one: Cluster) -> None:
    before = one.pids()
    with Store(one.dir, timeout=WATCHDOG) as linked:
        linked.put("k", "1")
        folder = load_cluster(one.dir)[0].sockets
        assert Path(folder).parent == Path(os.environ["TMPDIR"])
        shutil.rmtree(folder)
        with Store(one.dir, timeout=WATCHDOG) as new:
            new.put("k", "2")
        linked.put("k", "3")
    assert one.pids() == before
    log = Path(one.dir, "1.log")
    eventually(
        lambda: f"removed the socket {folder}/1," in log.read_text(),
        description="a line in the log",
    )
    output = [line for line in log.read_text().splitlines() if "removed the socket" in line]
    assert len(output) == len(set(output)), "it is logged once"


def put(store: Store) -> bool:
    try:
        return store.put("k", "4") > 0
    except ConnectionFailed, RefusedError:
        return False
