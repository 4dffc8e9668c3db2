"""Sharded store that was set up by hand, without a folder or a cluster file. An operator names it
by the client endpoints of one group or of the controller.

The configuration lists the client and peer endpoints of the groups, and the peer endpoints of the
controller. The remaining endpoints are derived by the convention of cluster files and of `engine kv
serve`: the next TCP port, or the socket file next to the known one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from engine.errors import ConnectionFailed, NotFoundError, RefusedError, UsageError
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.sharding import GroupEndpoints
from engine.kv.store_parts import CONTROLLER, part_name
from engine.shards.deployments.deployment import ANSWER_SECONDS, Deployment
from engine.shards.group_client import GroupClient

NAMES = ("peers", "clients", "admin")
"""The three kinds of endpoint of a replica, in the order of their TCP ports. These are also the
default names of their socket files."""
CONNECT_SECONDS = 10.0


class EndpointDeployment(Deployment):
    """Sharded store that is known only by its endpoints, without a folder or a cluster file. Groups
    cannot be created or removed through it."""

    def __init__(self, location: str, connection_options: Mapping[str, Any]) -> None:
        """Fetch the configuration from `location`, a comma-separated list of client endpoints.
        Raises EngineError."""
        super().__init__(location, connection_options)
        given = tuple(location.split(","))
        with GroupClient(given, timeout=CONNECT_SECONDS, **connection_options) as client:
            answer = client.shards()
            configuration = None if answer is None else client.configuration()
        if answer is None:
            raise ConnectionFailed(
                f"No replica answers at {location}: give the --clients endpoints of the controller "
                "or of a group, and --keys that they accept."
            )
        if not configuration:
            raise RefusedError(f"The replicas at {location} are no part of a sharded store.")
        peers = configuration.controllers
        clients = _following(peers, "peers") if answer.group else given
        self._parts = {CONTROLLER: GroupEndpoints(clients, peers), **configuration.groups}
        for report in filter(None, self.group_reports().values()):
            self._parts = {**report.endpoints, **self._parts}  # groups that have left

    def group_numbers(self) -> list[int]:
        return sorted(self._parts.keys() - {CONTROLLER})

    def admin(self, part: int) -> ClusterEndpoints:
        addresses = ",".join(_following(self.endpoints(part).clients, "clients"))
        endpoints = resolve_cluster(addresses, **self.connection_options)
        if not (endpoints.statuses(ANSWER_SECONDS) or endpoints.statuses(CONNECT_SECONDS)):
            raise UsageError(
                f"No replica of {part_name(part)} answers at {addresses}: if its --admin endpoints "
                "are others, name them with --via ADDRESS=ENDPOINT."
            )
        return endpoints

    def endpoints(self, part: int) -> GroupEndpoints:
        if part not in self._parts:
            raise NotFoundError(f"The store at {self.location} has no group {part}.")
        return self._parts[part]

    def prepare_group(self, group: int, timeout: float | None) -> None:
        """Do nothing. This deployment knows only groups that have joined before, and those need no
        preparation."""

    def remove_group(self, group: int) -> str:
        return f"Stop the replicas of group {group}."


def _following(endpoints: tuple[str, ...], name: str) -> tuple[str, ...]:
    """Derive the replicas' client endpoints from their peer endpoints (`name` is "peers"), or their
    admin endpoints from their client endpoints ("clients"). For TCP this is the next port; for a
    socket file, the file with the next name in `NAMES`."""
    found = []
    for endpoint in endpoints:
        if endpoint.startswith("tcp://"):
            host, _, port = endpoint.rpartition(":")
            found.append(f"{host}:{int(port) + 1}")
        elif not endpoint.endswith(name):  # a client socket of `engine shards up`
            found.append(f"{endpoint}.admin")
        else:
            found.append(endpoint.removesuffix(name) + NAMES[NAMES.index(name) + 1])
    return tuple(found)
