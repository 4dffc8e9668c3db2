"""Replies of INFO and CONFIG GET."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from engine import __version__
from engine.redis.databases import DATABASES
from engine.redis.datatypes.command import Args
from engine.redis.executor.figures import Figures, database_figures
from engine.redis.executor.requests import FIGURES
from engine.redis.net.networking import BULK_MAX, KEEPALIVE_IDLE, Client
from engine.redis.replies import Reply, VerbatimString
from engine.redis.store.task_frames import NO_SESSION, TaskFrame
from engine.runtime.system import own_usage
from engine.sansio import Nanos

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway

REDIS_VERSION = "7.0.0"
"""Version of Redis whose commands and errors are implemented; client libraries use it to choose
features."""


def run_info(gateway: CommandGateway, client: Client, args: Args) -> None:
    """Run INFO. Key counts and data sizes are requested from the leaders of the groups. If a leader
    does not answer quickly, the reply is sent without waiting for it."""
    store, by_group = gateway.store, dict[int, Figures]()
    raft = gateway.replica.raft
    with_role = raft.leader == raft.node_id or not _is_ready_check(client, args)
    client.has_sent_info = True
    connections, now = store.connections, store.clock()
    reachable = {group for group in connections.all_groups if connections.leader_of(group, now)}
    groups = reachable & {connections.own_group} if store.nodes else reachable
    is_needed = _has_section(args, "Keyspace") or _has_section(args, "Memory")
    if not (is_needed and groups):
        gateway.reply(client, format_info(gateway, args, by_group, with_role=with_role))
        return

    def on_done(frame: TaskFrame, error: bytes, _: Nanos) -> None:
        groups.remove(frame.route.group)
        if not error and frame.results:
            by_group[frame.route.group] = Figures(*frame.results)
        if not groups:
            reply = format_info(gateway, args, by_group, with_role=with_role)
            gateway.finish_command(client, reply)

    client.busy, forwarder = True, store.forwarder
    for route in map(forwarder.route_to_group, groups):
        frame = TaskFrame(forwarder, route, FIGURES, NO_SESSION, (), {}, on_done)
        forwarder.add(frame, now)


def _is_ready_check(client: Client, args: Args) -> bool:
    """Return whether this INFO is the ready check that ioredis sends on a new connection.

    A follower leaves the field `role` out of its reply to that check. Every replica accepts writes
    and so reports the role `master`, but ioredis would reconnect forever if Sentinel has listed
    that node as a replica. It accepts a reply without a role.
    """
    is_ioredis = client.library_info[b"lib-name"].partition(b"(")[0] == b"ioredis"
    return is_ioredis and len(args) == 1 and not client.has_sent_info


def format_info(
    gateway: CommandGateway, args: Args, by_group: Mapping[int, Figures], *, with_role: bool = True
) -> Reply:
    """Return the reply to INFO. `by_group` has the key counts and data sizes that group leaders
    have reported. If this replica's own group is missing from it, the replica's local state is
    used."""
    found, own_group = [], gateway.store.connections.own_group
    if own_group not in by_group:
        machines = gateway.request_handler.served_machines().values()
        by_group = {**by_group, own_group: database_figures(machines)}
    sections = _sections(gateway, by_group.values())
    if not with_role:
        del sections["Replication"]["role"]
    for name, lines in sections.items():
        if _has_section(args, name):
            body = "".join([f"{field}:{value}\r\n" for field, value in lines.items()])
            found.append(f"# {name}\r\n{body}")
    return VerbatimString("\r\n".join(found).encode())


def _has_section(args: Args, name: str) -> bool:
    wanted = name.lower().encode(), b"all", b"default", b"everything"
    return len(args) == 1 or any(word.lower() in wanted for word in args[1:])


def _databases(groups: Collection[Figures]) -> dict[str, object]:
    lines: dict[str, object] = {}
    for number in range(DATABASES):
        keys, expires = map(sum, zip(*[group.databases[number] for group in groups], strict=True))
        if keys:
            lines[f"db{number}"] = f"keys={keys},expires={expires},avg_ttl=0"
    return lines


def _sections(gateway: CommandGateway, groups: Collection[Figures]) -> dict[str, dict[str, object]]:
    replica, counts = gateway.replica, gateway.counts
    raft, store = replica.raft, gateway.request_handler.store
    is_cluster = gateway.store.nodes is not None
    resident = own_usage().get("process_resident_bytes", 0)
    members = raft.membership.current.members
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "cluster" if is_cluster else "standalone",
            "engine_version": __version__,
            "arch_bits": 64,
            "process_id": os.getpid(),
            "tcp_port": gateway.listener.address[1],
            "uptime_in_seconds": replica.up_seconds,
        },
        "Clients": {
            "connected_clients": counts["clients"],
            "maxclients": gateway.listener.clients_max,
            "blocked_clients": gateway.store.blocked_count,
        },
        "Memory": {
            "used_memory": resident,
            "used_memory_human": f"{resident / (1 << 20):.2f}M",
            "used_memory_rss": resident,
            "used_memory_dataset": sum([group.size for group in groups]),
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
        },
        "Persistence": {"loading": 0, "aof_enabled": 1},
        "Stats": {
            "total_connections_received": counts["connections"],
            "rejected_connections": counts["refused"],
            "pubsub_channels": counts["channels"],
            "pubsub_patterns": counts["patterns"],
            "slow_path_commands": counts["commands"],
            "frames": counts["frames"],
            "frames_repeated": counts["repeated"],
        },
        "Replication": {
            "role": "master",
            "connected_slaves": 0,
            "master_repl_offset": replica.applied_index,
        },
        "Raft": {
            "raft_role": type(raft.role).__name__.lower(),
            "raft_member": raft.node_id,
            "raft_term": raft.term,
            "raft_leader": raft.leader,
            "raft_commit": raft.commit_index,
            "raft_applied": replica.applied_index,
            "raft_members": ",".join([f"{member.id}={member.role}" for member in members]),
            "store_revision": store.revision,
        },
        "Cluster": {"cluster_enabled": int(is_cluster)},
        "Keyspace": _databases(groups),
    }


def config_values(gateway: CommandGateway) -> dict[str, str]:
    """Return the settings that CONFIG GET can read. `appendfsync` is `always`, because writes are
    on disk before they are acknowledged."""
    return {
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "databases": str(DATABASES),
        "maxclients": str(gateway.listener.clients_max),
        "maxmemory": "0",
        "maxmemory-policy": "noeviction",
        "port": str(gateway.listener.address[1]),
        "proto-max-bulk-len": str(BULK_MAX),
        "tcp-keepalive": str(KEEPALIVE_IDLE),
        "timeout": "0",
    }
