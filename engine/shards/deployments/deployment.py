"""Deployment of a sharded store: where its groups and its shard controller run.

The commands of operators work with this interface. `engine.shards.deployments.lookup` returns the
implementation for a folder of `engine shards up` or for a cluster file.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from engine.errors import ConnectionFailed
from engine.kv.admin.cluster_control import current_leader
from engine.kv.admin.endpoints import ClusterEndpoints
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.kv.store_parts import CONTROLLER as CONTROLLER
from engine.kv.store_parts import part_name as part_name
from engine.replica.client_messages import Status
from engine.shards.admin.group_reports import GroupReport, ask_groups
from engine.shards.controller import ShardController
from engine.shards.group_client import GroupClient
from engine.shards.messages import GroupShards

ANSWER_SECONDS = 2.0
"""Time after which a group or shard controller that has not answered counts as down."""


class Deployment(ABC):
    """Access to the groups and the shard controller of a sharded store, wherever they run.

    An argument named `part` is a group number or `CONTROLLER`. `location` is the store's folder or
    cluster file. `connection_options` has the keys and the address mapping with which clients
    connect.
    """

    def __init__(self, location: str, connection_options: Mapping[str, Any]) -> None:
        self.location, self.connection_options = location, connection_options

    @abstractmethod
    def group_numbers(self) -> list[int]:
        """Return the numbers of all groups in ascending order. Groups that are lost, have left or
        have not joined yet are included; removed groups are not."""

    @abstractmethod
    def admin(self, part: int) -> ClusterEndpoints:
        """Return the admin endpoints of the replicas of a group or of the controller. Raises
        EngineError if they are unknown, for example because the folder is lost."""

    @abstractmethod
    def endpoints(self, part: int) -> GroupEndpoints:
        """Return the client and peer endpoints of a group or of the controller. Raises EngineError
        if they are unknown."""

    @abstractmethod
    def prepare_group(self, group: int, timeout: float | None) -> None:
        """Turn the running replicas of a new group, which start as an unsharded store, into group
        number `group` of this store, so that it can join. Do nothing if that has been done already.

        Replicas that are still starting get `timeout` seconds to answer. Raises EngineError.
        """

    @abstractmethod
    def remove_group(self, group: int) -> str:
        """Remove a group that has left the configuration and holds no shards. Its number is never
        reused. Return a message that says what the operator still has to do. Raises EngineError."""

    def on_joined(self, group: int) -> None:  # noqa: B027
        """Record in the deployment's own files, if it keeps any, that the shard controller has
        added a group to the configuration."""

    def known_problem(self, part: int) -> str:
        """Return an error message with a remedy if a group or the controller is known to be
        unavailable without contacting it, for example because its folder is missing. Otherwise
        return ""."""
        return ""

    def advice(self, part: int) -> str:
        """Return advice for the operator on what to do if a group or the controller does not
        answer."""
        return "Start its replicas."

    def connect_controller(self, timeout: float | None = 10.0) -> ShardController:
        """Return a client of the shard controller. Raises ConnectionFailed if it is known to be
        down."""
        if problem := self.known_problem(CONTROLLER):
            raise ConnectionFailed(problem)
        clients = self.endpoints(CONTROLLER).clients
        return ShardController(clients, timeout=timeout, **self.connection_options)

    def connect_group(self, group: int, timeout: float | None = ANSWER_SECONDS) -> GroupClient:
        """Return a client of a group. Raises EngineError if the group's endpoints are unknown."""
        clients = self.endpoints(group).clients
        return GroupClient(clients, timeout=timeout, **self.connection_options)

    def ask_groups[Answer](
        self, ask: Callable[[GroupClient], Answer], groups: Iterable[int] | None = None
    ) -> dict[int, Answer | None]:
        """Call `ask` with a client of each of `groups` (by default all), in parallel, and return
        the results by group number. A group that is known to be down is not asked, and its result
        is None."""
        from concurrent.futures import ThreadPoolExecutor

        def ask_group(group: int) -> Answer:
            with self.connect_group(group) as client:
                return ask(client)

        numbers = self.group_numbers() if groups is None else list(groups)
        asked = [group for group in numbers if not self.known_problem(group)]
        with ThreadPoolExecutor(len(asked) or 1) as threads:
            answers = dict(zip(asked, threads.map(ask_group, asked), strict=True))
        return {group: answers.get(group) for group in numbers}

    def group_shards(self, groups: Iterable[int] | None = None) -> dict[int, GroupShards | None]:
        """Ask each of `groups` (by default all) which shards it stores. The result for a group is
        None if none of its replicas answers."""
        return self.ask_groups(GroupClient.shards, groups)

    def group_reports(self, groups: Iterable[int] | None = None) -> dict[int, GroupReport | None]:
        """Ask each of `groups` (by default all) for its `GroupReport`. The result for a group is
        None if none of its replicas answers."""
        numbers = self.group_numbers() if groups is None else list(groups)
        asked = {n: self.endpoints(n).clients for n in numbers if not self.known_problem(n)}
        reports = ask_groups(asked, timeout=ANSWER_SECONDS, **self.connection_options)
        return {group: reports.get(group) for group in numbers}

    def statuses(self, part: int) -> dict[int, Status]:
        """Return the status of each replica of a group or of the controller, by replica ID.
        Replicas that do not answer are left out. Raises EngineError without the admin key."""
        return {} if self.known_problem(part) else self.admin(part).statuses(ANSWER_SECONDS)

    def leader_status(self, group: int) -> Status | None:
        """Return the status of a group's leader; None if there is none. Raises EngineError without
        the admin key."""
        statuses = self.statuses(group)
        return statuses.get(current_leader(statuses))

    def adopted_configuration(self) -> ShardConfiguration | None:
        """Return the newest configuration that a group follows; None if no group answers."""
        found = self.ask_groups(GroupClient.configuration).values()
        return max(filter(None, found), key=lambda one: one.number, default=None)
