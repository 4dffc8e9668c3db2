"""Engine with many keys: memory per key, longest stall during a snapshot, recovery time."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import psutil
from harness.workload import progress

from engine.errors import EngineError
from engine.kv.admin.backup import StoreAdminClient
from engine.kv.client.store import Store as Client
from engine.kv.cluster_config import load_cluster
from store.servers.base import VALUE_BYTES
from store.servers.engine_store import EngineStore, key_generator

SNAPSHOTS = 3


def measure(folder: Path, keys: int) -> dict[str, float]:
    progress(f"{keys} keys")
    with closing(EngineStore(folder)) as cluster:
        empty = min(psutil.Process(pid).memory_info().rss for pid in cluster.pids)
        key_generator(cluster.generator.target, keys).fill(VALUE_BYTES)
        cluster.find_leader()
        follower = cluster.leader % len(cluster.pids) + 1
        rss = psutil.Process(cluster.pids[follower - 1]).memory_info().rss
        return {
            "bytes_per_key": (rss - empty) / keys,
            "stall_ms": stall(cluster),
            "recovery_s": recovery(cluster, follower),
        }


def stall(cluster: EngineStore) -> float:
    """Return the slowest write of a single client, in ms, while the leader takes three
    snapshots."""
    replica = load_cluster(cluster.cluster)[cluster.leader - 1]
    script = (
        "import sys; from engine.kv.admin.backup import StoreAdminClient\n"
        "with StoreAdminClient(sys.argv[1], timeout=120) as admin: admin.take_snapshot()"
    )
    slowest = 0.0
    with Client(cluster.cluster, timeout=10) as store:
        store.put("stall", "x")  # establishes the connection
        for _ in range(SNAPSHOTS):
            process = subprocess.Popen([sys.executable, "-c", script, replica.admin])
            while process.poll() is None:
                begin = time.monotonic()
                store.put("stall", "x")
                slowest = max(slowest, time.monotonic() - begin)
            assert process.returncode == 0
    return slowest * 1e3


def recovery(cluster: EngineStore, follower: int) -> float:
    """Kill a follower, and return the seconds from its restart until it answers a local read. It is
    restarted as a new interpreter, unlike the replicas of a temporary store, so that the time is
    realistic."""
    seats = load_cluster(cluster.cluster)
    replica = seats[follower - 1]
    with StoreAdminClient(replica.admin, timeout=120) as admin:
        admin.take_snapshot()
    cluster.temporary.kill(follower)
    with StoreAdminClient(seats[cluster.temporary.leader() - 1].admin, timeout=120) as admin:
        applied = admin.status().applied
    command = [sys.executable, "-m", "engine_cmd.main", "kv", "serve", "--dir", replica.folder]
    command += ["--initial", ",".join(f"{one.member}={one.peers}" for one in seats)]
    command += ["--listen", replica.peers, "--clients", replica.client, "--admin", replica.admin]
    begin = time.monotonic()
    with open(f"{replica.folder}.log", "ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        while True:
            try:
                with StoreAdminClient(replica.admin, timeout=0.5) as admin:
                    if admin.status().applied >= applied:
                        break
            except EngineError:
                pass
        with Client([replica.client], timeout=10) as store:
            assert store.get("key-000000000001", local=True) is not None
        return time.monotonic() - begin
    finally:
        process.terminate()
        process.wait()
