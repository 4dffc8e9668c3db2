"""Admin verbs of `engine kv`: up, down, serve, status, member, snapshot, restore and hash."""

from __future__ import annotations

import os
from argparse import Namespace
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

from engine.errors import ConnectionFailed, EngineError, UsageError
from engine_cmd import kv_redis
from engine_cmd.flags import (
    Parser,
    connection_flags,
    kv_parser,
    non_negative_int,
    parse_client_flags,
    print_json,
    print_result,
    require_cluster,
)
from engine_cmd.replica_flags import add_replica_flags, replica_config, timing_flag

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints
    from engine.kv.admin.supervisor import ReplicaSupervisor
    from engine.kv.cluster_config import ReplicaInfo
    from engine.replica.client_messages import SlowRequest

SNAPSHOT_BYTES = 64 << 20
MEMBER_SECONDS = 60.0
"""Default timeout for a change of members: a new replica has to load all data first."""
SNAPSHOT_PAUSE = 3
"""Pause between the parts of a snapshot, relative to the time that a part takes."""
CACHE_BYTES = 16 << 20
"""Log cache, for followers that lag a little; for others the log is read from disk."""

# --- clusters -------------------------------------------------------------------------------------


def up(argv: list[str]) -> int:
    """start a cluster on this machine and supervise it"""
    description = "Start the cluster in a folder, which is created if missing, and supervise it."
    parser = kv_parser("up", description)
    _up_flags(parser)
    flags = parser.parse_args(argv)
    if flags.parent:
        _exit_with_parent(flags.parent)
    if flags.detach:
        from engine_cmd.kv_detach import start_detached

        code: int = start_detached(argv, flags.dir, flags.json)
        return code
    from engine.kv.admin.lifecycle import run_until_signal
    from engine.kv.admin.supervisor import ReplicaSupervisor

    folder = os.path.abspath(flags.dir)  # before the supervisor changes the working directory
    options = ["--snapshot-bytes", str(flags.snapshot_bytes), "--timing", flags.timing]
    with ExitStack() as resources:
        redis = kv_redis.RedisPorts(flags, resources)
        options += redis.flags
        restart, redis_of = not flags.no_restart, redis.address_of
        supervisor = ReplicaSupervisor(
            flags.dir, flags.replicas, options, restart=restart, redis_address_of=redis_of
        )
        print_started = partial(_print_started, flags, folder)
        run_until_signal(resources.enter_context(supervisor), print_started)
    return 0


def _up_flags(parser: Parser) -> None:
    parser.option("--dir", "DIR", required=True)
    parser.option("--replicas", "N", "1 to 9 (default: 3)", type=non_negative_int, default=0)
    parser.flag("--detach", "return once a leader is elected")
    parser.flag("--no-restart", "do not restart replicas that exit")
    _parent_flag(parser)
    parser.flag("--json", "print one JSON object once the cluster serves")
    _store_flags(parser)
    timing_flag(parser)
    kv_redis.up_flags(parser)


def _store_flags(parser: Parser) -> None:
    help_text = "log size at which a snapshot is taken (default: 64 MiB); 0 for never"
    parser.option("--snapshot-bytes", "N", help_text, type=non_negative_int, default=SNAPSHOT_BYTES)


def _print_started(flags: Namespace, folder: str, supervisor: ReplicaSupervisor) -> None:
    """Print the addresses of the replicas."""
    replicas = [
        {"id": replica.id, "pid": supervisor.pid(replica), "client": replica.client}
        for replica in supervisor.replicas
    ]
    for replica in replicas:
        if replica["id"] in supervisor.redis_addresses:
            replica["redis"] = supervisor.redis_addresses[replica["id"]]
    if flags.json:
        print_json({"dir": folder, "replicas": replicas})
        return
    for replica in replicas:
        redis = f", Redis clients at {replica['redis']}" if "redis" in replica else ""
        print(f"replica {replica['id']} (pid {replica['pid']}) at {replica['client']}{redis}")
    print(f"engine kv status --cluster {flags.dir}", flush=True)


def down(argv: list[str]) -> int:
    """stop a cluster that is up"""
    parser = kv_parser("down", "Stop the cluster that runs in a folder; its data stays.")
    parser.option("--dir", "DIR", required=True)
    parser.flag("--json", "one JSON object, errors too")
    flags = parser.parse_args(argv)
    from engine.kv.admin.cluster_control import stop_cluster

    pid = stop_cluster(flags.dir)
    print_result(flags, {"dir": os.path.abspath(flags.dir), "ended": pid}, "")
    return 0


