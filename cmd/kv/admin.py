"""Verbs of `engine kv` that start, stop and inspect a cluster."""

from __future__ import annotations

import os
from argparse import SUPPRESS, Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.terminal import next_command, print_lines, quote_path
from engine_cmd import health_flags
from engine_cmd.flags import (
    Parser,
    folder_flag,
    kv_parser,
    non_negative_int,
    print_json,
    print_result,
)
from engine_cmd.kv import redis_flags
from engine_cmd.kv.admin_flags import (
    group_flag,
    parse_flags,
    replica_json,
    resolve_endpoints,
    whole_sharded_store,
)
from engine_cmd.kv.quota import quota, quota_arguments, quota_json, quota_suffix
from engine_cmd.kv.reports import Report, merge_reports, print_report, report_parts, warnings_json
from engine_cmd.kv.serve import exit_with_parent, parent_flag, store_flags
from engine_cmd.kv.upgrade import upgrade
from engine_cmd.replica_flags import (
    default_segment_bytes,
    election_timeout_arguments,
    election_timeout_flag,
    timing_flag,
)
from engine_cmd.shards.up import stop_store, up_instead_of_kv

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints
    from engine.kv.admin.supervisor import ReplicaSupervisor
    from engine.kv.cluster_config import ReplicaInfo
    from engine.replica.client_messages import SlowRequest, Status
    from engine.shards.deployments.deployment import Deployment


def up(argv: list[str]) -> int:
    """start a cluster on this machine and supervise it"""
    description = "Start the store in a folder, which is created if missing, and supervise it."
    parser = kv_parser("up", description)
    _up_flags(parser)
    flags = parser.parse_args(argv)
    default_segment_bytes()  # refuses an invalid value before any replica starts
    if flags.parent:
        exit_with_parent(flags.parent)
    from engine.kv.class_folder import refuse_class_folder

    if not flags.replicate:
        refuse_class_folder(flags.dir)
    if flags.force_new_cluster:
        from engine.kv.admin.force_new_cluster import force_new_local_store

        with _explaining_refusal(flags):
            force_new_local_store(flags.dir)  # before detaching, so that its warning is seen
        argv = [word for word in argv if word != "--force-new-cluster"]
    options = ["--snapshot-bytes", str(flags.snapshot_bytes), "--timing", flags.timing]
    options += quota_arguments(flags) + (["--class", flags.replicate] if flags.replicate else [])
    options += election_timeout_arguments(flags)
    restart = ["--no-restart"] if flags.no_restart else []
    code = up_instead_of_kv(flags, [*options, *restart])
    if code is not None:
        return code
    if flags.detach:
        from engine_cmd.kv.detach import start_detached

        return start_detached(argv, flags.dir, flags.json)
    from engine.kv.admin.lifecycle import run_until_signal
    from engine.kv.admin.supervisor import ReplicaSupervisor
    from engine.kv.admin.supervisor_record import RecordWriter

    folder = os.path.abspath(flags.dir)  # before the supervisor changes the working directory
    record = RecordWriter(tuple(argv) if flags.restartable and not flags.no_restart else ())
    with ExitStack() as resources:
        redis = redis_flags.RedisPorts(flags, resources)
        options += redis.flags
        with _explaining_refusal(flags):
            supervisor = ReplicaSupervisor(
                flags.dir,
                flags.replicas,
                options,
                restart=not flags.no_restart,
                redis_address_of=redis.address_of,
                redis_flags_of=redis.flags_of,
                health_address_of=health_flags.port_reserver(flags, resources),
            )
        print_started = partial(_print_started, flags, folder)
        run_until_signal(resources.enter_context(supervisor), print_started, record)
    return 0


@contextmanager
def _explaining_refusal(flags: Namespace) -> Iterator[None]:
    """If the block raises RefusedError because the store is already up, replace it by an error that
    says so and suggests `engine kv down`."""
    from engine.kv.admin.cluster_control import refuse_if_up

    try:
        yield
    except RefusedError:
        refuse_if_up(flags.dir, "raft" if flags.replicate else "kv")
        raise


def _up_flags(parser: Parser) -> None:
    parser.option("--dir", "DIR", "folder of the store", required=True)
    help_text = "number of replicas of a new store, 1 to 9 (default: 3)"
    parser.option("--replicas", "N", help_text, type=non_negative_int, default=0)
    parser.flag("--detach", "run in the background, and return once a leader is elected")
    parser.flag("--only", "in the folder of a sharded store, start only group 1 instead of all")
    parser.flag("--no-restart", "do not restart replicas that exit")
    help_text = (
        "after the loss of a majority, continue with only the replica that has the newest data; "
        "writes may be lost"
    )
    parser.flag("--force-new-cluster", help_text)
    parent_flag(parser)
    parser.flag("--restartable", SUPPRESS)  # by the supervisor of a sharded store, if it dies
    parser.hidden_option("--replicate")  # the class of `engine raft up`
    parser.flag("--json", "print one JSON object once the store serves")
    store_flags(parser)
    timing_flag(parser)
    election_timeout_flag(parser)
    health_flags.up_flag(parser)
    redis_flags.up_flags(parser)


