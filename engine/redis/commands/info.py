"""Replies of INFO and CONFIG GET."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from engine import __version__
from engine.redis.databases import DATABASES
from engine.redis.net.networking import BULK_MAX

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway

REDIS_VERSION = "7.0.0"
"""Version of Redis whose commands and errors are implemented; client libraries use it to choose
features."""


def format_info(gateway: CommandGateway, names: Sequence[str]) -> bytes:
    """Return the named sections of INFO; no name, `default`, `all` and `everything` mean all of
    them."""
    sections = _sections(gateway)
    everything = not names or not {"all", "default", "everything"}.isdisjoint(names)
    found = []
    for name, lines in sections.items():
        if everything or name.lower() in names:
            body = "".join([f"{field}:{value}\r\n" for field, value in lines.items()])
            found.append(f"# {name}\r\n{body}")
    return "\r\n".join(found).encode()


def _sections(gateway: CommandGateway) -> dict[str, dict[str, object]]:
    replica, counts = gateway.replica, gateway.counts
    raft, store = replica.raft, gateway.request_handler.store
    figures, is_cluster = store.info(), gateway.store.nodes is not None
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
        "Memory": {"used_memory_dataset": figures.bytes, "maxmemory_policy": "noeviction"},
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
        "Keyspace": {"db0": f"keys={figures.keys},expires={figures.leases},avg_ttl=0"},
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
        "timeout": "0",
    }
