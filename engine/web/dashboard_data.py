"""Dashboard data: builds /status.json from the latest cluster status and recent request rates.

Counters start at 0 in every process, and only the leader answers writes. So rates are sums over the
increase of each replica's counters between two samples; a replica restarted meanwhile counts from
its start.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from engine.kv.admin.snapshot_progress import progress_json
from engine.kv.server.slowlog import SLOWLOG_MAX, format_key
from engine.record import Record
from engine.replica.client_messages import SlowRequest, Status
from engine.shards.admin.outages import SUMMARIES
from engine.web.health import check_health, group_members
from engine.web.status_poller import ClusterStatus

HISTORY_SECONDS = 300
WRITES, READS = "write_requests", "read_requests"
ENTRIES = ("commit", "applied", "last", "durable", "snapshot")
OTHER_FIGURES = ("pid", "role", "term", "log_bytes", "disk_bytes", "lost", "full")
SLOW_REQUEST = ("number", "took_ms", "verb", "client", "session", "waited", "ended", "others")

StatusChange = tuple[Status | None, Status]
"""Two consecutive statuses of a replica: (earlier, later). The earlier one is None if the replica's
process has started in between."""


class RequestRates(Record):
    """Writes and reads per second during the polling interval that ends at `time`. They are None if
    a replica that may be the leader was unreachable."""

    time: float
    writes: float | None
    reads: float | None


class DashboardData:
    """Collects samples of a `StatusPoller`, and builds the dashboard's JSON."""

    def __init__(self, title: str, *, keys: bool = False) -> None:
        """Create an empty history. Key names of the store appear in the list of slow requests only
        if `keys` is set."""
        self.title, self.keys = title, keys
        self.latest: ClusterStatus | None = None
        self.rates: deque[RequestRates] = deque()
        self._cpu: dict[int, float] = {}
        """Processor use in cores, by replica ID."""

    def add_sample(self, sample: ClusterStatus) -> None:
        """Add a sample; samples must be in chronological order."""
        previous, self.latest = self.latest, sample
        if previous is None:
            return
        self.rates.append(_request_rates(previous, sample))
        while self.rates[0].time < sample.time - HISTORY_SECONDS:
            self.rates.popleft()
        elapsed = max(sample.time - previous.time, 1e-3)
        self._cpu = {
            replica: max(0.0, process.cpu_seconds - earlier.cpu_seconds) / elapsed
            for replica, process in sample.processes.items()
            if (earlier := previous.processes.get(replica)) is not None
            and earlier.pid == process.pid
        }

    def as_json(self, now: float) -> dict[str, Any]:
        """Return the dashboard's state as a dict for JSON. `now` must come from the same clock as
        the samples' times; the result's `age` is the time since the last sample.

        Only a leader is known to have all data, so the store's figures are missing without one.
        """
        latest = self.latest
        assert latest is not None
        health = check_health(latest)
        status = latest.statuses.get(latest.leader)
        return {
            "cluster": self.title,
            "level": health.level,
            "sentences": health.sentences,
            "age": round(now - latest.time, 3),
            "leader": latest.leader or None,
            "term": max((status.term for status in latest.statuses.values()), default=None),
            "revision": None if status is None else status.commands,
            "figures": dict(status.figures) if status is not None else {},
            "replicas": self._replicas(latest),
            "speeds": format_rates(latest.time, self.rates),
            "slow": self._slow_requests(latest, now),
            "slow_seconds": _slow_seconds(latest),
        }

    def _slow_requests(self, latest: ClusterStatus, now: float) -> list[dict[str, Any]]:
        """Return recent slow requests, newest first; `seconds_ago` is the time since they ended."""
        age = now - latest.time
        rows = [
            {"replica": replica, "pid": status.pid, **self._slow_request(request, age)}
            for replica, status in latest.statuses.items()
            for request in status.slow
        ]
        rows.sort(key=lambda row: row["seconds_ago"])
        return rows[:SLOWLOG_MAX]

    def _slow_request(self, request: SlowRequest, age: float) -> dict[str, Any]:
        return {
            **{name: getattr(request, name) for name in SLOW_REQUEST},
            "seconds_ago": round(request.ago_ms / 1000 + age, 3),
            "key": format_key(request.key, request.cut) if self.keys else None,
        }

    def _replicas(self, latest: ClusterStatus) -> list[dict[str, Any]]:
        membership = group_members(latest)
        leader = latest.statuses.get(latest.leader)
        silent_ms = {s.id: s.silent_ms for s in leader.seats} if leader is not None else {}
        commit = max(one.commit for one in latest.statuses.values()) if leader else None
        rows = []
        for member in latest.members:
            row: dict[str, Any] = {"id": member.id, "member": member.member or None}
            row["host"] = member.host or None
            if member.id in membership.voters:
                row["seat"] = "voter"
            elif member.id in membership.learners:
                row["seat"] = "learner"
            else:
                row["seat"] = "none" if member.member else "unknown"
            status = latest.statuses.get(member.id)
            row["reachable"] = status is not None
            if outage := latest.outages.replicas.get(member.id):
                row |= {**outage.as_json(), "summary": SUMMARIES[outage.state]}
            if status is not None:
                row |= _replica_figures(status, commit)
                row["silent_ms"] = silent_ms.get(member.member)
                row["cpu"] = _rounded(self._cpu.get(member.id))
                process = latest.processes.get(member.id)
                if process is not None:
                    row["resident_bytes"] = process.resident_bytes
                    row["open_fds"] = process.open_fds
            rows.append(row)
        return rows