def serve(argv: list[str]) -> int:
    """run one replica until it is stopped"""
    parser = kv_parser("serve", "Run the replica in this folder until it is stopped.")
    add_replica_flags(parser)
    _store_flags(parser)
    _parent_flag(parser)
    parser.flag("--json", "one JSON object when it serves")
    connection_flags(parser, "; created if missing")
    kv_redis.serve_flags(parser)
    flags = parser.parse_args(argv)
    gateway_factory = kv_redis.gateway_factory(flags)
    if flags.parent:
        _exit_with_parent(flags.parent)
    from engine.kv.server.process import serve as serve_replica
    from engine.replica.server import ServerLimits
    from engine.shards.request_handler import ShardRequestHandler

    limits = ServerLimits(0, flags.snapshot_bytes, snapshot_pause=SNAPSHOT_PAUSE)
    config = replica_config(flags, limits, cache_bytes=CACHE_BYTES)
    serve_replica(config, gateway_factory, ShardRequestHandler)
    return 0


def _parent_flag(parser: Parser) -> None:
    help_text = "stop when this parent process exits"
    parser.option("--parent", "PID", help_text, type=non_negative_int, default=0)


def _exit_with_parent(parent: int) -> None:
    import signal

    from engine.kernels.process import parent_death_signal

    parent_death_signal(signal.SIGTERM)
    if os.getppid() != parent:
        raise ConnectionFailed(f"Process {parent} is not the parent of this process.")


CLUSTER = "the folder of `engine kv up`, or the replicas' --admin endpoints: A,B,C"
_parse = partial(parse_client_flags, cluster=CLUSTER)
"""Parse a command line with the flags of all admin verbs."""


def _resolve_endpoints(flags: Namespace) -> ClusterEndpoints:
    from engine.kv.admin.endpoints import resolve_cluster

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    return resolve_cluster(cluster, flags.token, dict(flags.via))


def status(argv: list[str]) -> int:
    """print the status of all replicas"""
    parser = kv_parser("status", "Print the status of each replica of a cluster.")
    flags = _parse(parser, argv)
    endpoints = _resolve_endpoints(flags)
    members, statuses = endpoints.replicas, endpoints.statuses(min(flags.timeout or 2.0, 2.0))
    reachable = f"{len(statuses)} of {len(members)} replicas reachable"
    leaders = [
        (status.term, replica.id)
        for replica in members
        if (status := statuses.get(replica.id)) and status.role == "leader"
    ]
    leader = max(leaders)[1] if leaders else None
    if flags.json:
        replicas = [_status_json(replica, statuses.get(replica.id)) for replica in members]
        term = max((status.term for status in statuses.values()), default=None)
        error = None if leader is not None else f"No leader: {reachable}."
        print_json({"leader": leader, "term": term, "replicas": replicas, "error": error})
    else:
        for replica in members:
            print(_status_line(replica, statuses.get(replica.id)))
        if leader is None:
            raise ConnectionFailed(f"No leader: {reachable}.")
    return 0 if leader is not None else ConnectionFailed.exit_code


def _status_json(replica: ReplicaInfo | AdminEndpoint, status: Any) -> dict[str, Any]:
    known = {**_replica_json(replica, status), "reachable": status is not None}
    if status is None:
        return known
    return {
        **known,
        "pid": status.pid,
        "role": status.role,
        "term": status.term,
        "commit": status.commit,
        "applied": status.applied,
        "revision": status.commands,
        "digest": status.digest,
        "snapshot": status.snapshot,
        "disk_bytes": status.disk_bytes,
        "disk_full": status.full,
        "redis": status.redis or None,
        "log_bytes": status.log_bytes,
        "figures": dict(status.figures),
        "counters": dict(status.counters),
        "slow": [_slow_request_json(request) for request in status.slow],
    }


def _slow_request_json(request: SlowRequest) -> dict[str, Any]:
    """Return a slow request for JSON."""
    from engine.kv.server.slowlog import format_key

    return {**request._asdict(), "key": format_key(request.key, request.cut)}


def _replica_json(replica: ReplicaInfo | AdminEndpoint, status: Any) -> dict[str, Any]:
    """Return the ids and the client endpoint of a replica; null if unknown."""
    return {
        "id": replica.id,
        "member": getattr(replica, "member", status and status.member),
        "client": getattr(replica, "client", status and status.clients),
    }


def _status_line(replica: ReplicaInfo | AdminEndpoint, status: Any) -> str:
    if status is None:
        return f"replica {replica.id}: no answer at {replica.admin}"
    return (
        f"replica {replica.id} (pid {status.pid}): {status.role} of term {status.term}, revision "
        f"{status.commands}, committed {status.commit}, applied {status.applied}"
        f"{', disk full' if status.full else ''}"
    )


