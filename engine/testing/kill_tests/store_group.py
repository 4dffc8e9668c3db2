"""Replicas of one group of a temporary store, in the folders and at the sockets of `engine kv up`,
so that all commands and clients find them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from engine.kv.cluster_config import read_cluster, write_cluster
from engine.replica.client_messages import Status
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.chaos.replica_group import ReplicaGroup

STATUS_SECONDS = 2.0


class StoreGroup(ReplicaGroup):
    """One group of a temporary store: the replicas that `cluster.json` in `folder` lists. Their
    names are consecutive numbers, starting at `first`."""

    def __init__(
        self, folder: str, first: int, cluster: Cluster, flags: Sequence[str], factor: float
    ) -> None:
        replicas, _ = read_cluster(folder)
        self._replicas = {str(number): one for number, one in enumerate(replicas, first)}
        self.redis_ports: dict[str, int] = {}
        """Ports at which the replicas listen for Redis clients."""
        self.proxy_ports: dict[str, int] = {}
        """Ports at which the proxy accepts Redis clients and relays them to `redis_ports`, by
        replica."""
        self._has_proxied_clients = False
        for name, replica in self._replicas.items():
            cluster.assign_address(name, replica.peers)
        super().__init__(
            Path(folder),
            len(replicas),
            flags=flags,
            factor=factor,
            admin_seconds=STATUS_SECONDS,
            cluster=cluster,
            names=list(self._replicas),
        )

    def data_dir(self, name: str) -> Path:
        return Path(self._replicas[name].folder)

    def client_address(self, name: str) -> str:
        return self._replicas[name].client + (".own" if self._has_proxied_clients else "")

    def admin_address(self, name: str) -> str:
        return self._replicas[name].admin

    def proxy_clients(self) -> None:
        """Put the proxy in front of the replicas, so that it listens at the addresses that clients
        know. Call this before `start`."""
        self._has_proxied_clients = True
        for name, replica in self._replicas.items():
            self.proxy.serve_native_clients(name, replica.client, self.client_address(name))
        for name, port in self.redis_ports.items():
            self.proxy_ports[name] = self.proxy.serve_redis_clients(name, port)

    def start(self, name: str, **options: Any) -> None:
        flags = ["--redis", str(self.redis_ports[name])] if self.redis_ports else []
        if self.proxy_ports:
            flags += ["--redis-announce", f"127.0.0.1:{self.proxy_ports[name]}"]
        super().start(name, flags=flags, **options)
        if self._has_proxied_clients:
            self.proxy.exempt_replica(name, self.cluster.node(name).process.pid)

    def reset(self, name: str) -> None:
        super().reset(name)
        # The Redis ports of the other replicas look up the new member in `cluster.json`.
        replica = self._replicas[name]
        self._replicas[name] = replica._replace(member=self.ids[name], founder=False)
        write_cluster(str(self.folder), list(self._replicas.values()))

    def agreed_leader(self, statuses: Mapping[str, Status]) -> str:
        """Return the leader that a majority follows according to these statuses, or ""."""
        for name, status in statuses.items():
            if status.role == "leader":
                view = status.term, status.member
                followers = sum((one.term, one.leader) == view for one in statuses.values())
                if 2 * followers > len(self.names):
                    return name
        return ""
