"""Renders the status of replicas as Prometheus metrics.

A separate process serves the metrics (`engine.web.http_server`), so that HTTP never blocks a
replica's event loop. It polls the admin endpoints of the replicas on every request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from engine.replica.client_messages import Status
from engine.runtime.histogram import FSYNC_DURATION
from engine.runtime.metrics_text import Labels, MetricsText

GAUGES = {
    "term": "The member's term.",
    "commit": "Index of the last entry that the member knows to be committed.",
    "applied": "Index of the last applied entry.",
    "last": "Index of the last entry of the log.",
    "durable": "Index of the last entry that is synced to disk.",
    "base": "Index of the last entry that was removed from the log.",
    "snapshot": "Index of the last entry of the newest snapshot.",
    "commands": "Commands applied since the group was founded.",
    "lost": "1 while a damaged log is being repaired, and the member does not vote.",
    "full": "1 while the disk is full.",
    "log_bytes": "Bytes of live entries.",
    "disk_bytes": "Bytes of all files in the data directory.",
}
RESOURCE_GAUGES = {
    "descriptors_used": "Open file descriptors.",
    "descriptors_limit": "Number of open file descriptors from which clients are refused.",
    "disk_free_bytes": "Free space of the disk.",
    "disk_needed_bytes": "Space that should be free: room for a snapshot, and a margin.",
    "next_snapshot_bytes": "Estimate of the disk space that the next snapshot still needs.",
    "snapshot_failures": "Consecutive failures of the snapshot that is due.",
}
"""Help text of each gauge about file descriptors, disk space and snapshots."""
CONNECTION_GAUGES = {
    "connections_used": "Connections at the fullest port that has keys or Redis clients.",
    "connections_limit": "Limit of the connections at that port.",
}
"""Help text of each gauge about connections. A replica reports these values only if it has a port
with a connection limit: one that authenticates with keys, or the Redis port."""
SNAPSHOT_OVERDUE = "snapshot_overdue_seconds"
FSYNC_DESCRIPTION = "Time that a sync of the log to disk took."
COUNTERS_AS_GAUGES = {
    "redis_clients": ("redis_connected_clients", "Redis clients that are connected."),
    "redis_port": ("redis_listen_port", "Port for Redis clients."),
}
"""Entries of `Status.counters` that are really current values, each with the name and help text of
the gauge that exports it."""


def render_metrics(addresses: Sequence[str], statuses: Mapping[str, Status]) -> str:
    """Return the metrics of the replicas at these addresses; some may be unreachable."""
    text = MetricsText("engine_raft_", lists_empty=True)
    up = [({"admin": address}, address in statuses) for address in addresses]
    text.add("up", "1 if the replica answers.", up)
    reachable = [statuses[address] for address in addresses if address in statuses]
    known = [({"group": status.group, "member": status.member}, status) for status in reachable]
    for name, description in GAUGES.items():
        text.add(name, description, [(labels, getattr(status, name)) for labels, status in known])
    leads = [(labels, status.role == "leader") for labels, status in known]
    text.add("leads", "1 if the member leads its term.", leads)
    ages = [(labels, f"{status.up_ms / 1000:.3f}") for labels, status in known]
    text.add("up_seconds", "Age of the process.", ages)
    counters = [(labels, dict(status.counters)) for labels, status in known]
    for name in sorted({name for _, values in counters for name in values}):
        rows = [(labels, values[name]) for labels, values in counters if name in values]
        if name in COUNTERS_AS_GAUGES:
            gauge, description = COUNTERS_AS_GAUGES[name]
            text.add(gauge, description, rows)
        else:
            text.add(f"{name}_total", "Since the process was started.", rows)
    figures = [(labels, dict(status.figures)) for labels, status in known]
    add_resources(text, figures)
    text.add_histograms(FSYNC_DURATION, FSYNC_DESCRIPTION, figures)
    return text.render()


def add_resources(text: MetricsText, figures: Sequence[tuple[Labels, Mapping[str, int]]]) -> None:
    """Add the gauges for file descriptors, disk space, connections and snapshots to `text`.
    `figures` has the labels and the reported values of each replica; missing values are skipped."""

    def rows(name: str) -> list[tuple[Labels, int]]:
        return [(labels, values[name]) for labels, values in figures if name in values]

    for name, description in (RESOURCE_GAUGES | CONNECTION_GAUGES).items():
        text.add(name, description, rows(name))
    description = "Time without progress of a snapshot, while the log has twice its limit."
    seconds = [(labels, ms / 1000) for labels, ms in rows("snapshot_overdue_ms")]
    text.add(SNAPSHOT_OVERDUE, description, seconds)
