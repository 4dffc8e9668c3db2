"""A replica with few file descriptors, and the files that its starts leave."""

from __future__ import annotations

import resource
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from kv.running_cluster import cluster
from support import WATCHDOG, eventually

from engine.errors import OutcomeUnknown
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.testing.chaos.descriptor_exhaustion import open_descriptors

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="prlimit is Linux's"),
]

LIMIT = 256


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ENGINE_SEGMENT_BYTES", "16384")


def test_lagging_follower_reads_more_segments_than_the_leader_has_descriptors(tmp_path: Path):
    with cluster(tmp_path) as running, Store(running.dir, timeout=WATCHDOG) as store:
        pids = running.pids()
        for pid in pids.values():
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (LIMIT, LIMIT))
        follower = min(pids.keys() - {running.leader()})
        with running.stopped(follower):
            for number in range(LIMIT + 50):  # more than the log's cache holds
                store.put(f"key {number % 10}", bytes(70_000))
        last = max(status.commit for status in running.statuses().values())
        eventually(lambda: (one := running.statuses().get(follower)) and one.applied >= last)
        assert running.statuses()[follower].snapshot == 0
        assert running.pids() == pids


def test_clients_of_both_ports_leave_descriptors_for_the_log_and_snapshots(tmp_path: Path) -> None:
    flags = "--replicas", "1", "--redis", "0", "--snapshot-bytes", "50000"
    with (
        cluster(tmp_path, *flags) as running,
        Store(running.dir, timeout=WATCHDOG) as store,
        ExitStack() as connections,
    ):
        status = running.statuses()[1]
        store.put("key", "value")
        resource.prlimit(status.pid, resource.RLIMIT_NOFILE, (LIMIT, LIMIT))
        host, _, port = status.redis.removeprefix("redis://").rpartition(":")
        for _ in range(LIMIT):
            native = connections.enter_context(socket.socket(socket.AF_UNIX))
            native.connect(load_cluster(running.dir)[0].client.removeprefix("ipc://"))
        for _ in range(LIMIT):
            redis = connections.enter_context(socket.create_connection((host, port), WATCHDOG))
            redis.sendall(b"PING\r\n")
            if (reply := redis.recv(100)) != b"+PONG\r\n":
                break
        assert reply.startswith(b"-ERR max number of clients")
        assert open_descriptors(status.pid) < LIMIT - 32
        for _ in range(30):
            store.put("key", bytes(10_000))
        eventually(lambda: running.statuses()[1].snapshot, "a snapshot")
        assert running.pids() == {1: status.pid}


def test_replica_without_any_descriptor_names_the_cause_and_is_restarted(tmp_path: Path) -> None:
    with cluster(tmp_path, "--replicas", "1") as running:
        running.planted = "has run out of file descriptors"
        pid, log = running.pids()[1], Path(running.dir, "1.log")
        with Store(running.dir, timeout=WATCHDOG) as store:
            store.put("kept", "1")
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (open_descriptors(pid) // 2,) * 2)
            with suppress(OutcomeUnknown):
                for _ in range(10):
                    store.put("key", bytes(100_000))
            running.wait_until_restarted(1, pid)
            assert store.get("kept").value == b"1"
        assert "its data is intact: raise `ulimit -n`" in log.read_text()
        assert "The disk of" not in log.read_text()


def test_starts_add_no_files_and_remove_unfinished_snapshots(tmp_path: Path) -> None:
    with cluster(tmp_path, "--replicas", "1") as running:
        log = Path(running.dir, "1", "log")
        with Store(running.dir, timeout=WATCHDOG) as store:
            store.put("key", "value")
            (log / f"snapshot-{1:08x}-{1:016x}-{1:016x}.taking").write_bytes(b"unfinished")
            for _ in range(2):
                running.wait_until_restarted(1, running.kill(1))
                assert store.get("key").value == b"value"
        assert [path.name[:4] for path in log.iterdir() if "spare" not in path.name] == ["log-"]
