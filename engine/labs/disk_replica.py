"""Replica that survives the loss of its disk, and uses little disk space (`engine disk serve`).

This is the `diskv` lab of MIT's 6.824.

Each replica keeps all its files in its own folder. The group is started once with empty folders. If
a replica later starts with an empty folder, it has lost its disk, and
`engine.replica.disk_recovery` brings it back. Overwritten values leave the disk soon: the log has
small segments, there is a single snapshot, and the history of events is short.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from engine.errors import UsageError
from engine.kv.server.process import Quarantine, serve
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.config import LAN_TIMEOUTS, Timeouts
from engine.record import Record
from engine.replica.config import ReplicaConfig, ServerLimits
from engine.replica.disk_recovery import DiskRecovery
from engine.sansio import SECOND
from engine.shards.group.request_handler import GroupIdentity, ShardRequestHandler
from engine.storage.member_dir import create_member_dir, read_member_id
from engine.storage.segments import WalConfig

SEGMENT_BYTES = 512
SNAPSHOT_BYTES = 2048
SNAPSHOT_IDLE = SECOND
HISTORY_EVENTS, HISTORY_BYTES = 16, 512
GROUP_SHIFT = 8


class DiskReplica(Record):
    """Settings for starting a replica with `serve_disk_replica`.

    `replicas` are the client endpoints of the whole group, always in the same order, and `position`
    is this replica's index among them. `restart` is false only when the group is started for the
    first time.
    """

    folder: str
    replicas: tuple[str, ...]
    position: int
    restart: bool = False
    group: GroupIdentity | None = None
    timeouts: Timeouts = LAN_TIMEOUTS
    token: str | None = None
    via: tuple[tuple[str, str], ...] = ()
    as_json: bool = False


def peers_endpoint(client: str) -> str:
    """Return the endpoint at which a replica listens for other replicas: its client endpoint with
    `.peers` appended (ipc), or with the next port (tcp). Raises UsageError."""
    return _related_endpoint(client, ".peers", 1)


def admin_endpoint(client: str) -> str:
    """Return the endpoint at which a replica listens for operators: its client endpoint with
    `.admin` appended (ipc), or with the port + 2 (tcp). Raises UsageError."""
    return _related_endpoint(client, ".admin", 2)


def _related_endpoint(client: str, suffix: str, step: int) -> str:
    if client.startswith("ipc://"):
        return client + suffix
    host, _, port = client.rpartition(":")
    if not client.startswith("tcp://") or not port.isdecimal():
        raise UsageError(f"{client!a} is not ipc:///PATH or tcp://HOST:PORT.")
    return f"{host}:{int(port) + step}"


def serve_disk_replica(replica: DiskReplica) -> None:
    """Run a replica until a signal stops it. Raises EngineError."""
    if not 0 <= replica.position < len(replica.replicas):
        raise UsageError(f"The index is 0 to {len(replica.replicas) - 1}, not {replica.position}.")
    peers = [peers_endpoint(client) for client in replica.replicas]
    first = founder_id(replica.group, 0)
    founders = dict(enumerate(peers, first))
    is_empty = not os.path.exists(os.path.join(replica.folder, "member"))
    if is_empty and not replica.restart:
        create_member_dir(replica.folder, first + replica.position)
    elif is_empty:
        create_member_dir(replica.folder)
        founders = {}
    own = peers[replica.position]

    def make_handler(machine: KvStateMachine, quarantine: Quarantine) -> ShardRequestHandler:
        machine.limits = machine.limits._replace(
            history_events=HISTORY_EVENTS, history_bytes=HISTORY_BYTES
        )
        handler = ShardRequestHandler(machine, quarantine, replica.group)
        handler.disk_recovery = DiskRecovery(own, _without(peers, own))
        return handler

    client = replica.replicas[replica.position]
    config = ReplicaConfig(
        replica.folder,
        own,
        client,
        admin_endpoint(client),
        initial_members=founders if _is_founder(replica.folder, founders) else {},
        timeouts=replica.timeouts,
        limits=ServerLimits(0, SNAPSHOT_BYTES, SNAPSHOT_IDLE, reserve=SEGMENT_BYTES // 4),
        log=WalConfig(SEGMENT_BYTES, spare_segments=0),
        token=replica.token,
        via=dict(replica.via),
        as_json=replica.as_json,
        snapshots_kept=1,
    )
    serve(config, None, make_handler)


def founder_id(group: GroupIdentity | None, position: int) -> int:
    """Return the member ID of the group's initial replica at this position. The ID includes the
    group's number, because clients talk to several groups and so need IDs that are unique across
    them."""
    return (group.group << GROUP_SHIFT if group is not None else 0) + position + 1


def _without(addresses: Sequence[str], own: str) -> tuple[str, ...]:
    return tuple([address for address in addresses if address != own])


def _is_founder(folder: str, founders: dict[int, str]) -> bool:
    """Return whether the data directory `folder` belongs to one of the group's initial replicas,
    and not to a replacement for one that lost its disk."""
    return read_member_id(folder) in founders
