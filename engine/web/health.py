"""Cluster health: a level, and sentences with the reasons, most important first."""

from __future__ import annotations

from collections.abc import Iterator

from engine.kv.admin.snapshot_progress import snapshot_progress
from engine.kv.admin.status_warnings import find_warnings, replica_names
from engine.kv.sharding import NO_GROUP
from engine.raft.membership import LEAVING, VOTER
from engine.record import Record
from engine.replica.client_messages import Status
from engine.shards.admin.shard_map import MOVING
from engine.web.status_poller import ClusterStatus
from engine.web.store_poller import StoreStatus

OK, WARNING, CRITICAL = "good", "care", "bad"
"""Health levels of a cluster: healthy (`OK`), available but in need of attention (`WARNING`), and
not available (`CRITICAL`)."""
LAG_ENTRIES = 10_000
"""Number of entries that a replica may lag without a warning."""


class Health(Record):
    """Health of a cluster: its level, and sentences with the reasons."""

    level: str
    sentences: tuple[str, ...]


class GroupMembers(Record):
    """Voters and learners of a Raft group, as replica IDs. The lists have only the replicas that
    are polled, but `votes` counts all voters of the group."""

    voters: tuple[int, ...]
    learners: tuple[int, ...]
    votes: int
    joint: bool


def most_recent_status(cluster: ClusterStatus) -> Status | None:
    """Return the leader's status, else that of the replica with the highest commit index."""
    leader = cluster.statuses.get(cluster.leader)
    return leader or max(
        cluster.statuses.values(), key=lambda status: (status.commit, status.term), default=None
    )


def group_members(cluster: ClusterStatus) -> GroupMembers:
    """Return the voters and learners of a group, according to the leader or else the most
    up-to-date replica. If no replica reports them, all polled replicas count as voters."""
    status = most_recent_status(cluster)
    if status is None or not status.seats:
        replicas = tuple(replica.id for replica in cluster.members)
        return GroupMembers(replicas, (), len(replicas), False)
    ids = {replica.member: replica.id for replica in cluster.members}
    voters = [replica.id for replica in status.seats if replica.role in (VOTER, LEAVING)]
    learners = [replica.id for replica in status.seats if replica.id not in voters]
    return GroupMembers(
        tuple(ids[member] for member in voters if member in ids),
        tuple(ids[member] for member in learners if member in ids),
        len(voters),
        status.joint,
    )


def check_health(cluster: ClusterStatus) -> Health:
    """Return the health of a cluster with this status."""
    if cluster.problem:
        return Health(CRITICAL, (cluster.problem,))
    advice = [warning.message for warning in cluster.outages.warnings()]
    if not cluster.statuses:
        return Health(CRITICAL, ("No replica answers.", *advice))
    group = group_members(cluster)
    reachable_voters = [number for number in group.voters if number in cluster.statuses]
    reachable = f"{len(reachable_voters)} of {group.votes} voters reachable"
    needed = group.votes // 2 + 1
    silent = [replica.id for replica in cluster.members if replica.id not in cluster.statuses]
    verb = "does" if len(silent) == 1 else "do"
    unreachable = f"; {replica_names(silent)} {verb} not answer" if silent else ""
    leader = cluster.leader
    if len(reachable_voters) < needed:
        reason = f"Nothing can be written: {reachable}, {needed} needed{unreachable}."
        return Health(CRITICAL, (reason, *advice))
    warnings = [*advice, *_warnings(cluster, group)]
    if not leader:
        return Health(CRITICAL, (f"No leader: {reachable}{unreachable}.", *warnings))
    leader_text = f"replica {leader} leads term {cluster.statuses[leader].term}"
    if len(reachable_voters) == group.votes:
        all_voters = f"All {group.votes} voters" if group.votes > 1 else "The only voter"
        summary = f"{all_voters} reachable; {leader_text}{unreachable}."
    else:
        summary = f"{reachable}{unreachable}; {leader_text}."
        if len(reachable_voters) == needed:
            warnings = ["If one more stops, nothing can be written.", *warnings]
    return Health(WARNING if warnings or unreachable else OK, (summary, *warnings))


def check_store_health(store: StoreStatus) -> Health:
    """Return the health of a sharded store: which shards are served, and the problems of groups."""
    places, configuration = store.places, store.configuration
    unserved = len([place for place in places if place.holder == NO_GROUP])
    moving = len([place for place in places if place.state == MOVING])
    if configuration is None:
        sentences, level = ["No leader reports where the shards are."], CRITICAL
    elif unserved:
        sentences, level = [f"{unserved:,} of {len(places):,} shards are not served."], CRITICAL
    else:
        holders = len({place.holder for place in places})
        groups = f"{holders} groups serve" if holders > 1 else "One group serves"
        sentences, level = [f"{groups} all {len(places):,} shards."], OK
    if moving:
        sentences.append(f"{moving:,} {'shards are' if moving > 1 else 'shard is'} moving.")
    for name, cluster in store.clusters.items():
        health = check_health(cluster)
        has_left = configuration and name.isdecimal() and int(name) not in configuration.groups
        if health.level == OK or (has_left and not unserved):
            continue
        level = CRITICAL if level == CRITICAL else WARNING
        title = f"Group {name}" if name.isdecimal() else "Shard controller"
        sentences += [f"{title}: {sentence}" for sentence in health.sentences]
    return Health(level, tuple(sentences))


def _warnings(cluster: ClusterStatus, group: GroupMembers) -> list[str]:
    """Return sentences about those problems of a cluster that do not affect its availability."""
    sentences = [warning.message for warning in find_warnings(cluster.statuses)]
    sentences += _replica_warnings(cluster)
    known = {*group.voters, *group.learners}
    unknown = [number for number in cluster.statuses if number not in known]
    if unknown:
        verb = "is no member" if len(unknown) == 1 else "are no members"
        sentences.append(f"{replica_names(unknown).capitalize()} {verb} of the group.")
    if group.learners:
        verb = "learns and does" if len(group.learners) == 1 else "learn and do"
        sentences.append(f"{replica_names(group.learners).capitalize()} {verb} not vote yet.")
    if group.joint:
        sentences.append("The members are being changed.")
    return sentences


def _replica_warnings(cluster: ClusterStatus) -> Iterator[str]:
    commit = max((status.commit for status in cluster.statuses.values()), default=0)
    for number, status in sorted(cluster.statuses.items()):
        if status.lost:
            yield f"Replica {number} repairs its log, and does not vote before."
        if progress := snapshot_progress(status):
            yield f"Replica {number} {progress.describe()}."
        elif (lag := commit - status.applied) > LAG_ENTRIES:
            yield f"Replica {number} is {lag:,} entries behind."
