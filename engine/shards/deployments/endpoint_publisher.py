"""Publishes the addresses in a host's cluster file as a configuration of its sharded store.

Clients and other groups find a group by the configuration. Only the host of a part's leader
publishes the endpoints of that part, so hosts with different copies of the file do not take turns:
the leader accepts no other replicas than those in its own copy anyway.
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
    """Compares the configuration with the cluster file, for the parts of which the host has a
    replica. The arguments return the current file and the host's replicas."""

    def __init__(
        self,
        current_file: Callable[[], ClusterFile],
        own_replicas: Callable[[], Mapping[int, HostReplica]],
    ) -> None:
        self._current_file, self._own_replicas = current_file, own_replicas
        self._unlimited = Deadline(None, CHECK_SECONDS)

    def run(self) -> None:
        """Publish changes for as long as the process lives."""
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
    """Publish the endpoints of a replica's part if they have changed and the replica leads it."""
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
