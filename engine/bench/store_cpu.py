"""CPU time that a server spends on a load. The server reports it, so it may run on another host.

A server knows only its total. That total counts as the cost of a load only if the same processes
ran throughout, and if they served no other clients.
"""

from __future__ import annotations

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import ExitStack
from time import monotonic
from typing import TYPE_CHECKING

from engine.bench.results import Metric
from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, RefusedError
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.store_parts import CONTROLLER
from engine.record import Record
from engine.shards.deployments.lookup import find_deployment

if TYPE_CHECKING:
    from engine.bench.store_redis import RedisTarget
    from engine.replica.client_messages import Status

FOREIGN_SHARE = 0.01
"""Share of the requests, or of the CPU time, that other clients such as a monitor may cause."""
CLOCK_STEPS_MIN = 20
"""Number of steps that the server's CPU clock must take during a measurement."""
CHILD_FIELDS = ("rdb_bgsave_in_progress", "aof_rewrite_in_progress", "module_fork_in_progress")
OTHER_CLIENTS = "other clients used it too; measure it while it is idle"
TOO_SHORT = "it was too little to measure; raise --seconds"


def cpu_metric(samples: list[float]) -> Metric:
    return Metric("cpu_us_per_op", "server CPU µs/op", samples, "lower")


class Reading(Record):
    """Totals of a server since its processes have started."""

    processes: frozenset[tuple[object, ...]]
    """Identities of the server's processes."""
    cpu_seconds: float
    step_seconds: float
    """Resolution of `cpu_seconds`."""
    requests: int
    at: float
    """Time of the monotonic clock."""
    up_seconds: float = math.inf
    """Upper bound of the youngest process's age. In a container, a restart keeps the pid."""
    foreign_seconds: float = 0.0
    """Time spent on commands that the load generator never sends."""
    has_child: bool = False
    """True if a child process runs, whose CPU time is reported only when it ends."""

    def continues(self, earlier: Reading) -> bool:
        """Return whether the same processes have run since an earlier reading."""
        return self.processes == earlier.processes and self.up_seconds >= self.at - earlier.at


class CpuMeter(Closeable, ABC):
    """Reads a server's CPU time. Its methods return None if that is unknown."""

    def __init__(self) -> None:
        self.problem = ""
        """Why the CPU time was last unknown, and what to do, as the end of a sentence."""
        self._has_failed = False

    def read(self) -> Reading | None:
        """Return the server's totals. After a failure, the server is not contacted again, since
        each attempt may take a whole timeout."""
        if not self._has_failed:
            try:
                return self._read()
            except EngineError as error:
                self.problem, self._has_failed = str(error).rstrip("."), True
        return None

    def start(self) -> Reading | None:
        """Return the reading with which a measurement begins. A replica needs a millisecond for its
        status, so the cost of a reading is measured too, and will not count as that of the load."""
        if (first := self.read()) is None or (second := self.read()) is None:
            return None
        if not second.continues(first):
            return second
        return second._replace(cpu_seconds=2 * second.cpu_seconds - first.cpu_seconds)

    def seconds_since(self, before: Reading | None, requests: int, retried: int) -> float | None:
        """Return the CPU seconds of a load that began at the reading `before`. `requests` of it
        were answered, and `retried` were sent twice."""
        if before is None or (after := self.read()) is None:
            return None
        seconds, served = after.cpu_seconds - before.cpu_seconds, after.requests - before.requests
        if not after.continues(before):
            self.problem = "one of its processes was restarted or replaced; measure again"
        elif before.has_child or after.has_child:
            self.problem = "it was saving in the background; measure again"
        elif abs(served - requests) > FOREIGN_SHARE * requests + retried:
            self.problem = OTHER_CLIENTS
        elif not requests or seconds < CLOCK_STEPS_MIN * after.step_seconds:
            self.problem = TOO_SHORT
        elif after.foreign_seconds - before.foreign_seconds > FOREIGN_SHARE * seconds:
            self.problem = OTHER_CLIENTS
        else:
            return seconds
        return None

    @abstractmethod
    def _read(self) -> Reading:
        """Return the server's totals. Raises EngineError, whose text becomes `problem`."""


