"""Harness of the sharded store's labs on real processes, behind one fault proxy."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from labs.kv.kv_process_lab import KvLab
from labs.shards.shardkv_lab import CONTROLLER, SEGMENT_BYTES, ShardLab

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.client.store import Store
from engine.shards.group_client import GroupClient, enable_sharding
from engine.shards.messages import GroupShards


class ProcessShardLab(ShardLab, KvLab):
    """A sharded store whose replicas are real processes."""

    def __init__(
        self,
        folder: Path,
        seed: int,
        groups: int,
        shards: int,
        *,
        replicas: int = 1,
        controllers: int = 1,
        **options: Any,
    ) -> None:
        """`replicas` is the number in each group; the other options are those of `KvLab`."""
        servers = self.set_shape(groups, shards, replicas, controllers)
        flags = "--segment-bytes", str(SEGMENT_BYTES)
        super().__init__(folder, seed, servers, flags=flags, **options)

    def enable_sharding(self, group: int) -> bool:
        admins = [self.group.admin_address(self.names[at]) for at in self.members[group]]
        controllers = self.endpoints_of(CONTROLLER).peers
        try:
            enable_sharding(resolve_cluster(",".join(admins)), group, self.shards, controllers)
        except ConnectionFailed, OutcomeUnknown:  # it has lost its leader
            return False
        return True

    def shards_of(self, group: int) -> GroupShards | None:
        with GroupClient(self.endpoints_of(group).clients, timeout=2.0) as client:
            return client.shards()

    def connect_to(self, servers: Sequence[str], name: str, seconds: float) -> Store:
        return Store(servers, timeout=seconds, via=self.via(name))

    def peers_address(self, name: str) -> str:
        return str(self.group.cluster.address(name))

    def restart(self, *servers: int) -> None:
        """Start replicas from their disks, all at the same time. Running ones are killed first."""
        running = self.group.running()
        self.kill(*[at for at in servers if self.names[at] in running])
        for at in servers:
            self.group.start(self.names[at], wait=False, **self._start_options(at))
        for at in servers:
            self.group.cluster.await_start(self.names[at])

    def _start_options(self, at: int) -> dict[str, Any]:
        members = next(members for members in self.members.values() if at in members)
        names = [self.names[member] for member in members]
        initial = ",".join(f"{self.group.ids[name]}={self.peers_address(name)}" for name in names)
        return {"flags": ("--initial", initial)}
