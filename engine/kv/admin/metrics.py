"""Metrics of the store's replicas in the text format of Prometheus.

Metric names are stable, since dashboards and alerts depend on them. Each begins with `engine_kv_`
and contains its unit. Counters end with `_total`; they and histograms start at 0 with the process
of a replica. The label `replica` is the id that `engine kv status` shows. In a sharded store, each
series also has the label `group`, which is the number of a group, or `controller`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from engine.kv.admin.cluster_control import current_leader
from engine.kv.admin.snapshot_progress import RECEIVED, TOTAL
from engine.kv.admin.status_warnings import check_replica
from engine.kv.class_data import HALTED, NO_SNAPSHOTS
from engine.record import Record
from engine.replica.metrics import (
    COUNTERS_AS_GAUGES,
    FSYNC_DESCRIPTION,
    RESOURCE_GAUGES,
    SNAPSHOT_OVERDUE,
    add_resources,
)
from engine.runtime.histogram import FSYNC_DURATION, READ_DURATION, WRITE_DURATION
from engine.runtime.metrics_text import MetricsText, Series
from engine.wire.addresses import tcp_host

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

PREFIX = "engine_kv_"
ROLES = ("leader", "candidate", "follower")

STATUS_GAUGES: dict[str, tuple[str, Callable[[Status], float]]] = {
    "leads": (
        "1 if the replica is the leader of its term.",
        lambda status: int(status.role == "leader"),
    ),
    "term": ("Current term.", lambda status: status.term),
    "commit_index": ("Last log index known to be committed.", lambda status: status.commit),
    "applied_index": ("Last applied log index.", lambda status: status.applied),
    "last_index": ("Last index of the log.", lambda status: status.last),
    "durable_index": ("Last log index on the replica's disk.", lambda status: status.durable),
    "base_index": ("Last log index that was compacted.", lambda status: status.base),
    "snapshot_index": ("Last log index in the newest snapshot.", lambda status: status.snapshot),
    "revision": ("Revision of the keys.", lambda status: status.commands),
    "log_bytes": (
        "Size of the log entries that are still needed.",
        lambda status: status.log_bytes,
    ),
    "disk_bytes": ("Size of all files.", lambda status: status.disk_bytes),
    "repairing": (
        "1 while a damaged log is repaired; the replica does not vote meanwhile.",
        lambda status: status.lost,
    ),
    "disk_full": ("1 while the disk is full.", lambda status: status.full),
    "up_seconds": ("Age of the process.", lambda status: status.up_ms / 1000),
}
FIGURE_GAUGES = {
    "keys": "Number of keys.",
    "state_bytes": "Size of keys, values and sessions that the replica serves.",
    "quota_bytes": "Quota of the replica: the one that was set, or what memory and disk allow.",
    "quota_used_bytes": "Size that counts towards the quota, with the shards that move.",
    "quota_by_memory": "1 if the memory of a replica has lowered the quota.",
    "quota_by_disk": "1 if the disk of a replica has lowered the quota.",
    "quota_full": "1 while writes that need space are refused.",
    "sessions": "Client sessions.",
    "sessions_used": "Sessions that count towards their limit, in the fullest shard.",
    "sessions_limit": "Limit of the sessions in that shard.",
    "leases": "Leases.",
    "leases_used": "Leases that count towards their limit, in the fullest shard.",
    "leases_limit": "Limit of the leases in that shard.",
    "watchers": "Watches of the replica's clients.",
    "format_level": "Format level of the group.",
}
SHARD_GAUGES = {
    "shards": "Shards that the group serves.",
    "frozen_shards": "Shards that another group is taking over or has just taken over.",
    "arriving_shards": "Shards that the group copies from another one, to take them over.",
}
"""Help text of each gauge that only the groups of a sharded store report."""
TRANSFER_GAUGES = {
    RECEIVED: "Bytes that have arrived of the snapshot that the replica is receiving.",
    TOTAL: "Size of the snapshot that the replica is receiving.",
}
"""Help text of each gauge that a replica reports only while it receives a snapshot."""
CLASS_GAUGES = {
    HALTED: "1 after the replicas of a class were found to differ.",
    NO_SNAPSHOTS: "1 while a class has state that a snapshot would lose.",
}
"""Help text of each gauge that only the replicas of a replicated class report."""
COUNTERS = {
    "write_requests": "Answered writes and other requests that go through the log.",
    "read_requests": "Answered reads.",
    "submitted": "Answered frames of writes; a frame contains the concurrent requests of a client.",
    "reads": "Answered frames of linearizable reads.",
    "local_reads": "Answered frames of local reads.",
    "slow_requests": "Requests that took longer than 100 ms from arrival to response.",
    "rejected": "Frames of requests that were rejected and not carried out.",
    "unknown": "Frames of requests whose outcome is unknown.",
    "watched_events": "Events sent to watches.",
    "malformed": "Malformed messages.",
    "turns": "Iterations of the event loop.",
    "short_turns": "Iterations of the event loop that needed no step of Raft.",
    "slow_turns": "Iterations of the event loop that took longer than 10 ms.",
    "elections_won": "Elections won.",
    "loaded_bytes": "Bytes of snapshots that were restored while the replica served.",
} | {
    f"{end}_{what}": f"{text} at the endpoint {end}."
    for end in ("peers", "clients", "admin")
    for what, text in (
        ("received", "Messages received"),
        ("sent", "Messages sent"),
        ("lost", "Messages dropped because the peer was disconnected or too slow,"),
        ("refused", "Connections refused"),
        ("malformed", "Undecodable messages"),
    )
}
REDIS_COUNTERS = {
    f"redis_{what}": f"{text} by the gateway for Redis clients."
    for what, text in {
        "connections": "Connections accepted",
        "refused": "Connections refused",
        "dropped": "Connections closed by the gateway",
        "handshakes": "TLS handshakes completed",
        "wrong_secrets": "Authentications with a wrong secret",
        "dismissed": "Connections closed because their user was removed",
        "lua_starts": "Lua processes started",
        "lua_failures": "Lua processes that crashed or were killed",
    }.items()
}
"""Help text of each counter that only replicas with a Redis port report."""
HISTOGRAMS = {
    WRITE_DURATION: "Time from the arrival of a write at the leader to its response.",
    READ_DURATION: "Time from the arrival of a linearizable read to its response.",
    FSYNC_DURATION: FSYNC_DESCRIPTION,
}
REFUSED_COUNTER = re.compile(r"(peers|clients|admin|redis)_refused_(\w+)")
REFUSED_TOTAL = "refused_by_reason_total"
"""Name of the counter of refused connections by endpoint and reason. It appears only after the
first refusal."""
HOST_INFO = "host_info"
"""Name of the gauge whose label gives a replica's host. It appears only for replicas that are
reached over TCP."""
PROCESS_METRICS: dict[str, tuple[str, str]] = {
    "process_cpu_seconds_total": ("cpu_seconds", "Processor time of the process."),
    "process_resident_bytes": ("resident_bytes", "Resident memory of the process."),
    "process_open_fds": ("open_fds", "Open file descriptors of the process."),
}


class PolledReplica(Record):
    """Replica whose status is polled for metrics or the dashboard. `member`, its ID in the Raft
    group, is 0 if only its `admin` endpoint was given and it has not answered yet."""

    id: int
    member: int
    admin: str

    @property
    def host(self) -> str:
        """Return the host of the replica, or "" if it is reached through a socket file."""
        return tcp_host(self.admin)


class ClusterSample(Record):
    """Result of polling one group: its replicas, the `statuses` of those that answered, and the
    resource use of their `processes` (`cpu_seconds`, `resident_bytes`, `open_fds`). Both mappings
    are by replica `id`."""

    replicas: Sequence[PolledReplica]
    statuses: Mapping[int, Status]
    processes: Mapping[int, object]


def format_group_metrics(groups: Mapping[str, ClusterSample]) -> str:
    """Return the Prometheus text for a store. `groups` has the sample of each group under the value
    of its label `group`; an unsharded store has the single name ""."""
    text = MetricsText(PREFIX)
    for name, sample in groups.items():
        text.labels = {"group": name} if name else {}
        _add_cluster(text, sample)
    return text.render()


def _add_cluster(text: MetricsText, sample: ClusterSample) -> None:
    replicas, statuses, processes = sample
    known = [(number, statuses[number]) for number in sorted(statuses)]
    up = [({"replica": replica.id}, int(replica.id in statuses)) for replica in replicas]
    text.add("up", "1 if the replica answers.", up)
    hosts = [({"replica": one.id, "host": one.host}, 1) for one in replicas if one.host]
    text.add(HOST_INFO, "Always 1; the label names the host of the replica.", hosts)
    for name, (description, value) in STATUS_GAUGES.items():
        text.add(name, description, [({"replica": n}, value(status)) for n, status in known])
    roles = [
        ({"replica": number, "role": role}, int(status.role == role))
        for number, status in known
        for role in ROLES
    ]
    text.add("role", "1 for the current role of the replica.", roles)
    _add_followers(text, replicas, statuses)
    for name, description in (
        FIGURE_GAUGES | SHARD_GAUGES | CLASS_GAUGES | TRANSFER_GAUGES
    ).items():
        text.add(name, description, _rows(known, "figures", name))
    for name, (gauge, description) in COUNTERS_AS_GAUGES.items():
        text.add(gauge, description, _rows(known, "counters", name))
    refused = [
        ({"replica": number, "endpoint": match[1], "reason": match[2]}, value)
        for number, status in known
        for name, value in status.counters
        if (match := REFUSED_COUNTER.fullmatch(name))
    ]
    text.add(REFUSED_TOTAL, "Connections refused, by endpoint and reason.", refused)
    others = {name for _, status in known for name, _ in status.counters} - COUNTERS.keys()
    others = {name for name in others if not REFUSED_COUNTER.fullmatch(name)}
    default = "Counter of the replica's process."
    of_process = {
        name: REDIS_COUNTERS.get(name, default) for name in sorted(others - {*COUNTERS_AS_GAUGES})
    }
    for name, description in {**COUNTERS, **of_process}.items():
        text.add(f"{name}_total", description, _rows(known, "counters", name))
    figures = [({"replica": number}, dict(status.figures)) for number, status in known]
    add_resources(text, figures)
    warnings = [
        ({"replica": number, "kind": kind}, int(problem is not None))
        for number, status in known
        for kind, problem in check_replica(status).items()
    ]
    text.add("warning", "1 while `engine kv status` has a warning of this kind.", warnings)
    for name, description in HISTOGRAMS.items():
        text.add_histograms(name, description, figures)
    for name, (field, description) in PROCESS_METRICS.items():
        rows = [({"replica": n}, getattr(usage, field)) for n, usage in sorted(processes.items())]
        text.add(name, description, rows)


def _rows(known: Sequence[tuple[int, Status]], field: str, name: str) -> list[Series]:
    """Return a Prometheus series of the status value `name`, for each replica that reports it.
    `field` names the list in `Status` that has the value: "figures" or "counters"."""
    return [
        ({"replica": number}, value)
        for number, status in known
        for figure, value in getattr(status, field)
        if figure == name
    ]


def _add_followers(
    text: MetricsText, replicas: Sequence[PolledReplica], statuses: Mapping[int, Status]
) -> None:
    """Add the replication lag of the followers, as the leader of the latest term reports it."""
    number = current_leader(statuses)
    if not number:
        return
    leader, ids = statuses[number], {replica.member: replica.id for replica in replicas}
    seats = [({"replica": ids.get(seat.id, seat.id)}, seat) for seat in leader.seats]
    others = [(labels, seat) for labels, seat in seats if seat.id != leader.member]
    description = (
        "Entries of the leader's log that this replica has not confirmed to be on its disk."
    )
    lags = [(labels, leader.last - seat.match) for labels, seat in others]
    text.add("follower_lag_entries", description, lags)
    description = "Time since the leader received a message from this replica."
    silences = [(labels, seat.silent_ms / 1000) for labels, seat in others]
    text.add("follower_silent_seconds", description, silences)
    votes = [(labels, int(seat.role in ("voter", "leaving"))) for labels, seat in seats]
    text.add("votes", "1 for voters, 0 for learners.", votes)


def metric_names() -> set[str]:
    """Return the names of all metrics, except those of classes, Redis, connections and the
    transfer of a snapshot."""
    names = {"up", "role", "follower_lag_entries", "follower_silent_seconds", "votes"}
    names |= STATUS_GAUGES.keys() | FIGURE_GAUGES.keys() | PROCESS_METRICS.keys()
    names |= {*SHARD_GAUGES, *RESOURCE_GAUGES, SNAPSHOT_OVERDUE, "warning"}
    names |= {f"{one}_seconds_{part}" for one in HISTOGRAMS for part in ("bucket", "sum", "count")}
    names |= {HOST_INFO, REFUSED_TOTAL, *[f"{name}_total" for name in COUNTERS]}
    return {f"{PREFIX}{name}" for name in names}