def member(argv: list[str]) -> int:
    """add, remove and replace replicas, or transfer leadership"""
    parser = kv_parser("member", "Change the members of a cluster while it serves.")
    parser.add_argument("what", choices=("list", "add", "remove", "replace", "lead"))
    help_text = "replica id as shown by `engine kv status`"
    parser.add_argument(
        "id", metavar="ID", type=non_negative_int, nargs="?", default=0, help=help_text
    )
    flags = _parse(parser, argv, timeout=MEMBER_SECONDS)
    from engine.kv.admin import members

    endpoints = _resolve_endpoints(flags)
    folder = endpoints.folder
    if flags.what in ("remove", "replace") and not flags.id:
        raise UsageError(f"`engine kv member {flags.what}` needs the ID of a replica.")
    if flags.what in ("add", "remove", "replace") and not folder:
        raise UsageError(
            f"`engine kv member {flags.what}` needs the folder of `engine kv up`, in which it "
            "creates and starts replicas; for other clusters use `engine raft members`."
        )
    if flags.what == "lead":
        members.transfer_leadership(endpoints, flags.id, flags.timeout)
    elif flags.what != "list" and (new := _change_replicas(folder, flags)) is not None:
        print_result(flags, {"id": new.id, "member": new.member}, str(new.id))
        return 0
    statuses = {} if folder else endpoints.statuses()
    replicas = [
        _replica_json(replica, statuses.get(replica.id))
        for replica in _resolve_endpoints(flags).replicas
    ]
    lines = [f"{replica['id']}\t{replica['client'] or 'no answer'}" for replica in replicas]
    print_result(flags, {"replicas": replicas}, "\n".join(lines) if flags.what == "list" else "")
    return 0


def _change_replicas(folder: str, flags: Namespace) -> ReplicaInfo | None:
    """Add, remove or replace a replica, and return the new one. In a sharded store, clients and
    other groups learn of the change from the shard controller."""
    from engine.kv.admin import members
    from engine.shards import local_store

    whole_store, new = local_store.whole_store_folder(folder), None

    def publish() -> None:
        if whole_store is not None:
            local_store.publish_endpoints(whole_store)

    if whole_store is not None:
        local_store.check_running(whole_store)
    if flags.what == "add":
        new = members.add(folder, flags.timeout)
    elif flags.what == "replace":
        new = members.replace(folder, flags.id, flags.timeout, publish)
    else:
        members.remove(folder, flags.id, flags.timeout)
    publish()
    return new


def snapshot(argv: list[str]) -> int:
    """write a backup of a running cluster to a file"""
    description = "Write a backup, which contains all writes that are acknowledged by now."
    parser = kv_parser("snapshot", description)
    parser.add_argument("file", metavar="FILE")
    flags = _parse(parser, argv)
    from engine.kv.admin.backup import save

    snapshot = save(_resolve_endpoints(flags), flags.file, timeout=flags.timeout)
    result = {"file": flags.file, "revision": snapshot.revision, "bytes": snapshot.size}
    print_result(flags, result, f"revision {snapshot.revision}, {snapshot.size} bytes")
    return 0


def restore(argv: list[str]) -> int:
    """create a new cluster from a backup"""
    description = "Create a new cluster in a folder from a backup; `kv up` starts it."
    parser = kv_parser("restore", description)
    parser.add_argument("file", metavar="FILE")
    parser.option("--dir", "DIR", "a new folder", required=True)
    parser.option("--replicas", "N", "default: 3", type=non_negative_int, default=3)
    parser.flag("--json", "one JSON object, errors too")
    flags = parser.parse_args(argv)
    from engine.kv.admin.backup import restore as restore_backup

    replicas = restore_backup(flags.file, flags.dir, flags.replicas)
    ids = [{"id": replica.id} for replica in replicas]
    result = {"dir": os.path.abspath(flags.dir), "replicas": ids}
    print_result(flags, result, f"engine kv up --dir {flags.dir}")
    return 0


def hash_(argv: list[str]) -> int:
    """compare the data of all replicas"""
    description = "Print a checksum over all keys for each replica; exit code 1 if they differ."
    parser = kv_parser("hash", description)
    flags = _parse(parser, argv)
    from engine.kv.admin.backup import get_hashes

    hashes = get_hashes(_resolve_endpoints(flags), timeout=flags.timeout)
    rows = {
        number: checksum and {"revision": checksum.revision, "hash": f"{checksum.crc:08x}"}
        for number, checksum in hashes.items()
    }
    by_revision: dict[int, set[int]] = {}
    for checksum in hashes.values():
        if checksum is not None:
            by_revision.setdefault(checksum.revision, set()).add(checksum.crc)
    error = None
    if any(len(checksums) > 1 for checksums in by_revision.values()):
        error = (
            "Replicas differ at the same revision: replace the one that differs from the others."
        )
    if flags.json:
        replicas = [
            {"id": id_, "reachable": row is not None, **(row or {})} for id_, row in rows.items()
        ]
        print_json({"replicas": replicas, "error": error})
        return EngineError.exit_code if error else 0
    for number, row in rows.items():
        description = f"{row['hash']} at revision {row['revision']}" if row else "no answer"
        print(f"replica {number}: {description}")
    if error:
        raise EngineError(error)
    return 0
