"""engine's store as a competitor of the benchmark, and the load generator of `engine bench kv`,
which is used for it and for Redis."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from signal import Signals
from typing import Any, ClassVar

from engine.bench.store_benchmark import measure_failover
from engine.bench.store_engine import StoreTarget
from engine.bench.store_load import LoadGenerator, warm_up_seconds
from engine.bench.store_target import Target
from engine.bench.store_workload import MIXES, Load, Mix
from engine.kv.cluster_config import load_cluster
from engine.testing import TemporaryStore
from store.servers.base import KEYS, SOCKETS_MAX, VALUE_BYTES, WAIT_SECONDS, Store

LOADS = {"put": MIXES["W"], "get": MIXES["C"], "mix": Mix("10 % writes", 0.9)}


def key_generator(target: Target, keys: int = KEYS) -> LoadGenerator:
    """Return a load generator whose keys are the same 16-byte keys that the peers' load generators
    use."""
    return LoadGenerator(target, keys, "key-")


def run_load(generator: LoadGenerator, name: str, clients: int, seconds: float) -> dict[str, Any]:
    """Run a load, and return its figures under the same names that the peers' load generators
    print."""
    turn = generator.measure(Load(LOADS[name], clients, connections=SOCKETS_MAX), seconds)
    return {
        "ops": turn.per_second,
        "p50_ms": turn.p50_ms,
        "p99_ms": turn.p99_ms,
        "max_ms": turn.max_ms,
        "done": turn.per_second * (turn.seconds + warm_up_seconds(seconds)),
        "load_cores": turn.generator_cores,
    }


class EngineStore(Store):
    name = "ours"
    options: ClassVar[dict[str, Any]] = {}
    """Further arguments of `TemporaryStore`."""
    guarantee = (
        "an acknowledged write is on the disks of two of three replicas; a retried write is "
        "applied once; reads are linearizable"
    )

    def __init__(self, folder: Path, load: Path = Path()) -> None:
        self.resources = ExitStack()
        super().__init__(folder, load)

    @classmethod
    def build(cls, work: Path) -> Path:
        return work  # its load generator is a part of the package

    def start(self) -> None:
        self.folder.mkdir()
        store = TemporaryStore(proxy=False, dir=self.folder, **self.options)
        self.temporary = self.resources.enter_context(store)
        self.cluster = store.cluster
        target = self.resources.enter_context(StoreTarget(self.cluster, timeout=WAIT_SECONDS))
        self.generator = key_generator(target)

    def find_leader(self) -> None:
        self.pids, self.leader = self.temporary.pids(), self.temporary.leader()

    @property
    def leader_address(self) -> str:
        return load_cluster(self.cluster)[self.leader - 1].client

    @property
    def leader_pid(self) -> int:
        return self.pids[self.leader - 1]

    def fill(self) -> None:
        self.generator.fill(VALUE_BYTES)

    def run(self, protocol: str, clients: int, seconds: float) -> dict[str, Any]:
        return run_load(self.generator, protocol, clients, seconds)

    def measure_failover(self, fault: Signals) -> float:
        """Send the leader a signal, and return the milliseconds until one client's next write."""
        load = Load(MIXES["W"], clients=1)
        return measure_failover(self.generator, self.temporary, load, 1.0, fault).failover_ms

    def close(self) -> None:
        self.resources.close()
