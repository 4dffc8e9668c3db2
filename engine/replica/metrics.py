"""Prometheus text of replica status (exposition format 0.0.4).

A separate process serves it, and polls the admin endpoints of the replicas on every request
(`engine.web.http_server`): a replica's event loop should not be blocked by HTTP.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from engine.replica.client_messages import Status
from engine.runtime.histogram import FSYNC_DURATION, DurationHistogram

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
FSYNC_DESCRIPTION = "Time that a sync of the log to disk took."
COUNTERS_AS_GAUGES = {
    "redis_clients": ("redis_connected_clients", "Redis clients that are connected."),
    "redis_leases": ("redis_tracked_leases", "Leases of expiring keys that the gateway tracks."),
    "redis_port": ("redis_listen_port", "Port for Redis clients."),
}
"""Name and description of the gauge for each of `Status.counters` that is a current value. The
series with `_total` stay, since dashboards depend on them. A gauge does not have their name without
`_total`, because OpenMetrics would take both for one metric."""


def render_metrics(addresses: Sequence[str], statuses: Mapping[str, Status]) -> str:
    """Return the metrics of the replicas at these addresses; some may be unreachable."""
    lines = [*_header("up", "gauge", "1 if the replica answers.")]
    lines += [
        f'engine_raft_up{{admin="{_escape(address)}"}} {int(address in statuses)}'
        for address in addresses
    ]
    reachable = [statuses[address] for address in addresses if address in statuses]
    for name, description in GAUGES.items():
        lines += _header(name, "gauge", description)
        lines += [f"{_series(name, status)} {int(getattr(status, name))}" for status in reachable]
    lines += _header("leads", "gauge", "1 if the member leads its term.")
    lines += [f"{_series('leads', status)} {int(status.role == 'leader')}" for status in reachable]
    lines += _header("up_seconds", "gauge", "Age of the process.")
    lines += [f"{_series('up_seconds', status)} {status.up_ms / 1000:.3f}" for status in reachable]
    for name in sorted({name for status in reachable for name, _ in status.counters}):
        metrics = [(f"{name}_total", "counter", "Since the process was started.")]
        if name in COUNTERS_AS_GAUGES:
            gauge, description = COUNTERS_AS_GAUGES[name]
            metrics = [
                (f"{name}_total", "counter", f"Not a counter: use engine_raft_{gauge}."),
                (gauge, "gauge", description),
            ]
        for metric, kind, description in metrics:
            lines += _header(metric, kind, description)
            for status in reachable:
                counters = dict(status.counters)
                if name in counters:
                    lines.append(f"{_series(metric, status)} {counters[name]}")
    metric = f"{FSYNC_DURATION}_seconds"
    lines += _header(metric, "histogram", FSYNC_DESCRIPTION)
    for status in reachable:
        if histogram := DurationHistogram.from_figures(FSYNC_DURATION, dict(status.figures)):
            lines += histogram.prometheus_lines(f"engine_raft_{metric}", _labels(status))
    return "\n".join(lines) + "\n"


def _header(name: str, kind: str, description: str) -> list[str]:
    return [f"# HELP engine_raft_{name} {description}", f"# TYPE engine_raft_{name} {kind}"]


def _series(name: str, status: Status) -> str:
    return f"engine_raft_{name}{{{_labels(status)}}}"


def _labels(status: Status) -> str:
    return f'group="{status.group}",member="{status.member}"'


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
