"""Replica process: data directory, three endpoints, and the assembly of its parts.

Peers, clients and administrators each use a separate endpoint. Peers stay connected to each other,
so a broken connection reveals the crash of a member within milliseconds.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from engine import __version__
from engine.errors import EngineError
from engine.raft.config import (
    FIXED_TIMEOUTS,
    LAN_TIMEOUTS,
    MILLISECOND,
    TIMEOUT_PROFILES,
    RaftConfig,
)
from engine.raft.validation import ValidatingRaft
from engine.replica.address_handler import AddressHandler
from engine.replica.bootstrap import check_members, open_log
from engine.replica.command_log import CommandLogHandler
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.election_timeout import PatientRaft
from engine.replica.event_log import log_findings
from engine.replica.replica_process import ENDPOINTS, Gateway, ReplicaProcess
from engine.replica.reporting import Reporting, reporting
from engine.replica.request_handler import RequestHandler
from engine.replica.server import recover
from engine.runtime.durable_environment import DurableEnvironment
from engine.runtime.environment import ClientListener
from engine.runtime.server_loop import new_incarnation, run
from engine.runtime.stderr_log import log_error, log_info
from engine.sansio import Nanos
from engine.storage.member_dir import MemberDirectory
from engine.storage.snapshots import SnapshotStore
from engine.wire.endpoint import Listener

if TYPE_CHECKING:
    from engine.raft.snapshots import SnapshotMetadata
    from engine.replica.event_trace import Trace
    from engine.storage.entries import RecoveredLog
    from engine.storage.wal import WriteAheadLog

REPLICATION_DELAY: Nanos = 10 * MILLISECOND
"""Time for which the leader holds back entries for followers that it does not need for a quorum;
see `RaftConfig`. With a single client, a few entries then share a message. With many clients it
changes almost nothing."""
IDLE_HEARTBEAT: Nanos = 600 * MILLISECOND
"""Interval between the heartbeats of an idle group. It applies only with the default timeouts,
`LAN_TIMEOUTS`."""
BUSY_POLL_US = 400
"""Time in microseconds for which a busy replica polls for input before it sleeps: waking up takes
about as long as writing an entry to disk."""


def _node_class(config: ReplicaConfig) -> type[ValidatingRaft]:
    if config.timeouts == FIXED_TIMEOUTS:
        from engine.replica.fixed_leader import FixedLeaderRaft

        return FixedLeaderRaft
    return ValidatingRaft if config.timeouts in TIMEOUT_PROFILES.values() else PatientRaft


def serve(
    config: ReplicaConfig,
    request_handler: RequestHandler | None = None,
    gateway_factory: Callable[[], Gateway] | None = None,
) -> None:
    """Run a Raft member until a signal ends the process. Without `request_handler`, its state
    machine is a `CommandLog`.

    `gateway_factory` creates the gateway for clients of another protocol, such as Redis. Raises
    NotFoundError, RefusedError, UsageError, or EngineError if the disk fails. Even then, every
    acknowledged write is on disk.
    """
    member_dir = MemberDirectory(config.folder)
    listeners: list[ClientListener] = []
    environment: DurableEnvironment | None = None
    reporters = ExitStack()
    try:
        reports = reporters.enter_context(reporting(config, "loading"))
        log = open_log(member_dir, config)
        snapshots = SnapshotStore(member_dir.log, GROUP)
        handler = request_handler or CommandLogHandler()
        # A large snapshot takes seconds, so it is read before peers can connect.
        recovered, retained, state = _recover_data(member_dir, log, snapshots, handler)
        incarnation = new_incarnation()
        raft = _create_node(config, member_dir.member, incarnation, recovered, retained)

        addresses = {"health": reports.probe_address} if reports.probe_address else {}
        addresses |= _open_endpoints(config, member_dir, handler.bulk_kinds, listeners)
        gateway = gateway_factory() if gateway_factory is not None else None
        if gateway is not None:
            listeners.append(gateway)
            addresses["redis"] = gateway.address
        environment = _create_environment(
            config, member_dir, log, lambda work: replica.work(work), listeners, incarnation
        )

        replica = ReplicaProcess(raft, environment, snapshots, handler, config.limits)
        _attach_parts(replica, config, member_dir, addresses, gateway)
        trace = _start_trace(replica, config.trace) if config.trace else None
        replica.restore_newest_snapshot(state)
        log_findings(log.findings)
        replica.monitor(reports.health)
        _run(replica, reports, addresses, config.as_json)
        if trace is not None:
            trace.close()
    except OSError as error:
        raise _stop_error(config.folder, error) from error
    finally:
        if environment is not None:
            environment.close()
        else:
            for listener in listeners:
                listener.close()
        member_dir.close()
        reporters.close()


def _recover_data(
    member_dir: MemberDirectory,
    log: WriteAheadLog,
    snapshots: SnapshotStore,
    handler: RequestHandler,
) -> tuple[RecoveredLog, list[SnapshotMetadata], object]:
    """Recover the member's log and its newest snapshot, and delete unfinished snapshots.

    Return the log, a list with that snapshot (empty if there is none), and the state that `handler`
    has read from it. Raises RefusedError if entries are lost that no other member can supply.
    """
    recovered, retained, state = recover(GROUP, log, snapshots, handler.read_snapshot)
    check_members(member_dir, recovered)
    snapshots.remove_leftovers(retained[0].last if retained else 0)
    return recovered, retained, state


def _create_node(
    config: ReplicaConfig,
    member: int,
    incarnation: int,
    recovered: RecoveredLog,
    retained: list[SnapshotMetadata],
) -> ValidatingRaft:
    """Create the Raft node of `member` from its recovered log and snapshots. `incarnation`, which
    differs at each start, seeds its random election timeouts."""
    settings = RaftConfig(
        member,
        GROUP,
        config.timeouts,
        replication_delay=REPLICATION_DELAY,
        snapshots_kept=config.snapshots_kept,
        idle_heartbeat=IDLE_HEARTBEAT if config.timeouts == LAN_TIMEOUTS else 0,
    )
    return _node_class(config)(settings, recovered, retained, random.Random(incarnation ^ member))


def _open_endpoints(
    config: ReplicaConfig,
    member_dir: MemberDirectory,
    bulk_kinds: tuple[int, ...],
    listeners: list[ClientListener],
) -> dict[str, str]:
    """Listen for peers, clients and administrators, and return the three addresses to announce.

    Each socket is appended to `listeners` as soon as it is open, so that the caller can close it if
    a later one fails.
    """
    addresses = {}
    for name, advertised in zip(ENDPOINTS, config.advertised, strict=True):
        listener = _open_listener(name, member_dir, config, bulk_kinds)
        listeners.append(listener)
        addresses[name] = advertised or listener.address
    return addresses


def _create_environment(
    config: ReplicaConfig,
    member_dir: MemberDirectory,
    log: WriteAheadLog,
    run_job: Callable[[Any], object],
    listeners: list[ClientListener],
    incarnation: int,
) -> DurableEnvironment:
    """Create the object that does the replica's disk and network I/O. It calls `run_job` on its
    background thread, and closes `log` and `listeners` when it is closed."""
    environment = DurableEnvironment(
        log,
        member_dir.log,
        run_job,
        *listeners,
        role="replica",
        incarnation=incarnation,
        token=config.token,
        via=config.via,
        spin=BUSY_POLL_US,
    )
    environment.wait_max = IDLE_HEARTBEAT + IDLE_HEARTBEAT // 4
    return environment


def _attach_parts(
    replica: ReplicaProcess,
    config: ReplicaConfig,
    member_dir: MemberDirectory,
    addresses: dict[str, str],
    gateway: Gateway | None,
) -> None:
    """Give a new replica its client address, its data directory, its `AddressHandler` and its
    gateway, if it has one."""
    replica.clients = addresses["clients"]
    replica.member_dir, replica.reserved_level = member_dir, member_dir.version
    former = member_dir.former_member
    replica.address_handler = AddressHandler(replica, config, addresses["peers"], former)
    if gateway is not None:
        replica.gateway = gateway
        gateway.attach(replica)


def _start_trace(replica: ReplicaProcess, path: str) -> Trace:
    """Record every step of the replica from now on, in the trace file at `path`."""
    from engine.replica import event_trace

    trace = event_trace.Trace(path)
    event_trace.attach_trace(replica, trace)
    return trace


def _stop_error(folder: str, error: OSError) -> EngineError:
    """Return the error with which a member ends after a system call has failed."""
    if error.errno in (errno.EMFILE, errno.ENFILE):
        limit = "`ulimit -n`" if error.errno == errno.EMFILE else "the system's limit of open files"
        return EngineError(
            f"The member in {folder} has run out of file descriptors, and its data is intact: "
            f"raise {limit}, and start it again."
        )
    return EngineError(
        f"The disk of {folder} failed ({error}). The member has stopped, since the state of its "
        "files is unknown. Start it again when the disk works."
    )


def _run(
    replica: ReplicaProcess, reports: Reporting, addresses: dict[str, str], as_json: bool
) -> None:
    """Report that a replica has loaded its data, and run the replica until a signal arrives."""
    raft, member = replica.raft, replica.raft.node_id

    def on_started() -> None:
        probes = f", probes at http://{reports.probe_address}" if reports.probe_address else ""
        log_info(
            f"started: member {member}, version {__version__}, pid {os.getpid()}, term "
            f"{raft.term}, log up to entry {raft.log.last}{probes}"
        )
        # Report readiness without waiting for a leader: the first replica of a group starts alone.
        reports.systemd.ready()

    name, peers = f"member {member} serves", addresses["peers"]
    try:
        run(
            replica,
            replica.sockets,
            name,
            peers,
            as_json,
            on_started,
            replica.wind_down,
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
    name: str, member_dir: MemberDirectory, config: ReplicaConfig, bulk_kinds: tuple[int, ...]
) -> Listener:
    """Open the socket on which the replica listens for "peers", "clients" or "admin", as `name`
    says. Without a configured address, it is a Unix socket in the data directory."""
    return Listener(
        getattr(config, name) or f"ipc://{os.path.join(member_dir.path, name)}",
        token=config.token,
        roles=(ENDPOINTS[name],),
        batched_kinds=bulk_kinds if name == "clients" else (),
        readers=name == "clients",
    )
