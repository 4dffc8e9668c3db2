"""Redis: a primary and two replicas, every write followed by WAIT."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from engine.bench.store_redis import RedisTarget
from store.servers.base import VALUE_BYTES, WAIT_SECONDS, Requirements, Servers
from store.servers.engine_store import key_generator, run_load


class Redis(Servers):
    name = "redis"
    guarantee = (
        "an acknowledged write is on the primary's disk and in the memory of one replica (WAITAOF "
        "of 7.2 would wait for its disk), and may be lost in a failover; the primary serves reads, "
        "which are not linearizable; there is no failover without Sentinel"
    )
    version_command = ("redis-server", "--version")
    needs = Requirements(("redis-server",), "redis-server")
    scheme = "redis://"

    @classmethod
    def build(cls, work: Path) -> Path:
        return work  # its load generator is that of engine

    def fill(self) -> None:
        target = RedisTarget(self.leader_address, timeout=WAIT_SECONDS, replicas=1)
        self.generator = key_generator(target)
        self.generator.fill(VALUE_BYTES)

    def run(self, protocol: str, clients: int, seconds: float) -> dict[str, Any]:
        return run_load(self.generator, protocol, clients, seconds)

    def server(self, number: int) -> list[str]:
        folder = self.folder / f"n{number}"
        folder.mkdir(exist_ok=True)
        command = ["redis-server", "--port", str(self.clients[number]), "--bind", "127.0.0.1"]
        command += ["--dir", str(folder), "--save", "", "--appendonly", "yes"]
        command += ["--appendfsync", "always"]
        if number:
            command += ["--replicaof", "127.0.0.1", str(self.clients[0])]
        return command

    def leader(self) -> int | None:
        """Return the primary once both replicas are in sync with it."""
        replication = self.request(0, b"INFO replication\r\nQUIT\r\n")
        return 0 if replication.count("state=online") == 2 else None
