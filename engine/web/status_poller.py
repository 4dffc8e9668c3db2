"""Status poller: fetches the status of all replicas of clusters at the same time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import monotonic
from typing import Any

from engine.closeable import Closeable
from engine.errors import EngineError, RefusedError
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.admin.metrics import PolledReplica
from engine.kv.socket_directory import has_listener
from engine.record import Record
from engine.replica.client import leader_of as leading
from engine.replica.client_messages import GetStatus, Status
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner
from engine.sansio import SECOND, Link, Nanos
from engine.shards.admin.outages import GroupOutages, find_outages

POLL_TIMEOUT: Nanos = SECOND * 4 // 5
"""Time limit for all replies. A stopped replica accepts connections but does not reply."""
CONNECT_TIMEOUT: Nanos = 3 * SECOND
"""Time limit for the first poll over a network, which includes name lookups and handshakes."""
NO_OUTAGES = GroupOutages()

Cluster = str | Callable[[], ClusterEndpoints]
"""Cluster to poll: either its location, as `resolve_cluster` accepts it, or a function that returns
its endpoints or raises EngineError."""


class ProcessStats(Record):
    """Resource use of a replica's process, according to the operating system."""

    pid: int
    cpu_seconds: float
    resident_bytes: int
    open_fds: int


class ClusterStatus(Record):
    """Status of a cluster at one time of the monotonic clock; statuses are by replica ID.

    `problem` is the reason why there is no status, "" if there is one. `outages` explains the
    replicas that have not answered.
    """

    time: float
    members: tuple[PolledReplica, ...]
    statuses: Mapping[int, Status]
    processes: Mapping[int, ProcessStats]
    problem: str = ""
    outages: GroupOutages = NO_OUTAGES

    @property
    def leader(self) -> int:
        """Return the ID of the leader with the latest term, or 0 if there is no leader."""
        try:
            return int(leading({str(number): one for number, one in self.statuses.items()}))
        except EngineError:
            return 0


class PollCall(RetryingCall[dict[str, Any]]):
    """Call that sends one read request to each of several replicas. Its result has the replies that
    arrived before the timeout, by address."""

    retry_interval = SECOND  # a silent replica is polled once, and again on reconnect

    def __init__(
        self, requests: Mapping[str, Any], connected: set[str], timeout: Nanos = POLL_TIMEOUT
    ) -> None:
        super().__init__(timeout, connected)
        self.replies: dict[str, Any] = {}
        self._pending = dict(requests)

    def send_request(self, now: Nanos) -> None:
        for address, request in sorted(self._pending.items()):
            self.send(address, request, read_only=True)

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        request = self._pending.get(link.principal)
        if request is not None and getattr(message, "number", None) == request.number:
            self.replies[link.principal] = message
            self._mark_done(link.principal)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.retry_at(now)
        else:
            self._mark_done(link.principal)

    def _mark_done(self, address: str) -> None:
        """Stop waiting for this replica: it has replied or disconnected."""
        self._pending.pop(address, None)
        if not self._pending:
            self.finish(self.replies)

    def _give_up(self) -> None:
        self.finish(self.replies)