class StoreMeter(CpuMeter):
    """Adds up the CPU times in the statuses of all replicas of a store, including those of the
    shard controller. The arguments are those of `StoreTarget`."""

    def __init__(
        self,
        cluster: str,
        *,
        timeout: float,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__()
        self._cluster, self._timeout, self._token, self._via = cluster, timeout, token, via
        self._groups: dict[int, ClusterEndpoints] = {}
        self._connections = ExitStack()

    def _connect(self) -> None:
        if "://" in self._cluster:
            raise RefusedError("client endpoints do not report it; name its folder or cluster file")
        if store := find_deployment(self._cluster, self._token, self._via):
            groups = {part: store.admin(part) for part in (*store.group_numbers(), CONTROLLER)}
        else:
            groups = {1: resolve_cluster(self._cluster, self._token, self._via)}
        for part, group in groups.items():
            self._groups[part] = self._connections.enter_context(group.connected())

    def _statuses(self, group: ClusterEndpoints) -> list[Status]:
        assert group.clients is not None
        statuses = []
        for replica in group.replicas:
            try:
                statuses.append(group.clients[replica.id].status(self._timeout))
            except RefusedError:
                raise RefusedError("it needs the admin key; name the folder with it") from None
            except ConnectionFailed:
                raise ConnectionFailed(f"no status came from {replica.admin}") from None
        members = {seat.id for status in statuses for seat in status.seats}
        if members - {status.member for status in statuses}:
            raise RefusedError(f"it has replicas that {self._cluster} does not list")
        if not all("process_cpu_ms" in dict(status.figures) for status in statuses):
            raise RefusedError("a replica does not report it")
        return statuses

    def _read(self) -> Reading:
        if not self._groups:
            self._connect()
        begin = monotonic()
        parts = {part: self._statuses(group) for part, group in self._groups.items()}
        statuses = [one for own in parts.values() for one in own]
        # The controller's requests are no operations: the load itself asks it for the shards.
        counters = [
            dict(one.counters) for p, own in parts.items() if p != CONTROLLER for one in own
        ]
        return Reading(
            frozenset((one.group, one.member, one.pid, one.clients) for one in statuses),
            sum(dict(status.figures)["process_cpu_ms"] for status in statuses) / 1000,
            math.sqrt(len(statuses)) / 1000,  # the rounding errors are independent
            sum(one.get("read_requests", 0) + one.get("write_requests", 0) for one in counters),
            monotonic(),
            monotonic() - begin + (min(status.up_ms for status in statuses) + 1) / 1000,
        )

    def close(self) -> None:
        self._connections.close()


class RedisMeter(CpuMeter):
    """Reads the CPU time of a Redis server and of its finished children from INFO."""

    def __init__(self, target: RedisTarget) -> None:
        super().__init__()
        self._target = target
        self._own_commands = 0

    def _read(self) -> Reading:
        text, commands = self._target.info()
        self._own_commands += commands
        fields = dict(re.findall(r"(?m)^([^:#\r\n]+):([^\r\n]*)", text))
        if "engine_version" in fields:
            raise RefusedError("a store's Redis port does not report it; name the store's folder")
        foreign = re.findall(r"(?m)^cmdstat_(?!(?:get|set|info|auth|select):).*?usec=(\d+)", text)
        try:
            times = [fields[f"used_cpu_{mode}"] for mode in ("user", "sys")]
            times += [fields.get(f"used_cpu_{mode}_children", "0") for mode in ("user", "sys")]
            return Reading(
                frozenset({(fields["run_id"],)}),
                sum(map(float, times)),
                10.0 ** -len(times[0].partition(".")[2]),
                int(fields["total_commands_processed"]) - self._own_commands,
                monotonic(),
                foreign_seconds=sum(map(int, foreign)) / 1e6,
                has_child="1" in map(fields.get, CHILD_FIELDS),
            )
        except KeyError, ValueError:
            raise RefusedError("its INFO does not report it") from None

    def close(self) -> None:
        """Do nothing: each reading has its own connection."""
