"""Sample cluster statuses for tests."""

from __future__ import annotations

from typing import Any

from engine.kv.admin.metrics import PolledReplica
from engine.replica.client_messages import MemberStatus as Member
from engine.replica.client_messages import Status
from engine.web.status_poller import ClusterStatus, ProcessStats

SEATS = tuple(PolledReplica(n, 100 + n, f"tcp://db{n}:7002") for n in range(1, 6))


def group(*roles: str) -> tuple[Member, ...]:
    """Return members 101, 102 … with these roles."""
    return tuple(
        Member(100 + n, f"ipc:///sockets/{n}.peers", role, 40, "stream", 7)
        for n, role in enumerate(roles, 1)
    )


THREE = group("voter", "voter", "voter")


def status(number: int, role: str = "follower", **others: Any) -> Status:
    """Return the status of replica `number` with PID 1000 + `number`.

    `counters` and `figures` can be given as dictionaries.
    """
    counters = {"write_requests": 0, "read_requests": 0, "turns": 9, "slow_turns": 1}
    counters |= others.pop("counters", {})
    figures = {"keys": 5, "state_bytes": 99, "sessions": 2, "leases": 1, "watchers": 3}
    status = Status(
        number=1, member=100 + number, pid=1000 + number, clients="", group=1, role=role, term=4,
        leader=101, commit=50, applied=50, last=51, durable=51, base=1, snapshot=2, commands=44,
        digest=7, seats=THREE, joint=False, lost=False, full=False, log_bytes=900,
        disk_bytes=1 << 20, up_ms=3_600_000, counters=tuple(counters.items()),
        figures=tuple(figures.items()),
    )  # fmt: skip
    return status._replace(**others)


def cluster_status(
    *statuses: Status, at: float = 10.0, seats: int = 3, problem: str = ""
) -> ClusterStatus:
    """Return a cluster status with these replies, for the given number of replicas."""
    by_replica = {status.member - 100: status for status in statuses}
    processes = {
        number: ProcessStats(status.pid, 2.5 * at, 1 << 25, 30)
        for number, status in by_replica.items()
    }
    return ClusterStatus(at, SEATS[:seats], by_replica, processes, problem)


def healthy_statuses(**others: Any) -> tuple[Status, ...]:
    """Return the statuses of three replicas, the first of which leads."""
    return (status(1, "leader", **others), status(2, **others), status(3, **others))