def format_rates(time: float, rates: Iterable[RequestRates]) -> dict[str, Any]:
    """Return the history of request rates as a dict for JSON. `before` has the age of each point in
    seconds, relative to `time`."""
    samples = list(rates)
    return {
        "kept_seconds": HISTORY_SECONDS,
        "before": [round(time - sample.time, 1) for sample in samples],
        "writes": [_rounded(sample.writes) for sample in samples],
        "reads": [_rounded(sample.reads) for sample in samples],
    }


def _slow_seconds(latest: ClusterStatus) -> int | None:
    """Return for how many past seconds all slow requests are known; None if a replica does not
    answer. Each replica keeps its own in memory, so they are lost when it restarts."""
    if not latest.members or len(latest.statuses) < len(latest.members):
        return None
    return min(status.up_ms for status in latest.statuses.values()) // 1000


def _replica_figures(status: Status, commit: int | None) -> dict[str, Any]:
    """Return the figures of one replica; `commit` is the cluster's commit index, if it is known."""
    return {
        **{name: getattr(status, name) for name in ENTRIES + OTHER_FIGURES},
        "up_seconds": status.up_ms // 1000,
        "log_behind": None if commit is None else max(0, commit - status.last),
        "applied_behind": None if commit is None else max(0, commit - status.applied),
        "snapshot_transfer": progress_json(status),
        "counters": dict(status.counters),
    }


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 2)


def _request_rates(previous: ClusterStatus, latest: ClusterStatus) -> RequestRates:
    elapsed = latest.time - previous.time
    is_complete = 0 < len(latest.members) == len(latest.statuses)
    if not (latest.leader or is_complete) or elapsed <= 0:
        return RequestRates(latest.time, None, None)
    writes, reads = (_count_requests(previous, latest, name) / elapsed for name in (WRITES, READS))
    return RequestRates(latest.time, writes, reads)


def status_changes(previous: ClusterStatus, latest: ClusterStatus) -> Iterator[StatusChange]:
    """Yield (earlier status, later status) for each replica that answered in both samples. For a
    replica that has started or restarted in between, the earlier status is None."""
    for replica, status in latest.statuses.items():
        earlier = previous.statuses.get(replica)
        if earlier is None and status.up_ms > (latest.time - previous.time) * 1000:
            continue  # unreachable at the last sample: the time of these requests is unknown
        # A replica keeps its pid when it is upgraded, or restarted in a container.
        is_same = earlier and earlier.pid == status.pid and earlier.up_ms <= status.up_ms
        yield earlier if is_same else None, status


def _count_requests(previous: ClusterStatus, latest: ClusterStatus, name: str) -> int:
    """Return by how much the counter `name` has increased between two samples, summed over all
    replicas."""
    total = 0
    for earlier, status in status_changes(previous, latest):
        total += _counter(status, name) - (_counter(earlier, name) if earlier else 0)
    return max(0, total)


def _counter(status: Status, name: str) -> int:
    return dict(status.counters).get(name, 0)
