"""Event loop and status of a replica that runs as a process: see `engine.replica.process`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from time import monotonic_ns
from typing import Protocol

from engine.raft.config import MILLISECOND
from engine.raft.leader import Leader
from engine.raft.messages import RaftEvent
from engine.raft.node import Raft
from engine.raft.role import Role
from engine.replica.address_handler import AddressHandler
from engine.replica.batching import ALL_ACKS, BUSY_BATCH, deferrable_acks
from engine.replica.client_messages import MemberStatus, Status
from engine.replica.config import ServerLimits
from engine.replica.event_log import EventLog
from engine.replica.replica_server import ReplicaServer
from engine.replica.reporting import Readiness
from engine.replica.request_handler import RequestHandler
from engine.replica.resource_figures import DiskUse, connection_figures, descriptor_figures
from engine.replica.server import RaftServer
from engine.runtime.durable_environment import DurableEnvironment
from engine.runtime.environment import ClientListener
from engine.runtime.health import Health
from engine.runtime.histogram import FSYNC_DURATION
from engine.runtime.self_restart import RestartRequested
from engine.runtime.stderr_log import log_info
from engine.runtime.system import own_usage
from engine.sansio import NEVER, SECOND, Link, Nanos, Ready, earliest
from engine.storage.files import is_disk_full
from engine.storage.member_dir import MemberDirectory
from engine.storage.snapshots import SnapshotStore

SLOW_ITERATION: Nanos = 10 * MILLISECOND
"""An iteration of the event loop that takes longer than this is counted and logged."""
CHECK_INTERVAL: Nanos = 100 * MILLISECOND
"""Interval at which readiness and peers are checked."""
STOP_CHECK_INTERVAL: Nanos = 5 * MILLISECOND
"""Interval at which a replica that is stopping checks whether it can exit."""
ENDPOINTS = {"peers": "replica", "clients": "client", "admin": "admin"}
"""Names of a replica's three endpoints, each with the role of the processes that connect to it.
`ReplicaConfig` has an address under each name."""


class Gateway(ClientListener, Protocol):
    """Server inside a replica's process for clients of another protocol, such as Redis. It listens
    at `address`."""

    address: str

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time at which the gateway needs the next iteration of the event loop even if
        no input arrives, or None."""

    def attach(self, replica: ReplicaProcess) -> None: ...

    def wind_down(self, *, is_restart: bool) -> Iterator[None]:
        """Begin an orderly stop of the gateway. The generator yields for as long as the replica
        must keep running so that the gateway can finish its work."""


