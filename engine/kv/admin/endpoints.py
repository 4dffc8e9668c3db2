"""Admin connections to a cluster: by the folder of `engine kv up`, by a cluster file, or by the
replicas' admin endpoints."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.kv.admin.cluster_control import current_leader, get_statuses
from engine.kv.cluster_config import ReplicaInfo, has_cluster_file, load_cluster
from engine.kv.socket_directory import has_listener
from engine.record import Record
from engine.replica.client import AdminClient
from engine.terminal import quote
from engine.waiting import Deadline

if TYPE_CHECKING:
    from engine.kv.cluster_file import ClusterFile
    from engine.replica.client_messages import Status

ELECTION_SECONDS = 5.0
SILENCE_SECONDS = 4.0
"""Time after which a command acts without a replica that has not answered."""

Answer = TypeVar("Answer")


class AdminEndpoint(Record):
    """Replica that another machine may run. Without a cluster file only its admin endpoint is
    known, and `id` is its position in the list of endpoints."""

    id: int
    admin: str
    member: int = 0
    client: str = ""

    @property
    def is_unreachable(self) -> bool:
        """Return whether nothing listens at a socket on this machine."""
        return self.admin.startswith("ipc:///") and not has_listener(self.admin)


AnyReplica = ReplicaInfo | AdminEndpoint


class ClusterEndpoints(Record):
    """Replicas of a cluster. `folder` is that of `engine kv up`, otherwise ""; `file` is the
    cluster file, if there is one. `connection_options` has the keys and the address mapping."""

    replicas: tuple[AnyReplica, ...]
    folder: str
    connection_options: Mapping[str, Any]
    file: ClusterFile | None = None
    leader_timeout: float = 0.0
    """Time for which `wait_for_leader` goes on even if no majority answers."""
    part: int | None = None
    """Group or controller, if the cluster file is that of a sharded store."""

    def with_timeout(self, timeout: float | None) -> ClusterEndpoints:
        """Return endpoints that wait this long for the leader of a cluster file: a host that does
        not answer at once may be starting or slow."""
        if self.file is None:
            return self
        return self._replace(leader_timeout=inf if timeout is None else timeout)

    def statuses(self, seconds: float | None = None) -> dict[int, Status]:
        """Return the status of each replica that answers, by `id`. Raises RefusedError if an
        endpoint is not an admin endpoint, or does not accept our key."""
        if seconds is None:
            seconds = max(1.0, min(self.leader_timeout or inf, SILENCE_SECONDS))
        if self.folder:
            replicas = [replica for replica in self.replicas if isinstance(replica, ReplicaInfo)]
            return get_statuses(replicas, seconds)
        answers = self.ask_all(partial(self._status, seconds=seconds))
        return {number: status for number, status in answers.items() if status is not None}

    def ask_all(self, ask: Callable[[AnyReplica], Answer]) -> dict[int, Answer]:
        """Call a function for all replicas at once, so that their timeouts do not add up, and
        return its results by `id`."""
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(len(self.replicas)) as threads:
            answers = threads.map(ask, self.replicas)
            return dict(zip([replica.id for replica in self.replicas], answers, strict=True))

    def _status(self, replica: AnyReplica, seconds: float) -> Status | None:
        if isinstance(replica, AdminEndpoint) and replica.is_unreachable:
            return None
        try:
            with AdminClient(replica.admin, timeout=seconds, **self.connection_options) as client:
                return client.status()
        except ConnectionFailed:
            return None
        except RefusedError as error:
            raise self.explain_refusal(error) from None

    def explain_refusal(self, error: RefusedError) -> RefusedError:
        """Return the error for an endpoint that refuses admin requests."""
        if self.folder:
            return error
        if self.file is None:
            reason = str(error).rstrip(".")
            return RefusedError(f"{reason}. Are these the replicas' --admin endpoints?")
        from engine.kv.hosts.keys import APPLICATION_ROLES

        keys, role = os.path.split(self.connection_options["token"])
        if role in APPLICATION_ROLES:
            command = "shards" if self.file.is_sharded else "kv"
            return RefusedError(
                f"{keys} has the key of a {role}, but this command needs the folder with the admin "
                f"key: give --cluster the folder that `engine {quote(command)} init` has created."
            )
        return error

    def wait_for_leader(self, seconds: float = ELECTION_SECONDS) -> tuple[AnyReplica, Status]:
        """Return the leader and its status, and wait for it while a majority answers, or runs on
        this machine and is only slow. Raises ConnectionFailed."""
        deadline = Deadline(self.leader_timeout or seconds)
        patience = 1.0
        while True:
            statuses = self.statuses(patience)
            number = current_leader(statuses)
            if number:
                leader = next(replica for replica in self.replicas if replica.id == number)
                return leader, statuses[number]
            running = [one for one in self.replicas if one.id in statuses or _listens_here(one)]
            may_elect = self.leader_timeout or 2 * len(running) > len(self.replicas)
            if not may_elect and patience < SILENCE_SECONDS:
                patience = SILENCE_SECONDS
            elif not may_elect or not deadline.wait():
                raise ConnectionFailed(
                    f"No leader, so nothing was changed: {len(statuses)} of "
                    f"{len(self.replicas)} replicas reachable."
                )


def _listens_here(replica: AnyReplica) -> bool:
    return replica.admin.startswith("ipc:///") and has_listener(replica.admin)


def file_endpoints(
    file: ClusterFile, part: int | None, connection_options: Mapping[str, Any]
) -> ClusterEndpoints:
    """Return the replicas of a part in a cluster file; None for a store that is not sharded. Raises
    NotFoundError."""
    replicas = file.replicas_of(part)
    hosts = [AdminEndpoint(one.id, one.admin, one.member, one.client) for one in replicas]
    return ClusterEndpoints(tuple(hosts), "", connection_options, file, part=part)


def resolve_cluster(
    cluster: str,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
    part: int | None = None,
) -> ClusterEndpoints:
    """Resolve the folder of `engine kv up`, a cluster file or its folder, or a list of endpoints:
    A,B,C. Of the cluster file of a sharded store it returns one part, by default the first group.
    Raises EngineError."""
    if has_cluster_file(cluster):
        from engine.kv.cluster_file import read_cluster_file
        from engine.kv.hosts.keys import client_keys

        file = read_cluster_file(cluster)
        options = {"token": client_keys(file, token), "via": via}
        return file_endpoints(
            file, next(iter(file.groups), None) if part is None else part, options
        )
    if "://" not in cluster:
        return ClusterEndpoints(tuple(load_cluster(cluster)), cluster, {})
    addresses = cluster.split(",")
    if len(set(addresses)) < len(addresses):
        raise UsageError("An endpoint is listed twice: each replica has its own.")
    replicas = tuple([AdminEndpoint(*pair) for pair in enumerate(addresses, 1)])
    return ClusterEndpoints(replicas, "", {"token": token, "via": via})
