"""Sharded store on several hosts, as its cluster file (`engine.kv.cluster_file`) describes it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.admin.endpoints import ClusterEndpoints, file_endpoints
from engine.kv.cluster_file import ClusterFile, HostAddress
from engine.kv.hosts.folders import new_group, update_cluster
from engine.kv.sharding import GroupEndpoints
from engine.kv.store_parts import CONTROLLER
from engine.replica.client_messages import Status
from engine.shards.deployments.deployment import Deployment
from engine.shards.group_client import enable_sharding
from engine.terminal import command_line, quote_path


class HostDeployment(Deployment):
    """Sharded store on several hosts, whose groups and shard controller are listed in a cluster
    file."""

    def __init__(self, file: ClusterFile, connection_options: Mapping[str, Any]) -> None:
        super().__init__(file.folder, connection_options)
        self.file = file

    def group_numbers(self) -> list[int]:
        return self.file.groups

    def admin(self, part: int) -> ClusterEndpoints:
        return file_endpoints(self.file, part, self.connection_options)

    def endpoints(self, part: int) -> GroupEndpoints:
        replicas = self.file.replicas_of(part)
        clients = tuple([replica.client for replica in replicas])
        return GroupEndpoints(clients, tuple([replica.peers for replica in replicas]))

    def group_statuses(self, lost: Collection[int] = ()) -> list[Status]:
        """Return the statuses of the first group that answers, without asking the `lost` ones."""
        for group in self.file.groups:
            if group not in lost and (statuses := self.admin(group).statuses()):
                return list(statuses.values())
        return []

    def add_group(self, addresses: Sequence[HostAddress]) -> int:
        """Reserve a number for a new group, create the folders for its replicas at `addresses`, and
        return the number. Raises EngineError."""
        self.admin(CONTROLLER).wait_for_leader()  # refuses the folder of an application
        with self.connect_controller() as controller:
            if missing := controller.query().groups.keys() - set(self.file.groups):
                raise RefusedError(
                    f"{self.file.path} does not list group {min(missing)}, so it is outdated: copy "
                    "the current one from a host."
                )
            group = controller.next_group_number(self.file.next_group)
        with new_group(self.file, group, addresses, self.group_statuses()) as self.file:
            return group

    def prepare_group(self, group: int, timeout: float | None) -> None:
        with self.connect_controller(timeout) as controller:
            count = len(controller.query().owners)
        admin = self.admin(group).with_timeout(timeout)
        try:
            admin.wait_for_leader()
        except ConnectionFailed:
            raise ConnectionFailed(f"It has no leader. {self._start_advice(group)}.") from None
        enable_sharding(admin, group, count, self.endpoints(CONTROLLER).peers)

    def advice(self, part: int) -> str:
        verb = "rebuild-controller" if part == CONTROLLER else f"restore FILE --group {part}"
        return (
            f"{self._start_advice(part)}; if the data is lost, run `engine shards "
            f"{command_line(verb.split())} --cluster {quote_path(self.location)}`."
        )

    def _start_advice(self, part: int) -> str:
        replicas = [f"replica {one.id} at {one.address}" for one in self.file.replicas_of(part)]
        return f"Start {', '.join(replicas)} with `engine shards serve`"

    def remove_group(self, group: int) -> str:
        ids = ", ".join(str(replica.id) for replica in self.file.replicas_of(group))
        kept = [replica for replica in self.file.replicas if replica.group != group]
        self.file = self.file._replace(replicas=tuple(kept))
        update_cluster(self.file)
        return (
            f"Copy {self.file.path} into the folders of all hosts and applications. That stops the "
            f"replicas {ids}: then delete data/ID and keys/replica-ID.* of each."
        )