class ReplicaProcess(ReplicaServer):
    """Replica with real sockets and a data directory, as opposed to a simulated one. It adds log
    lines, health checks and the status. `clients` is the address of its client endpoint."""

    address_handler: AddressHandler
    member_dir: MemberDirectory

    def __init__(
        self,
        raft: Raft,
        environment: DurableEnvironment,
        snapshots: SnapshotStore,
        request_handler: RequestHandler,
        limits: ServerLimits,
    ) -> None:
        super().__init__(raft, environment, environment.log, snapshots, request_handler, limits)
        self.sockets = environment
        """The real `DurableEnvironment`. Usually it is the same object as `self.environment`, which
        a trace or a test may replace by a wrapper."""
        self.marks_crash_points = self.environment is not environment
        self.started_at: Nanos = monotonic_ns()
        self.clients = ""
        self.gateway: Gateway | None = None
        self.iterations = 0
        self.slow_iterations = self.elections_won = 0
        self._check_at: Nanos = 0
        self._error_check_at: Nanos = 0
        self._links: dict[int, Link] | None = None
        self._role: Role | None = None
        self._leader = 0
        self._disk_full = False
        self._may_busy_poll = True
        self._must_restart = self._is_stopping = False
        self._disk = DiskUse(snapshots.directory)  # type: ignore[arg-type]

    def monitor(self, health: Health) -> None:
        """Start logging events and reporting readiness to `health`. Call it before the first
        iteration of the event loop."""
        self.health, self.readiness = health, Readiness(self.raft)
        self.event_log = EventLog(self.raft, lambda address: self.sockets.is_connected(address))
        self._retained = self.raft.snapshots.retained

    # --- event loop ------------------------------------------------------------------------------

    def run_once(self) -> Nanos | None:
        started_at = monotonic_ns()
        short_iterations = self.short_iterations
        wake_at = ReplicaServer.run_once(self)
        handler = self.request_handler
        if handler.last_write_batch >= BUSY_BATCH and short_iterations == self.short_iterations:
            self._defer_acks()
        if self._may_busy_poll != (handler.last_batch <= BUSY_BATCH):
            self._may_busy_poll = not self._may_busy_poll
            self.sockets.allow_busy_poll(self._may_busy_poll)
        if self.gateway is not None:
            wake_at = earliest(wake_at, self.gateway.next_wakeup)
        self.iterations += 1
        if started_at >= self._check_at:
            self._check(started_at)
        duration = monotonic_ns() - started_at
        if duration > SLOW_ITERATION:
            self.slow_iterations += 1
            self.event_log.on_slow_iteration(duration)
        return wake_at

    def request_restart(self) -> None:
        """Let `run_once` raise RestartRequested at the end of this iteration."""
        self._must_restart, self._check_at = True, 0

    def wind_down(self, is_restart: bool) -> None:
        """Keep running until the gateway has finished its work, which takes a bounded time."""
        self._is_stopping = True
        self.health.report(False, "stopping")
        if self.gateway is None:
            return
        for _ in self.gateway.wind_down(is_restart=is_restart):
            check_at = monotonic_ns() + STOP_CHECK_INTERVAL
            while monotonic_ns() < check_at:
                self.sockets.wait(earliest(self.run_once(), check_at))

    def _defer_acks(self) -> None:
        """On a leader, keep its own disk sync and the followers' replies from waking the event loop
        during its next wait, if they cannot advance the commit index. This saves processor time
        under load."""
        is_waiting = self._held_sends or self.probes.deadline != NEVER
        if not is_waiting and (acks := deferrable_acks(self.raft)):
            self.sockets.defer_wakeup(peers=acks == ALL_ACKS)

    def filter_events(self, events: list[RaftEvent]) -> list[RaftEvent]:  # type: ignore[override]
        now = monotonic_ns()
        events = self.address_handler.filter_events(events, now)
        return RaftServer.filter_events(self, self.request_handler.translate_events(events, now))

    def apply_ready(self, ready: Ready) -> None:
        raft, membership = self.raft, self.raft.membership
        if self._links is not membership.links:
            self._links = membership.links
            peers = [membership.links[member].principal for member in membership.peers]
            self.sockets.keep_connected(peers)
            self._set_heartbeats()
        if raft.role is not self._role or raft.leader != self._leader:
            if raft.role is not self._role and type(raft.role) is Leader:
                self.elections_won += 1
            self._role, self._leader = raft.role, raft.leader
            self.event_log.on_leader_change()
            self._set_heartbeats()
        elif raft.disk_full != self._disk_full:
            self._set_heartbeats()
        ReplicaServer.apply_ready(self, ready)
        if raft.snapshots.retained is not self._retained:
            self._retained = raft.snapshots.retained
            self.event_log.on_snapshot(from_leader=self.applied_index < self._retained[0].last)
        if raft.disk_full:
            self.event_log.on_disk_full(raft.now)

    @property
    def busy_at(self) -> Nanos:
        """Return the last time at which this replica or its leader was in a long computation."""
        return max(self.sockets.busy_at, self.raft.role.leader_busy_at)

    def _set_heartbeats(self) -> None:
        self._disk_full = self.raft.disk_full
        self.sockets.set_heartbeats(self.raft.role.busy_heartbeats())

    def _check(self, now: Nanos) -> None:
        """Run the periodic checks: report readiness, and log what has changed since the last check.
        Raises RestartRequested if `request_restart` was called."""
        self._check_at, environment = now + CHECK_INTERVAL, self.sockets
        if not self._is_stopping:
            if self._must_restart:
                raise RestartRequested
            self.health.report(*self.readiness.check(self.applied_index, now))
        self.event_log.on_fsyncs(*environment.take_fsync_durations())
        if now >= self._error_check_at:
            self._error_check_at = now + SECOND
            errors = [str(refusal) for refusal in environment.connection_errors.values()]
            errors += [listener.warning for listener in environment.listeners]
            self.event_log.on_connection_errors(errors)
        self.event_log.check(now)

    def reserve_level(self, level: int) -> None:
        if level <= self.reserved_level:
            return
        try:
            self.member_dir.raise_version(level)
        except OSError as error:
            if not is_disk_full(error):
                raise
            return
        self.reserved_level = level
        log_info(f"format level {level}: releases that do not know it cannot open this data now")

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        self.environment.send_encoded(kind, messages)  # type: ignore[attr-defined]

    # --- status ----------------------------------------------------------------------------------

    def status(self, number: int, commands: int, digest: int) -> Status:
        raft = self.raft
        snapshots = raft.snapshots.retained
        return Status(
            number=number,
            member=raft.node_id,
            pid=os.getpid(),
            clients=self.clients,
            group=self.group,
            role=type(raft.role).__name__.lower(),
            term=raft.term,
            leader=raft.leader,
            commit=raft.commit_index,
            applied=self.applied_index,
            last=raft.log.last,
            durable=raft.synced_index,
            base=raft.log.base,
            snapshot=snapshots[0].last if snapshots else 0,
            commands=commands,
            digest=digest,
            seats=self._member_statuses(),
            joint=raft.membership.current.joint,
            lost=raft.missing_until is not None,
            full=raft.disk_full,
            log_bytes=raft.log.size_after(raft.log.base),
            disk_bytes=self._disk.used_bytes(),
            up_ms=(monotonic_ns() - self.started_at) // MILLISECOND,
            counters=tuple(sorted(self._counters().items())),
            figures=tuple(self._figures().items()),
            redis=self.gateway.address if self.gateway is not None else "",
        )

    def _member_statuses(self) -> tuple[MemberStatus, ...]:
        raft = self.raft
        progress = raft.role.progress if isinstance(raft.role, Leader) else {}
        statuses = []
        for member in raft.membership.current.members:
            follower = progress.get(member.id)
            if follower is None:
                match = raft.synced_index if member.id == raft.node_id else 0
                statuses.append(MemberStatus(*member, match, "", 0))
            else:
                silent_ms = (raft.now - follower.last_response_at) // MILLISECOND
                statuses.append(MemberStatus(*member, follower.match, follower.state, silent_ms))
        return tuple(statuses)

    def _figures(self) -> dict[str, int]:
        usage, taker = own_usage(), self.taker
        snapshot_bytes = max(0, self.request_handler.next_snapshot_bytes() - taker.unfinished_bytes)
        download = self.raft.snapshots.download_progress() or ()
        return {
            **dict(
                zip(("snapshot_received_bytes", "snapshot_total_bytes"), download, strict=False)
            ),
            **usage,
            **descriptor_figures(usage),
            **connection_figures(self.sockets.listeners),
            **self._disk.figures(snapshot_bytes),
            "snapshot_failures": taker.consecutive_failures,
            "snapshot_overdue_ms": taker.overdue_time(monotonic_ns()) // MILLISECOND,
            **self.sockets.fsync_durations.as_figures(FSYNC_DURATION),
        }

    @property
    def up_seconds(self) -> int:
        return (monotonic_ns() - self.started_at) // SECOND

    def _counters(self) -> dict[str, int]:
        counters = {
            "turns": self.iterations,
            "short_turns": self.short_iterations,
            "slow_turns": self.slow_iterations,
            "elections_won": self.elections_won,
            "loaded_bytes": self.applier.loaded_bytes,
            "malformed": self.request_handler.malformed + getattr(self.raft, "malformed", 0),
            **self.request_handler.outcomes,
        }
        for name, listener in zip((*ENDPOINTS, "redis"), self.sockets.listeners, strict=False):
            counters |= {f"{name}_{kind}": count for kind, count in listener.counts.items()}
        return counters
