"""Failover time: how long writes are unavailable after the leader was killed (-9) or stopped.

One client writes, the leader fails, and the client retries its next write as often as necessary.
The result is the time until that write is acknowledged; for engine, that of `engine bench kv
--kill-leader --mix W --clients 1`. All stores have their default timeouts, which dominate the
result. The clients of peers give up an attempt after 200 ms (`attempt` in `peers/loop.go`),
so their figures are less precise by that much.
"""

from __future__ import annotations

import signal
import subprocess
import time
from contextlib import closing
from itertools import product
from pathlib import Path

from harness.workload import progress

from engine.bench.stopwatch import last_lines
from store.servers.base import VALUE_BYTES, Servers
from store.servers.engine_store import EngineStore

SIGNALS = {"killed": signal.SIGKILL, "stopped": signal.SIGSTOP}
GOALS = {"killed": (150, 400), "stopped": (350, None)}
"""Targets of engine in milliseconds: median and maximum."""


def measure_engine(work: Path, kills: int) -> dict[str, list[float]]:
    """Return the milliseconds of each failover, by the kind of failure."""
    taken: dict[str, list[float]] = {failure: [] for failure in SIGNALS}
    with closing(EngineStore(work / "ours-failover")) as ours:
        ours.fill()
        for failure, turn in product(SIGNALS, range(kills)):
            progress(f"failover: ours, {failure}, {turn + 1}/{kills}")
            taken[failure].append(ours.measure_failover(SIGNALS[failure]))
    return taken


def measure_peer(peer: type[Servers], work: Path, load: Path, kills: int) -> list[float]:
    """Measure failovers of a peer after SIGKILL, with the peer's own client."""
    taken = []
    with closing(peer(work / f"{peer.name}-killed", load)) as servers:
        servers.fill()
        for turn in range(kills):
            progress(f"failover: {peer.name}, killed, {turn + 1}/{kills}")
            servers.find_leader()
            taken.append(_kill_peer_leader_once(servers))
            servers.restart_killed()
    return taken


def _kill_peer_leader_once(servers: Servers) -> float:
    command = [str(servers.load), "failover", servers.all_addresses(), "1", "1", "0"]
    command.append(str(VALUE_BYTES))
    log = servers.folder / "client.log"  # client libraries log the failure there
    with (
        open(log, "ab") as errors,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
        ) as client,
    ):
        assert client.stdin is not None
        assert client.stdout is not None
        line = client.stdout.readline()
        assert line == "ready\n", f"{servers.name}, nothing is written: {last_lines(log)}"
        begin = time.monotonic()
        servers.kill_leader()
        client.stdin.write("go\n")
        client.stdin.flush()
        line = client.stdout.readline()
        taken = time.monotonic() - begin
        assert line == "acked\n", f"{servers.name}, the leader was killed: {last_lines(log)}"
        return taken * 1e3
