"""Publishing of changed replica addresses from a host's cluster file to the shard controller.

Clients and other groups find a group through the configuration, so it must follow the cluster file.
The endpoints of a group, or of the controller, are published only by the host that runs its leader.
This keeps hosts with different copies of the file from overwriting each other, and the leader
accepts only the replicas in its own copy anyway.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress

from engine.errors import EngineError
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.keys import key_folder, key_name
from engine.kv.store_parts import CONTROLLER, part_name
from engine.runtime.stderr_log import log_info
from engine.shards.controller import ShardController
from engine.shards.deployments.host_deployment import HostDeployment
from engine.shards.group_client import GroupClient
from engine.waiting import Deadline

CHECK_SECONDS = 1.0


class EndpointPublisher:
    """Loop on a host that keeps the endpoints in the shard configuration equal to those in the
    cluster file. It covers the groups, and the controller, that have a replica on this host.

    `current_file` returns the current cluster file, and `own_replicas` the replicas of this host.
    """

    def __init__(
        self,
        current_file: Callable[[], ClusterFile],
        own_replicas: Callable[[], Mapping[int, HostReplica]],
    ) -> None:
        self._current_file, self._own_replicas = current_file, own_replicas
        self._unlimited = Deadline(None, CHECK_SECONDS)

    def run(self) -> None:
        """Keep writing changed replica endpoints to the shard configuration, for as long as the
        process lives."""
        while self._unlimited.wait():
            with suppress(EngineError):  # the controller is down, or the store has not started
                self._follow(self._current_file(), self._own_replicas())

    def _follow(self, cluster: ClusterFile, own: Mapping[int, HostReplica]) -> None:
        """Keep publishing endpoints until the cluster file or this host's replicas change. Raises
        EngineError."""
        if not own:
            return
        keys = os.path.join(key_folder(cluster), key_name(own[min(own)]))
        store = HostDeployment(cluster, {"token": keys})
        with store.connect_controller() as controller:
            while (self._current_file(), self._own_replicas()) == (cluster, own):
                for replica in own.values():
                    _publish(store, controller, replica)
                self._unlimited.wait()


def _publish(store: HostDeployment, controller: ShardController, replica: HostReplica) -> None:
    """If `replica` leads its group or the controller, and the cluster file lists other endpoints
    for it than the configuration does, write the new endpoints to the configuration."""
    part, configuration = replica.group or CONTROLLER, controller.query()
    endpoints = store.endpoints(part)
    if part == CONTROLLER:
        published = configuration.controllers
    else:
        published = configuration.groups.get(part, endpoints).peers
    if set(published) == set(endpoints.peers):
        return
    with GroupClient([replica.client], timeout=CHECK_SECONDS, **store.connection_options) as client:
        answer = client.shards()
    if answer is not None and answer.leads:
        if part == CONTROLLER:
            configuration = controller.set_endpoints({}, endpoints.peers)
        else:
            configuration = controller.set_endpoints({part: endpoints})
        log_info(f"addresses published: {part_name(part)}, configuration {configuration.number}")