class StatusPoller(Closeable):
    """Polls the current members of clusters at the same time; a context manager, for use by one
    thread. `token` and `via` are those of `resolve_cluster`."""

    def __init__(self, token: str | None = None, via: Mapping[str, str] | None = None) -> None:
        self._token, self._via = token, via
        self._caller: CallRunner | None = None
        self._options: Mapping[str, Any] = {}
        self._addresses: set[str] = set()
        self._connected: set[str] = set()
        self._members: dict[str, int] = {}
        """Member ID that each admin endpoint has last reported."""
        self._refusal = ""
        self._number = 0

    def poll(self, clusters: Mapping[str, Cluster]) -> dict[str, ClusterStatus]:
        """Poll all replicas of `clusters`, and return the status of each cluster under the same
        key. This takes milliseconds, or `POLL_TIMEOUT` if a replica does not answer.

        Errors are not raised but reported in the result.
        """
        now = monotonic()  # live replicas reply at once; only silent ones take time
        resolved: dict[str, ClusterEndpoints] = {}
        result: dict[str, ClusterStatus] = {}
        for name, cluster in clusters.items():
            try:
                if isinstance(cluster, str):
                    resolved[name] = resolve_cluster(cluster, self._token, self._via)
                else:
                    resolved[name] = cluster()
            except EngineError as error:
                result[name] = ClusterStatus(now, (), {}, {}, str(error))
        addresses = {replica.admin for one in resolved.values() for replica in one.replicas}
        # The groups of a sharded store connect to each other, so one key serves for all.
        options = next((one.connection_options for one in resolved.values()), {})
        if not self._addresses <= addresses or options != self._options:
            self.close()  # a removed replica must not be dialed again
        self._addresses, self._options = addresses, options
        replies = self.ask(dict.fromkeys(filter(self._may_answer, addresses), GetStatus(0)))
        self._members |= {address: status.member for address, status in replies.items()}
        result |= {name: self._status(now, one, replies) for name, one in resolved.items()}
        return {name: result[name] for name in clusters}

    def _may_answer(self, address: str) -> bool:
        """Return whether an address is worth polling. The result is False only for a local socket
        at which no process listens."""
        is_local = address.startswith("ipc:///") and address not in (self._via or ())
        return not is_local or address in self._connected or has_listener(address)

    def _status(
        self, now: float, cluster: ClusterEndpoints, replies: Mapping[str, Status]
    ) -> ClusterStatus:
        """Build the status of a cluster from `replies`, which maps the admin endpoint of each
        replica to its reply."""
        members = tuple(
            PolledReplica(one.id, one.member or self._members.get(one.admin, 0), one.admin)
            for one in cluster.replicas
        )
        statuses = {one.id: replies[one.admin] for one in members if one.admin in replies}
        processes = {
            replica: stats
            for replica, status in statuses.items()
            if (stats := _reported_stats(status) or (cluster.folder and process_stats(status.pid)))
        }
        problem = str(cluster.explain_refusal(RefusedError(self._refusal))) if self._refusal else ""
        outages = NO_OUTAGES if problem else find_outages(cluster, statuses)
        return ClusterStatus(now, members, statuses, processes, problem, outages)

    def ask(self, requests: Mapping[str, Any]) -> dict[str, Any]:
        """Send a request to each of these admin endpoints, and return the replies by endpoint. Each
        request is given a new sequence number before it is sent."""
        self._refusal = ""
        if not requests:
            return {}
        self._number += 1
        numbered = {
            address: request._replace(number=self._number) for address, request in requests.items()
        }
        connects = self._caller is None and any(one.startswith("tcp://") for one in requests)
        call = PollCall(numbered, self._connected, CONNECT_TIMEOUT if connects else POLL_TIMEOUT)
        try:
            if self._caller is None:
                self._caller = CallRunner(timeout=None, role="admin", **self._options)
            self._caller.run(call)
        except EngineError as error:  # all replicas refuse the connection
            self._refusal = str(error)
        return call.replies

    def close(self) -> None:
        """Close the connections to all replicas."""
        if self._caller is not None:
            self._caller.close()
        self._caller = None
        self._connected.clear()


def _reported_stats(status: Status) -> ProcessStats | None:
    """Return the resource use that a replica reports; None if its system or version does not."""
    figures = dict(status.figures)
    if "process_cpu_ms" not in figures:
        return None
    cpu_seconds, memory = figures["process_cpu_ms"] / 1000, figures["process_resident_bytes"]
    return ProcessStats(status.pid, cpu_seconds, memory, figures["process_open_fds"])


def process_stats(pid: int) -> ProcessStats | None:
    """Return the resource use of a process on this machine; None if it has ended or access is
    denied."""
    import psutil

    try:
        process = psutil.Process(pid)
        with process.oneshot():
            cpu = process.cpu_times()
            memory = process.memory_info().rss
            return ProcessStats(pid, cpu.user + cpu.system, memory, process.num_fds())
    except psutil.Error:
        return None
