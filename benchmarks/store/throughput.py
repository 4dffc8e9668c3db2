"""Benchmark of the key/value store against its peers: throughput, failover, a million keys.

Each store has three replicas on this computer. Keys have 16 bytes (10 000 of them, all written
before the first run) and values 256, with N outstanding requests over min(N, 100) connections to
the leader; engine and Redis get them from the load generator of `engine bench kv`.
All stores run all the time and are measured in turn within a round, in an order that
rotates; the result is the ratio of medians. The table states the guarantees of each store, and
whether writes are fsynced, since they differ. A peer that is not installed is listed with the
packages to install.

Clients that share a connection send their simultaneous requests together, as the usual client
libraries do. Redis blocks a connection during `WAIT`, so the clients of one connection take turns.
A lone request costs the generator some microseconds more than a loop in C, which matters for a lone
read of Redis.

With one client, the interpreter takes about half of engine's CPU time for a write, and the
operating system a third. With 100 connections, ZeroMQ's I/O thread takes half of it for reads. A
snapshot costs 6 % of the puts at 1000 clients; `--snapshot-bytes` of 256 MiB returns most of that,
but a replica that starts may then read four times as much of the log.

With `--kills`, the leader is killed (-9) or stopped while a client keeps writing; the result is the
time until the next acknowledged write. Peers are measured a third as often. With `--keys 1000000`,
only of engine: memory per key, the longest stall while a snapshot is taken, and the time until a
killed replica serves requests after its restart.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
from harness.targets import target_values
from harness.workload import (
    Workload,
    add_names,
    make_parser,
    parse_counts,
    progress,
    run_and_report,
)

from engine.bench.stopwatch import rotated
from engine.errors import EngineError
from store import failover, large_keyspace
from store.report import CLIENTS, PROTOCOLS, rows, show, store_targets
from store.servers import PEERS, EngineStore
from store.servers.base import Servers, Store, cpu_of

FAILURES = (
    AssertionError,
    EngineError,
    OSError,
    ValueError,
    psutil.Error,
    subprocess.SubprocessError,
)
"""Exceptions that mean that a peer does not work: it reports an error, is missing, or prints
invalid JSON."""


class StoreWorkload(Workload):
    """Benchmark of throughput, failover and many keys."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        unmet = {name: PEERS[name].unmet_requirements() for name in options.peers}
        self.missing = {name: why for name, why in unmet.items() if why}
        peers = {name: PEERS[name] for name in options.peers if name not in self.missing}
        self.kinds: dict[str, type[Store]] = {"ours": EngineStore, **peers}
        self.dropped: set[str] = set()
        """Peers that failed."""
        self.load: dict[str, Path] = {}
        self.turns: dict[tuple[str, str, int], list[dict[str, float]]] = {}
        """(store, protocol, clients) -> the result of each run."""
        self.idle: dict[str, float] = {}
        self.failovers: dict[str, dict[str, list[float]]] = {}
        self.million: dict[str, float] = {}

    def prepare(self) -> None:
        for name, kind in self.kinds.items():
            progress(f"building the load of {name}")
            with self._drop_on_failure(name, "its load was not built"):
                self.load[name] = kind.build(self.work)

    @contextmanager
    def _drop_on_failure(self, name: str, what: str) -> Iterator[None]:
        """Drop a peer that fails, and continue with the others. Failures of engine are raised."""
        try:
            yield
        except FAILURES as failed:
            if name == "ours":
                raise
            print(f"{name} is out: {what}: {failed}", file=sys.stderr)
            self.missing[name] = f"{what}: {' '.join(str(failed).split())[:300]}"
            self.dropped.add(name)

    def execute(self) -> None:
        if self.options.rounds:
            self._throughput()
        if self.options.kills:
            self._failover()
        if keys := self.options.keys:
            self.million = large_keyspace.measure(self.work / "keys", keys)

    def _throughput(self) -> None:
        stores: dict[str, Store] = {}
        try:
            for name, kind in self.kinds.items():
                if name not in self.dropped:
                    progress(f"starting {name}")
                    with self._drop_on_failure(name, "it did not start"):
                        stores[name] = kind(self.work / name, self.load[name])
                        self._warm(stores[name])
                    self._close_failed(stores, name)
            self._idle(stores)
            for store in stores.values():
                store.suspend()
            for turn in range(self.options.rounds):
                for protocol in self.options.loads:
                    for clients in self.options.clients:
                        self._measure_all(stores, turn, protocol, clients)
        finally:
            for store in stores.values():
                store.close()

    def _close_failed(self, stores: dict[str, Store], name: str) -> None:
        if name in self.dropped and name in stores:
            stores.pop(name).close()

    def _warm(self, store: Store) -> None:
        store.fill()
        for protocol in ("put", "get"):  # warm caches and segments of the log
            store.measure(protocol, 256, 2 * min(self.options.seconds, 1.0))
        store.find_leader()

    def _idle(self, stores: dict[str, Store]) -> None:
        """Measure the CPU use of each idle store, which slows down the measured one."""
        before = {name: cpu_of(store.pids) for name, store in stores.items()}
        seconds = self.options.seconds
        time.sleep(seconds)
        for name, store in stores.items():
            self.idle[name] = (cpu_of(store.pids) - before[name]) / seconds

    def _measure_all(
        self, stores: dict[str, Store], turn: int, protocol: str, clients: int
    ) -> None:
        """Measure every store once."""
        rounds = self.options.rounds
        for name in rotated(list(stores), turn):
            progress(f"round {turn + 1}/{rounds}: {protocol}, {clients} clients, {name}")
            with self._drop_on_failure(name, f"it failed in round {turn + 1}"):
                stores[name].resume()
                result = stores[name].measure(protocol, clients, self.options.seconds)
                stores[name].suspend()
                self.turns.setdefault((name, protocol, clients), []).append(result)
            self._close_failed(stores, name)

    def _failover(self) -> None:
        kills, load = self.options.kills, self.load
        self.failovers["ours"] = failover.measure_engine(self.work, kills)
        for name, peer in self.kinds.items():
            if name in load and issubclass(peer, Servers) and peer.fails_over:
                with self._drop_on_failure(name, "its failover was not measured"):
                    taken = failover.measure_peer(peer, self.work, load[name], max(1, kills // 3))
                    self.failovers[name] = {"killed": taken}

    def report(self) -> dict[str, Any]:
        about = {
            name: {
                "guarantee": kind.guarantee,
                "version": kind.version(),
                "idle_cores": self.idle.get(name),
            }
            for name, kind in self.kinds.items()
        }
        order = list(self.kinds)
        turns = dict(sorted(self.turns.items(), key=lambda item: order.index(item[0][0])))
        throughput = list(rows(turns, self.options.clients))
        return {
            "throughput": throughput,
            "seconds": self.options.seconds,
            "goals": target_values(store_targets(throughput)),
            "failover_ms": self.failovers,
            "million": self.million,
            "stores": about,
            "missing": self.missing,
        }


def main() -> int:
    parser = make_parser(__doc__, rounds=5)
    add_names(parser, "--peers", PEERS, "etcd,redis")
    add_names(parser, "--loads", PROTOCOLS, "put,get")
    add = parser.add_argument
    add("--seconds", type=float, default=1.0, help="of each turn")
    add("--kills", type=int, default=0, help="failovers of engine, and a third as many of a peer")
    add("--keys", type=int, default=0, help="measure memory and recovery with this many keys")
    add("--clients", type=parse_counts, default=CLIENTS)
    add("--quick", action="store_true", help="one round of short turns")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.seconds = 1, min(options.seconds, 0.3)
    return run_and_report("store", StoreWorkload, options, show)
