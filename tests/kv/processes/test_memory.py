"""Replicas whose data outgrows a real limit of their memory."""

from __future__ import annotations

import os
import resource
import signal
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from harness import Start, start
from kv.running_cluster import Cluster
from support import WATCHDOG, ci_or_full, engine, eventually, import_or_skip

from engine.errors import RefusedError
from engine.kv.admin.cluster_control import get_statuses
from engine.kv.client import Store, operations
from engine.kv.cluster_config import load_cluster
from engine.kv.quota import quota_of

__all__ = ["start"]
pytestmark = pytest.mark.processes
MIB = 1 << 20
VALUE = os.urandom(MIB // 2)


def limited(start: Start, kind: int, mebibytes: int) -> Start:
    limit = f"import resource; resource.setrlimit({kind}, ({mebibytes * MIB},) * 2)"
    return partial(start, code=f"{limit}; from engine_cmd.main import main; main()")


def fill(cluster: Cluster, count: int = 600) -> int:
    """Write values until one is refused, and return how many were stored."""
    with Store(cluster.dir, timeout=WATCHDOG) as store:
        for number in range(count):
            try:
                store.put(f"big/{number}", VALUE)
            except RefusedError:
                return number
    return count


def data_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[5]) * resource.getpagesize()


def logs(cluster: Cluster) -> str:
    return "".join(path.read_text() for path in Path(cluster.dir).glob("?.log"))


@pytest.mark.parametrize(("kind", "size"), [(resource.RLIMIT_DATA, 110), (resource.RLIMIT_AS, 170)])
def test_full_replica_serves_and_restarts(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: int, size: int
) -> None:
    monkeypatch.delenv("ENGINE_SEGMENT_BYTES", raising=False)
    flags = "--replicas", "1", "--no-restart", "--redis", "0"
    with Cluster(limited(start, kind, size), tmp_path / "store", *flags) as cluster:
        stored = fill(cluster)
        assert 10 < stored < size
        with Store(cluster.dir, timeout=WATCHDOG) as store:
            for _ in range(size):  # the event history would exceed the memory
                store.put("big/0", VALUE)
        host, port = cluster.statuses()[1].redis.rsplit(":", 1)
        redis = import_or_skip("redis", "test")
        with (
            redis.Redis(host, int(port), protocol=2, socket_timeout=None) as client,
            pytest.raises(redis.exceptions.OutOfMemoryError),
        ):
            client.set("more", VALUE * 2)
        eventually(
            lambda: "limited by memory" in engine("kv", "status", "--cluster", cluster.dir).out
        )
        eventually(lambda: "WARNING quota:" in logs(cluster), description="a warning")
        cluster.down()
        cluster.up()
        with Store(cluster.dir, timeout=WATCHDOG) as store:
            assert store.get("big/1").value == VALUE
            assert store.delete_prefix("big/") == stored
            store.put("more", VALUE)


def test_follower_with_less_memory_limits_the_leader(start: Start, tmp_path: Path) -> None:
    with Cluster(start, tmp_path / "store", "--no-restart", *FIXED_TIMING) as cluster:
        number = cluster.settle() % 3 + 1
        follower = cluster.statuses()[number]
        limit = data_bytes(follower.pid) + 100 * MIB
        resource.prlimit(follower.pid, resource.RLIMIT_DATA, (limit, limit))

        def quotas() -> list[int]:
            return [quota_of(dict(one.figures)).quota_bytes for one in cluster.statuses().values()]

        eventually(lambda: max(quotas()) < 100 * MIB, description="the follower's report")
        assert 10 < fill(cluster) < 100
        assert len(cluster.statuses()) == 3
        assert engine("kv", "hash", "--cluster", cluster.dir).code == 0


@pytest.mark.skipif(ci_or_full(True, False), reason="takes long: only with ENGINE_DOSE=full")
def test_follower_restarts_once_for_a_snapshot_that_fits_only_alone(
    start: Start, tmp_path: Path
) -> None:
    flags = "--quota", "30M", "--snapshot-bytes", str(8 * MIB)
    with Cluster(limited(start, resource.RLIMIT_DATA, 160), tmp_path / "store", *flags) as cluster:
        cluster.planted = "has run out of memory"
        stored, number = fill(cluster), cluster.settle() % 3 + 1
        pids = cluster.pids()
        pid = pids.pop(number)
        eventually(lambda: cluster.statuses()[number].commands == stored)
        os.kill(pid, signal.SIGSTOP)
        try:
            with Store(cluster.dir, timeout=WATCHDOG) as store:
                others = [one for one in load_cluster(cluster.dir) if one.id != number]
                behind = max(one.last for one in get_statuses(others, WATCHDOG).values()) + 20
                while min(one.base for one in get_statuses(others, WATCHDOG).values()) < behind:
                    revision = store.put("big/0", VALUE)
            resource.prlimit(pid, resource.RLIMIT_DATA, (data_bytes(pid) + 12 * MIB,) * 2)
            # The leader has queued copies of the first chunk, which alone could exceed that limit.
            for other in pids.values():
                os.kill(other, signal.SIGKILL)
        finally:
            os.kill(pid, signal.SIGCONT)
        cluster.wait_until_restarted(number, pid)
        eventually(lambda: cluster.statuses()[number].commands == revision)
        assert "has run out of memory" in cluster.supervisor.stderr()


@pytest.mark.parametrize("snapshot_bytes", [0, 50 * MIB], ids=["log", "snapshot"])
def test_replica_that_cannot_load_its_data_stops_once(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, snapshot_bytes: int
) -> None:
    monkeypatch.setenv("ENGINE_SEGMENT_BYTES", str(4 * MIB))
    flags = "--replicas", "1", "--snapshot-bytes", str(snapshot_bytes)
    with Cluster(start, tmp_path / "store", *flags) as cluster:
        with Store(cluster.dir, timeout=WATCHDOG) as store:
            store.run(operations.configure({"history_bytes": 0}))
        assert fill(cluster, 101) == 101
        if snapshot_bytes:
            eventually(lambda: cluster.statuses()[1].snapshot, description="a snapshot")
        cluster.down()
        up = limited(start, resource.RLIMIT_DATA, 64)("kv", "up", "--dir", cluster.dir, *flags)
        try:
            eventually(lambda: "too little memory for its data" in up.stderr())
        finally:
            with suppress(ProcessLookupError):
                up.process.terminate()
            up.wait()
        assert "restarted" not in up.stderr()
        assert "Traceback" not in logs(cluster)
        cluster.up()
        with Store(cluster.dir, timeout=WATCHDOG) as store:
            assert store.count() == 101


def test_limit_too_small_to_start_is_one_sentence(start: Start, tmp_path: Path) -> None:
    assert engine("raft", "init", str(tmp_path / "member")).code == 0
    replica = limited(start, resource.RLIMIT_DATA, 32)("kv", "serve", "--dir", tmp_path / "member")
    assert replica.wait() == RefusedError.exit_code
    assert "too little memory to start" in replica.stderr()
