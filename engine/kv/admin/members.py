"""Membership changes: add, remove and replace the replicas of a local cluster while it serves, set
the members of any cluster, and transfer leadership."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence

from engine.errors import ConnectionFailed, EngineError, NotFoundError, RefusedError
from engine.kv.admin.cluster_control import (
    check_releases,
    current_leader,
    get_statuses,
    is_listening,
    reload_cluster,
)
from engine.kv.admin.endpoints import AnyReplica, ClusterEndpoints, resolve_cluster
from engine.kv.cluster_config import (
    SHUTDOWN_SECONDS,
    ReplicaInfo,
    load_cluster,
    new_replica,
    write_cluster,
)
from engine.raft.membership import LEARNER, VOTER
from engine.raft.messages import NO_QUORUM
from engine.replica.client import AdminClient
from engine.replica.client_messages import Status
from engine.waiting import Deadline, wait_until

Members = dict[int, tuple[str, bool]]
"""Members of a group by ID, each as (peer address, whether it is or will become a voter)."""

CHANGE_SECONDS = 60.0
"""Default timeout of a membership change."""


def add(folder: str, timeout: float | None = CHANGE_SECONDS, *, inherits: int = 0) -> ReplicaInfo:
    """Add a replica to the local cluster in `folder`, and return it once it is a voter. `inherits`
    is the id of a replica whose Redis port it takes over, or 0. Raises EngineError."""
    deadline = _Deadline(timeout)
    replicas = load_cluster(folder)
    replica = new_replica(folder, replicas)._replace(inherits=inherits)
    # Fail before anything is written if there is no leader to add the replica.
    resolve_cluster(folder).wait_for_leader()
    check_releases(get_statuses(replicas))
    write_cluster(folder, [*replicas, replica])
    reload_cluster(folder)
    voter = {replica.member: (replica.peers, True)}
    endpoints = resolve_cluster(folder)
    _change_members(endpoints, lambda members: members | voter, deadline)
    _wait_for_member(endpoints, replica.member, deadline, votes=True)
    return replica


def remove(folder: str, number: int, timeout: float | None = CHANGE_SECONDS) -> ReplicaInfo:
    """Remove a replica. Its folder stays, but can no longer be used.

    Raises RefusedError if the remaining replicas would have no majority, because others do not
    answer, or another EngineError.
    """
    deadline = _Deadline(timeout)
    replicas = load_cluster(folder)
    replica = _find_replica(replicas, number)
    if len(replicas) == 1:
        raise RefusedError(f"Replica {number} is the only one and cannot be removed.")
    endpoints = resolve_cluster(folder)
    _change_members(endpoints, lambda members: _without(members, replica.member), deadline)
    _wait_for_member(endpoints, replica.member, deadline, votes=False)
    write_cluster(folder, [other for other in load_cluster(folder) if other.id != number])
    reload_cluster(folder)
    return replica


def replace(
    folder: str,
    number: int,
    timeout: float | None = CHANGE_SECONDS,
    on_added: Callable[[], object] = lambda: None,
) -> ReplicaInfo:
    """Replace the replica `number`, which may be dead: add a new one, call `on_added`, then remove
    the old one. Return the new replica.

    The new replica takes over the old one's Redis port. Both listen on that port for a moment, so
    no connection is refused. Raises EngineError.
    """
    old = _find_replica(load_cluster(folder), number)
    replica = add(folder, timeout, inherits=old.port_owner)
    on_added()
    has_redis_port = bool(_wait_until_caught_up(replica, _Deadline(timeout)).redis)
    remove(folder, number, timeout)
    if has_redis_port:  # until the old one has stopped, it gets some of the connections
        wait_until(lambda: not is_listening(old), 2 * SHUTDOWN_SECONDS)
    return replica


def set_members(
    endpoints: ClusterEndpoints,
    kept: Collection[int],
    added: Mapping[int, str],
    timeout: float | None = CHANGE_SECONDS,
) -> None:
    """Change a group's members: keep only the IDs in `kept`, and add those in `added`, which maps
    IDs to peer addresses. Return when the change is committed. The added members need not be
    running yet. Raises EngineError."""
    deadline = _Deadline(timeout)
    joining = {member: (address, True) for member, address in added.items()}

    def change(members: Members) -> Members:
        return {member: members[member] for member in members if member in kept} | joining

    while True:
        _change_members(endpoints, change, deadline)
        # A leader that fails may take the change with it, so it is requested again if it is gone.
        last = None
        while True:
            status = _leader_status(endpoints, deadline)
            if change(members := _members_of(status)).keys() != members.keys():
                if not status.joint:
                    break
            elif status.commit >= (last := last or status.last):
                return
            deadline.wait("the change of members is not committed")


def transfer_leadership(
    endpoints: ClusterEndpoints, number: int, timeout: float | None = CHANGE_SECONDS
) -> None:
    """Transfer leadership to a replica (0: the most up-to-date one) and return once it is the
    leader."""
    deadline = _Deadline(timeout)
    leader, before = endpoints.wait_for_leader()
    target = _member_id(endpoints, _find_replica(endpoints.replicas, number)) if number else 0
    if before.member == target:
        return
    with AdminClient(leader.admin, **endpoints.connection_options) as client:
        client.transfer_leadership(target)
    with endpoints.connected() as connected:
        while True:
            statuses = connected.statuses(1.0)
            leader_id = current_leader(statuses)
            now = statuses[leader_id].member if leader_id else 0
            if now and now != before.member and target in (0, now):
                return
            deadline.wait(f"replica {number} is not the leader")


def _member_id(endpoints: ClusterEndpoints, replica: AnyReplica) -> int:
    """Return a replica's ID in the Raft group. If only its endpoint is known, ask the replica, and
    raise ConnectionFailed if it does not answer."""
    if replica.member:
        return replica.member
    status = endpoints.statuses().get(replica.id)
    if status is None:
        raise ConnectionFailed(f"No answer at {replica.admin}, so nothing was changed.")
    return status.member


def _find_replica[Replica: (ReplicaInfo, AnyReplica)](
    replicas: Sequence[Replica], number: int
) -> Replica:
    for replica in replicas:
        if replica.id == number:
            return replica
    known_ids = ", ".join(str(replica.id) for replica in replicas)
    raise NotFoundError(f"Replica {number} does not exist; the replicas are {known_ids}.")


class _Deadline:
    """Deadline of an operation that is retried."""

    def __init__(self, timeout: float | None) -> None:
        self._deadline = Deadline(timeout)

    def wait(self, reason: str) -> None:
        """Wait a moment, or raise EngineError with the reason if the deadline has passed."""
        if not self._deadline.wait():
            raise EngineError(f"After {self._deadline.timeout:g} s: {reason.rstrip('.')}.")


def _change_members(
    endpoints: ClusterEndpoints, change: Callable[[Members], Members], deadline: _Deadline
) -> None:
    """Ask the leader to change the group's members to `change(current members)`. Retry until
    `deadline` after errors, such as another change in progress or a new leader. Raises RefusedError
    at once if too few of the remaining voters respond."""
    while True:
        try:
            leader, status = endpoints.wait_for_leader()
            members = change(_members_of(status))
            with AdminClient(leader.admin, **endpoints.connection_options) as client:
                client.change_members([(member, *rest) for member, rest in members.items()])
            return
        except EngineError as error:
            if NO_QUORUM in str(error):
                raise RefusedError(_with_ids(endpoints, str(error))) from None
            deadline.wait(str(error))


def _members_of(status: Status) -> Members:
    return {seat.id: (seat.address, seat.role != LEARNER) for seat in status.seats}


def _without(members: Members, removed: int) -> Members:
    return {member: members[member] for member in members if member != removed}


def _with_ids(endpoints: ClusterEndpoints, text: str) -> str:
    """Replace each "member ID" in the error message `text`, which names a random Raft ID, by
    "replica N" with the small id that `engine kv` shows."""
    ids = {str(replica.member): replica.id for replica in endpoints.replicas}

    def replace_id(match: re.Match[str]) -> str:
        number = ids.get(match[1])
        return match[0] if number is None else f"replica {number}"

    return re.sub(r"\bmember (\d+)\b", replace_id, text)


def _leader_status(endpoints: ClusterEndpoints, deadline: _Deadline) -> Status:
    while True:
        try:
            return endpoints.wait_for_leader()[1]
        except ConnectionFailed as error:
            deadline.wait(str(error))


def _wait_until_caught_up(replica: ReplicaInfo, deadline: _Deadline) -> Status:
    """Wait until a new replica is a voter and has applied all entries up to the one that made it a
    voter. Return its status."""
    promoted_at = None
    while True:
        status = get_statuses([replica]).get(replica.id)
        if status and any(seat.id == status.member and seat.role == VOTER for seat in status.seats):
            promoted_at = promoted_at or status.commit
            if status.applied >= promoted_at:
                return status
        deadline.wait(f"replica {replica.id} has not caught up, so none was removed")


def _wait_for_member(
    endpoints: ClusterEndpoints, member: int, deadline: _Deadline, *, votes: bool
) -> None:
    """Wait until a member has become a voter, or with `votes=False` until it has left the group."""
    while True:
        status = _leader_status(endpoints, deadline)
        roles = {seat.id: seat.role for seat in status.seats}
        if not status.joint and (roles.get(member) == "voter" if votes else member not in roles):
            return
        problem = "is not a voter yet" if votes else "is still part of the group"
        deadline.wait(f"member {member} {problem}")
