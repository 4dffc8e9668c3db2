"""Replica process: data directory, three endpoints, main loop and status.

Peers, clients and administrators each use a separate endpoint. Peers stay connected to each other,
so a broken connection reveals the crash of a member within milliseconds.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from time import monotonic_ns
from typing import TYPE_CHECKING, Protocol

from engine import __version__
from engine.errors import EngineError
from engine.raft.config import MILLISECOND, RaftConfig
from engine.raft.leader import Leader
from engine.raft.messages import RaftEvent
from engine.raft.role import Role
from engine.raft.validation import ValidatingRaft
from engine.replica.address_handler import AddressHandler
from engine.replica.apply_loop import snapshot_chunks
from engine.replica.batching import ALL_ACKS, BUSY_BATCH, deferrable_acks
from engine.replica.bootstrap import check_members, open_log
from engine.replica.client_messages import MemberStatus, Status
from engine.replica.command_log import CommandLogHandler
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.event_log import EventLog, log_findings
from engine.replica.replica_server import ReplicaServer
from engine.replica.reporting import Readiness, Reporting, reporting
from engine.replica.request_handler import RequestHandler
from engine.replica.server import recover
from engine.runtime.durable_environment import DurableEnvironment
from engine.runtime.environment import ClientListener
from engine.runtime.health import Health
from engine.runtime.histogram import FSYNC_DURATION
from engine.runtime.process_activity import own_usage
from engine.runtime.server_loop import new_incarnation, run
from engine.runtime.stderr_log import log_error, log_info
from engine.sansio import NEVER, SECOND, Link, Nanos, Ready, earliest
from engine.storage.files import is_disk_full
from engine.storage.member_dir import MemberDirectory
from engine.storage.snapshots import SnapshotStore
from engine.wire.endpoint import Listener

if TYPE_CHECKING:
    from engine.replica.event_trace import Trace

REPLICATION_DELAY: Nanos = 10 * MILLISECOND
"""Delay for members that are not needed for a quorum, see `RaftConfig`: a few entries of a single
client, and almost nothing with many clients."""
BUSY_POLL_US = 400
"""Time in microseconds for which a busy replica polls for input before it sleeps: waking up takes
about as long as writing an entry to disk."""
SLOW_ITERATION: Nanos = 10 * MILLISECOND
"""Longer iterations of the event loop are counted and logged."""
CHECK_INTERVAL: Nanos = 100 * MILLISECOND
"""Interval at which readiness and peers are checked."""
ENDPOINTS = {"peers": "replica", "clients": "client", "admin": "admin"}
"""Role of those who connect to each endpoint; `ReplicaConfig` has the addresses."""


class Gateway(ClientListener, Protocol):
    """Serves clients of another protocol at `address`, on top of a replica."""

    address: str

    @property
    def next_wakeup(self) -> Nanos | None:
        """Time of the next iteration if no input arrives."""

    def attach(self, replica: ReplicaProcess) -> None: ...


class ReplicaProcess(ReplicaServer):
    """Replica that runs as a process of its own, with an address for `clients`."""

    environment: DurableEnvironment
    address_handler: AddressHandler
    member_dir: MemberDirectory
    started_at: Nanos
    clients = ""
    gateway: Gateway | None = None
    iterations = slow_iterations = elections_won = 0
    _check_at: Nanos = 0
    _error_check_at: Nanos = 0
    _links: dict[int, Link] | None = None
    _role: Role | None = None
    _leader = 0
    _may_busy_poll = True

    def monitor(self, health: Health) -> None:
        """Log events from here on, and report to `health`. Must precede the first iteration."""
        self.health, self.readiness = health, Readiness(self.raft)
        self.event_log = EventLog(self.raft, self.environment.is_connected)
        self._retained = self.raft.snapshots.retained

    # --- event loop ------------------------------------------------------------------------------

    def run_once(self) -> Nanos | None:
        started_at = monotonic_ns()
        short_iterations = self.short_iterations
        wake_at = super().run_once()
        handler = self.request_handler
        if handler.last_write_batch >= BUSY_BATCH and short_iterations == self.short_iterations:
            self._defer_acks()
        if self._may_busy_poll != (handler.last_batch <= BUSY_BATCH):
            self._may_busy_poll = not self._may_busy_poll
            self.environment.allow_busy_poll(self._may_busy_poll)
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

    def _defer_acks(self) -> None:
        """Let the next wait ignore acknowledgements that would change nothing."""
        is_waiting = self._held_sends or self.probes.deadline != NEVER
        if not is_waiting and (acks := deferrable_acks(self.raft)):
            self.environment.defer_wakeup(peers=acks == ALL_ACKS)

    def filter_events(self, events: Sequence[RaftEvent]) -> list[RaftEvent]:  # type: ignore[override]
        now = self.environment.now()
        return super().filter_events(self.address_handler.filter_events(events, now))

    def apply_ready(self, ready: Ready) -> None:
        super().apply_ready(ready)
        raft, membership = self.raft, self.raft.membership
        if self._links is not membership.links:
            self._links = membership.links
            peers = [membership.links[member].principal for member in membership.peers]
            self.environment.keep_connected(peers)
        if raft.role is not self._role or raft.leader != self._leader:
            self.elections_won += raft.role is not self._role and type(raft.role) is Leader
            self._role, self._leader = raft.role, raft.leader
            self.event_log.on_leader_change()
        if raft.snapshots.retained is not self._retained:
            self._retained = raft.snapshots.retained
            self.event_log.on_snapshot(from_leader=self.applied_index < self._retained[0].last)
        if raft.disk_full:
            self.event_log.on_disk_full(raft.now)

    def _check(self, now: Nanos) -> None:
        """Report the health, and log what has changed since the last check."""
        self._check_at, environment = now + CHECK_INTERVAL, self.environment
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
        self.environment.send_encoded(kind, messages)

    # --- status ----------------------------------------------------------------------------------

    def status(self, number: int, commands: int, digest: int) -> Status:
        raft = self.raft
        snapshots = raft.snapshots.retained
        figures = own_usage() | self.environment.fsync_durations.as_figures(FSYNC_DURATION)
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
            disk_bytes=self._disk_bytes(),
            up_ms=(monotonic_ns() - self.started_at) // MILLISECOND,
            counters=tuple(sorted(self._counters().items())),
            figures=tuple(figures.items()),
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

    def _disk_bytes(self) -> int:
        total = 0
        with os.scandir(self.snapshots.directory.path) as files:  # type: ignore[attr-defined]
            for file in files:
                try:
                    total += file.stat().st_blocks * 512
                except FileNotFoundError:
                    pass  # deleted during the scan
        return total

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
        for name, listener in zip((*ENDPOINTS, "redis"), self.environment.listeners, strict=False):
            counters |= {f"{name}_{kind}": count for kind, count in listener.counts.items()}
        return counters


def serve(
    config: ReplicaConfig,
    request_handler: RequestHandler | None = None,
    gateway_factory: Callable[[], Gateway] | None = None,
) -> None:
    """Run a member until a signal ends the process; without `request_handler` it serves a command
    log.

    `gateway_factory` makes the gateway for another protocol, if there is one. Raises NotFoundError,
    RefusedError, UsageError, or EngineError if the disk fails; nothing was acknowledged that is not
    on disk.
    """
    member_dir = MemberDirectory(config.folder)
    listeners: list[ClientListener] = []
    environment: DurableEnvironment | None = None
    trace: Trace | None = None
    reporters = ExitStack()
    try:
        reports = reporters.enter_context(reporting(config, "loading"))
        log = open_log(member_dir, config)
        snapshots = SnapshotStore(member_dir.log, GROUP)
        recovered, retained = recover(GROUP, log, snapshots)
        check_members(member_dir, recovered)
        member, incarnation = member_dir.member, new_incarnation()
        settings = RaftConfig(member, GROUP, config.timeouts, replication_delay=REPLICATION_DELAY)
        settings = settings._replace(snapshots_kept=config.snapshots_kept)
        rng = random.Random(incarnation ^ member)
        raft = ValidatingRaft(settings, recovered, retained, rng)
        request_handler = request_handler or CommandLogHandler()
        # Read a large snapshot, which takes seconds, before peers can connect.
        state = None
        if retained:
            state = request_handler.read_snapshot(snapshot_chunks(snapshots, retained[0].last))
        addresses = {"health": reports.probe_address} if reports.probe_address else {}
        for name, advertised in zip(ENDPOINTS, config.advertised, strict=True):
            endpoint = _open_listener(name, member_dir, config, request_handler.bulk_kind)
            listeners.append(endpoint)
            addresses[name] = advertised or endpoint.address
        gateway = gateway_factory() if gateway_factory is not None else None
        if gateway is not None:
            listeners.append(gateway)
        environment = DurableEnvironment(
            log,
            member_dir.log,
            lambda work: replica.work(work),
            *listeners,
            role="replica",
            incarnation=incarnation,
            token=config.token,
            via=config.via,
            spin=BUSY_POLL_US,
        )
        replica = ReplicaProcess(raft, environment, log, snapshots, request_handler, config.limits)
        replica.started_at, replica.clients = monotonic_ns(), addresses["clients"]
        replica.member_dir, replica.reserved_level = member_dir, member_dir.version
        former = member_dir.former_member
        replica.address_handler = AddressHandler(replica, config, addresses["peers"], former)
        if gateway is not None:
            replica.gateway, addresses["redis"] = gateway, gateway.address
            gateway.attach(replica)
        if config.trace:
            from engine.replica import event_trace

            trace = event_trace.Trace(config.trace)
            event_trace.attach_trace(replica, trace)
        replica.restore_newest_snapshot(state)
        log_findings(log.findings)
        replica.monitor(reports.health)
        _run(replica, reports, addresses, config.as_json)
        if trace is not None:
            trace.close()
    except OSError as error:
        raise EngineError(
            f"The disk of {config.folder} failed ({error}). The member has stopped, since the "
            "state of its files is unknown. Start it again when the disk works."
        ) from error
    finally:
        if environment is not None:
            environment.close()
        else:
            for listener in listeners:
                listener.close()
        member_dir.close()
        reporters.close()


def _run(
    replica: ReplicaProcess, reports: Reporting, addresses: dict[str, str], as_json: bool
) -> None:
    """Announce a replica that has loaded its data, and run it until a signal arrives."""
    raft, member = replica.raft, replica.raft.node_id

    def on_started() -> None:
        probes = reports.probe_address and f", probes at http://{reports.probe_address}"
        log_info(
            f"started: member {member}, version {__version__}, pid {os.getpid()}, term "
            f"{raft.term}, log up to entry {raft.log.last}{probes}"
        )
        # Without waiting for a leader: the first replica of a group starts alone.
        reports.systemd.ready()

    name, peers = f"member {member} serves", addresses["peers"]
    try:
        run(
            replica,
            replica.environment,
            name,
            peers,
            as_json,
            on_started,
            member=member,
            **addresses,
        )
    except Exception as error:
        log_error(f"stopping: member {member} has failed: {error}")
        raise
    finally:
        replica.health.report(False, "stopping")  # so /health fails if a bad disk blocks the exit
        replica.event_log.close()
    reports.systemd.stopping()
    log_info(f"stopping: member {member} has received a signal")


def _open_listener(
    name: str, member_dir: MemberDirectory, config: ReplicaConfig, bulk_kind: int
) -> Listener:
    """Open one of the `ENDPOINTS`."""
    return Listener(
        getattr(config, name) or f"ipc://{os.path.join(member_dir.path, name)}",
        token=config.token,
        roles=(ENDPOINTS[name],),
        batched_kind=bulk_kind if name == "clients" else None,
        readers=name == "clients",
    )