def _print_started(flags: Namespace, folder: str, supervisor: ReplicaSupervisor) -> None:
    """Print the addresses of the replicas."""
    replicas = [
        {"id": replica.id, "pid": supervisor.pid(replica), "client": replica.client}
        for replica in supervisor.replicas
    ]
    for replica in replicas:
        if replica["id"] in supervisor.redis_addresses:
            replica["redis"] = supervisor.redis_addresses[replica["id"]]
        if replica["id"] in supervisor.health_addresses:
            replica["health"] = supervisor.health_addresses[replica["id"]]
    if flags.json:
        # A part of a sharded store outlives an `engine shards up` that was killed meanwhile.
        with suppress(BrokenPipeError) if flags.only else nullcontext():
            print_json({"dir": folder, "replicas": replicas})
        return
    for replica in replicas:
        redis = f", Redis clients at {replica['redis']}" if "redis" in replica else ""
        probes = f", probes at http://{replica['health']}" if "health" in replica else ""
        addresses = f"{replica['client']}{redis}{probes}"
        print_lines(f"replica {replica['id']} (pid {replica['pid']}) at {addresses}")
    print_lines(next_command(f"engine kv status --cluster {quote_path(flags.dir)}"), flush=True)


def down(argv: list[str]) -> int:
    """stop a store that is up"""
    description = "Stop the store that runs in a folder, with all its groups; its data stays."
    parser = kv_parser("down", description)
    folder_flag(parser, "folder of the store")
    group_flag(parser)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    pids = stop_store(flags.dir, flags.group)
    print_result(flags, {"dir": os.path.abspath(flags.dir), "ended": pids[0]})
    return 0


def status(argv: list[str]) -> int:
    """print the status of all replicas"""
    parser = kv_parser(
        "status",
        "Print the status of each replica of a cluster; exit code 4 without a leader.\n"
        "While a majority answers, it first waits up to 5 s for an election.\n"
        "It warns on stderr if a limit is nearly reached, or if snapshots are not taken.\n"
        "For a replica that does not answer, the warning says why, and what to do.\n\n"
        "--json prints the fields warnings, leader, term and replicas. For a sharded store, "
        "`groups` has leader, term and replicas of each group and of the controller. The fields of "
        "a `reachable` replica include pid, version, role, commit, applied, revision, disk_full, "
        "redis (its Redis address), slow (recent slow requests, with their keys) and quota. The "
        "quota has bytes, used_bytes, limited_by_memory, limited_by_disk and state (ok, warning or "
        "full). snapshot_transfer has received_bytes and total_bytes while a snapshot arrives. Any "
        "other replica has log, advice and state (restarting, failing, stopped, silent, unknown).",
    )
    group_flag(parser)
    flags = parse_flags(parser, argv)
    ask = partial(_group_status, timeout=flags.timeout)
    if (store := whole_sharded_store(flags)) is None:
        report = ask(resolve_endpoints(flags))
    else:
        report = merge_reports(report_parts(store, ask))._replace(error=_store_problem(store))
    report = report._replace(json=report.json | warnings_json(report.warnings))
    return print_report(flags, report, ConnectionFailed)


def _group_status(endpoints: ClusterEndpoints, timeout: float | None) -> Report:
    """Return the report of `engine kv status` for one group. If a majority answers but has no
    leader, wait briefly for the election first."""
    from engine.kv.admin.cluster_control import current_leader
    from engine.kv.admin.endpoints import ELECTION_SECONDS
    from engine.kv.admin.status_warnings import find_warnings
    from engine.shards.admin.outages import SILENT, SUMMARIES, UNKNOWN, find_outages
    from engine.waiting import Deadline

    seconds = min(timeout or ELECTION_SECONDS, ELECTION_SECONDS)
    members, deadline = endpoints.replicas, Deadline(seconds)
    while True:
        statuses = endpoints.statuses(min(seconds, 2.0))
        leader = current_leader(statuses) or None
        term = max((status.term for status in statuses.values()), default=None)
        is_elected = leader and statuses[leader].term == term
        if is_elected or 2 * len(statuses) <= len(members) or not deadline.wait():
            break
    outages, versions = find_outages(endpoints, statuses), _differing_versions(statuses)
    replicas, lines = [], []
    for replica in members:
        if (found := statuses.get(replica.id)) is not None:
            replicas.append(_status_json(replica, found))
            lines.append(_status_line(replica, found) + versions.get(replica.id, ""))
            continue
        outage = outages.replicas[replica.id]
        replicas.append({**replica_json(replica, None), "reachable": False, **outage.as_json()})
        state = "" if outage.state in (SILENT, UNKNOWN) else f"; {SUMMARIES[outage.state]}"
        lines.append(f"replica {replica.id}: no answer at {replica.admin}{state}")
    reachable = f"{len(statuses)} of {len(members)} replicas reachable"
    error = None if leader else f"{endpoints.no_leader_text(statuses)}: {reachable}."
    result: dict[str, object] = {"leader": leader, "term": term, "replicas": replicas}
    return Report(result, lines, error, [*outages.warnings(), *find_warnings(statuses)])


