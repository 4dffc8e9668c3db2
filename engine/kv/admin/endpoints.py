"""Admin connections to a cluster: by the folder of `engine kv up`, by a cluster file, or by the
replicas' admin endpoints."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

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
"""Time after which an admin command stops waiting for a replica that has not answered, and
continues without it."""


class AdminEndpoint(Record):
    """Address of a replica that may run on another machine. Without a cluster file, only its admin
    endpoint is known, and `id` is its position in the list of endpoints."""

    id: int
    admin: str
    member: int = 0
    client: str = ""

    @property
    def is_unreachable(self) -> bool:
        """Return whether the endpoint is a Unix socket at which no process listens. For TCP this is
        always False, since it cannot be checked at once."""
        return self.admin.startswith("ipc:///") and not has_listener(self.admin)


AnyReplica = ReplicaInfo | AdminEndpoint


class ClusterEndpoints(Record):
    """The replicas of one group, and how to connect to their admin endpoints.

    `folder` is the folder of `engine kv up`, or "" for any other cluster. `file` is the cluster
    file, if there is one. `connection_options` has the keys and the address mapping.
    """

    replicas: tuple[AnyReplica, ...]
    folder: str
    connection_options: Mapping[str, Any]
    file: ClusterFile | None = None
    leader_timeout: float = 0.0
    """Seconds for which `wait_for_leader` keeps trying even if no majority answers. With 0, it
    gives up as soon as a majority is known to be down."""
    part: int | None = None
    """Number of the group, or `CONTROLLER`, if the replicas come from the cluster file of a sharded
    store; otherwise None."""
    clients: Mapping[int, AdminClient] | None = None
    """Client of each replica by `id`, in a copy from `connected`."""

    @contextmanager
    def connected(
        self, kind: Callable[..., AdminClient] = AdminClient
    ) -> Iterator[ClusterEndpoints]:
        """Yield a copy that keeps a connection to each replica, unless this is one already. Opening
        a connection takes six round trips, so on a long link it may need several requests."""
        with ExitStack() as stack:
            clients = self.clients or {
                one.id: stack.enter_context(kind(one.admin, **self.connection_options))
                for one in self.replicas
            }
            yield self._replace(clients=clients)

    def with_timeout(self, timeout: float | None) -> ClusterEndpoints:
        """Return a copy whose `wait_for_leader` waits up to `timeout`, even if no majority answers.
        A remote host that does not answer at once may be starting or slow. If the endpoints do not
        come from a cluster file, return them unchanged."""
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
        with self.connected() as connected:
            answers = self.ask_all(partial(connected._status, seconds=seconds))
        return {number: status for number, status in answers.items() if status is not None}

    def ask_all[Answer](self, ask: Callable[[AnyReplica], Answer]) -> dict[int, Answer]:
        """Call a function for all replicas at once, so that their timeouts do not add up, and
        return its results by `id`."""
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(len(self.replicas)) as threads:
            answers = threads.map(ask, self.replicas)
            return dict(zip([replica.id for replica in self.replicas], answers, strict=True))

    def _status(self, replica: AnyReplica, seconds: float) -> Status | None:
        if isinstance(replica, AdminEndpoint) and replica.is_unreachable:
            return None
        assert self.clients is not None
        try:
            return self.clients[replica.id].status(seconds)
        except ConnectionFailed:
            return None
        except RefusedError as error:
            raise self.explain_refusal(error) from None

    def explain_refusal(self, error: RefusedError) -> RefusedError:
        """Return `error`, the refusal of an admin request, with a hint at its likely cause: a
        client endpoint was given, or a key that is not the admin's."""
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
        """Return the leader and its status. If there is none yet, wait up to `seconds`, but only
        while a majority answers or is running on this machine. If `leader_timeout` is set, wait up
        to that long instead, even without a majority. Raises ConnectionFailed."""
        if self.clients is None:
            with self.connected() as connected:
                return connected.wait_for_leader(seconds)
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
                    f"{self.no_leader_text(statuses)}, so nothing was changed: {len(statuses)} of "
                    f"{len(self.replicas)} replicas reachable."
                )

    def hidden_leader(self, statuses: Mapping[int, Status]) -> AnyReplica | None:
        """Return the replica on another host that does not answer here, but that all others
        follow; None if there is none."""
        followed = {status.leader for status in statuses.values()}
        silent = [] if self.folder else [one for one in self.replicas if one.id not in statuses]
        return next((one for one in silent if one.member and followed == {one.member}), None)

    def no_leader_text(self, statuses: Mapping[int, Status]) -> str:
        """Return the first words of the error for statuses among which there is no leader's."""
        leader = self.hidden_leader(statuses)
        return (
            f"Replica {leader.id} leads, but cannot be reached from here" if leader else "No leader"
        )


def _listens_here(replica: AnyReplica) -> bool:
    return replica.admin.startswith("ipc:///") and has_listener(replica.admin)


def file_endpoints(
    file: ClusterFile, part: int | None, connection_options: Mapping[str, Any]
) -> ClusterEndpoints:
    """Return the admin endpoints of the replicas in a cluster file. `part` selects a group or the
    controller of a sharded store, and is None for any other store. Raises NotFoundError."""
    replicas = file.replicas_of(part)
    hosts = [AdminEndpoint(one.id, one.admin, one.member, one.client) for one in replicas]
    return ClusterEndpoints(tuple(hosts), "", connection_options, file, part=part)


def resolve_cluster(
    cluster: str,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
    part: int | None = None,
) -> ClusterEndpoints:
    """Return the admin endpoints that `cluster` names. It is the folder of `engine kv up`, a
    cluster file or its folder, or a comma-separated list of endpoints.

    For the cluster file of a sharded store, `part` selects a group or the controller; the default
    is the first group. Raises EngineError.
    """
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