def _store_problem(store: Deployment) -> str | None:
    """Return an error text that names the groups, or the controller, that a sharded store needs but
    that do not work; None if all do."""
    from engine.shards.admin.overview import survey

    try:
        return " ".join(survey(store).problems()) or None
    except ConnectionFailed as error:
        return str(error)


def _differing_versions(statuses: dict[int, Status]) -> dict[int, str]:
    """Return a suffix such as ", version 1.2.3" for each replica's status line, by id. Return {} if
    all replicas run the same version."""
    from engine.kv.admin.cluster_control import version_of

    ends = {id_: f", version {version_of(one) or 'unknown'}" for id_, one in statuses.items()}
    return ends if len(set(ends.values())) > 1 else {}


def _status_json(replica: ReplicaInfo | AdminEndpoint, status: Status) -> dict[str, object]:
    from engine.kv.admin.cluster_control import version_of
    from engine.kv.admin.snapshot_progress import progress_json

    return {
        **replica_json(replica, status),
        "reachable": True,
        "pid": status.pid,
        "version": version_of(status),
        "role": status.role,
        "term": status.term,
        "commit": status.commit,
        "applied": status.applied,
        "revision": status.commands,
        "digest": status.digest,
        "snapshot": status.snapshot,
        "snapshot_transfer": progress_json(status),
        "disk_bytes": status.disk_bytes,
        "disk_full": status.full,
        "quota": quota_json(status),
        "redis": status.redis or None,
        "log_bytes": status.log_bytes,
        "figures": dict(status.figures),
        "counters": dict(status.counters),
        "slow": [_slow_request_json(request) for request in status.slow],
    }


def _slow_request_json(request: SlowRequest) -> dict[str, object]:
    """Convert an entry of a replica's log of slow requests to a JSON object."""
    from engine.kv.server.slowlog import format_key

    return {**request._asdict(), "key": format_key(request.key, request.cut)}


def _status_line(replica: ReplicaInfo | AdminEndpoint, status: Status) -> str:
    from engine.kv.admin.snapshot_progress import snapshot_progress

    transfer = snapshot_progress(status)
    votes = any(seat.id == status.member and seat.role == "voter" for seat in status.seats)
    return (
        f"replica {replica.id} (pid {status.pid}): {status.role} of term {status.term}, revision "
        f"{status.commands}, committed {status.commit}, applied {status.applied}"
        f"{quota_suffix(status)}{', disk full' if status.full else ''}"
        f"{'' if votes else ', no vote'}{f', {transfer.describe()}' if transfer else ''}"
    )


def hash_(argv: list[str]) -> int:
    """compare the data of all replicas"""
    description = (
        "Print a checksum over all keys for each replica. The exit code is 1 if they differ, and 5 "
        "if no two replicas answered at the same revision, so that nothing could be compared."
    )
    parser = kv_parser("hash", description)
    group_flag(parser)
    flags = parse_flags(parser, argv)
    ask = partial(_group_hashes, timeout=flags.timeout)
    store = whole_sharded_store(flags)
    parts = report_parts(store, ask) if store else {1: ask(resolve_endpoints(flags))}
    is_undecided = all(part.json.get("compared") == 0 for part in parts.values() if part.error)
    report = merge_reports(parts) if store else parts[1]
    return print_report(flags, report, OutcomeUnknown if is_undecided else EngineError)


def _group_hashes(endpoints: ClusterEndpoints, timeout: float | None) -> Report:
    """Return the report of `engine kv hash` for one group: each replica's checksum, and an error if
    they differ or cannot be compared."""
    from engine.kv.admin.backup import comparable_hashes

    hashes = comparable_hashes(endpoints, timeout)
    rows = {
        number: None if one is None else {"revision": one.revision, "hash": f"{one.crc:08x}"}
        for number, one in hashes.items()
    }
    by_revision: dict[int, list[int]] = {}
    for checksum in hashes.values():
        if checksum is not None:
            by_revision.setdefault(checksum.revision, []).append(checksum.crc)
    compared = sum(len(checksums) for checksums in by_revision.values() if checksums[1:])
    error = None
    if any(len(set(checksums)) > 1 for checksums in by_revision.values()):
        error = (
            "Replicas differ at the same revision: replace the one that differs from the others."
        )
    elif not by_revision or (not compared and len(hashes) > 1):
        error = (
            "Nothing was compared, since no two replicas answered at the same revision: repeat "
            "this while they run and no client writes."
        )
    replicas = [
        {"id": id_, "reachable": row is not None, **(row or {})} for id_, row in rows.items()
    ]
    lines = []
    for number, row in rows.items():
        description = f"{row['hash']} at revision {row['revision']}" if row else "no answer"
        lines.append(f"replica {number}: {description}")
    return Report({"replicas": replicas, "compared": compared}, lines, error)


VERBS = (up, down, status, quota, hash_, upgrade)
