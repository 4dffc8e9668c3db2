"""Replies to the CLUSTER command.

A gateway that redirects clients with MOVED reports the nodes of all groups. Without redirects, a
gateway forwards every command itself, so it reports a cluster in which it is the only node and has
all slots.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from engine.kernels.request_frames import slot_of
from engine.kv.commands import SLOTS
from engine.raft.node import NO_NODE
from engine.record import Record
from engine.redis.cluster_nodes import ClusterNode, NodeGroup, parse_node, single_node
from engine.redis.commands.command_table import unknown_subcommand
from engine.redis.replies import Reply, VerbatimString

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

Args = Sequence[bytes]


class ClusterView(Record):
    """Layout of the Redis Cluster that the CLUSTER command reports to a client. `epoch` increases
    with each change of the layout."""

    myself: ClusterNode
    groups: Sequence[NodeGroup]
    epoch: int


def run_cluster_command(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    """Return the reply to CLUSTER. Raises CommandError."""
    subcommand = args[1].upper().decode("latin-1")
    if subcommand == "KEYSLOT" and len(args) == 3:
        return slot_of(args[2])
    handler = _HANDLERS.get(subcommand)
    if handler is None or len(args) != 2:
        raise unknown_subcommand("cluster", args, ("KEYSLOT", *_HANDLERS))
    return handler(gateway, _view(gateway, client))


def _view(gateway: CommandGateway, client: Client) -> ClusterView:
    nodes = gateway.store.nodes
    if nodes is not None:
        return ClusterView(nodes.myself, nodes.groups(), nodes.configuration_number)
    member = gateway.replica.raft.node_id
    if gateway.announced:
        myself = parse_node(member, gateway.announced)
    else:  # the address at which the client has reached this replica
        myself = ClusterNode(member, *client.local_address[:2])
    return ClusterView(myself, single_node(myself), 1)


def _my_id(_: CommandGateway, view: ClusterView) -> bytes:
    return view.myself.name.encode()


def _slots(_: CommandGateway, view: ClusterView) -> list[Reply]:
    rows: dict[int, Reply] = {}
    for group in view.groups:
        nodes = [(node.host.encode(), node.port, node.name.encode(), ()) for node in group.nodes]
        rows |= {first: [first, last, *nodes] for first, last in group.slots}
    return [rows[first] for first in sorted(rows)]


def _shards(gateway: CommandGateway, view: ClusterView) -> list[Reply]:
    rows: list[Reply] = []
    offset = gateway.replica.applied_index
    for group in view.groups:
        nodes = [_describe_node(node, node == group.nodes[0], offset) for node in group.nodes]
        rows.append({b"slots": [slot for slots in group.slots for slot in slots], b"nodes": nodes})
    return rows


def _describe_node(node: ClusterNode, is_master: bool, offset: int) -> dict[bytes, Reply]:
    host = node.host.encode()
    return {
        b"id": node.name.encode(), b"port": node.port, b"ip": host, b"endpoint": host,
        b"role": b"master" if is_master else b"replica", b"replication-offset": offset,
        b"health": b"online",
    }  # fmt: skip


def _nodes(_: CommandGateway, view: ClusterView) -> VerbatimString:
    lines = []
    for group in view.groups:
        master = group.nodes[0]
        for node in group.nodes:
            flags = "myself," if node == view.myself else ""
            flags += "master -" if node == master else f"slave {master.name}"
            text = f"{node.name} {node.host}:{node.port}@{node.port} {flags} 0 0 {view.epoch}"
            slots = group.slots if node == master else ()
            lines.append(" ".join([text, "connected", *map(_format_slots, slots)]))
    return VerbatimString("".join([f"{line}\n" for line in lines]).encode())


def _format_slots(slots: tuple[int, int]) -> str:
    first, last = slots
    return f"{first}-{last}" if first < last else str(first)


def _info(gateway: CommandGateway, view: ClusterView) -> VerbatimString:
    state = "fail" if gateway.replica.raft.leader == NO_NODE else "ok"
    masters = [group for group in view.groups if group.slots]
    lines = (
        f"cluster_state:{state}", f"cluster_slots_assigned:{SLOTS}", f"cluster_slots_ok:{SLOTS}",
        "cluster_slots_pfail:0", "cluster_slots_fail:0",
        f"cluster_known_nodes:{sum([len(group.nodes) for group in view.groups])}",
        f"cluster_size:{len(masters)}", f"cluster_current_epoch:{view.epoch}",
        f"cluster_my_epoch:{view.epoch}",
    )  # fmt: skip
    return VerbatimString("".join([f"{line}\r\n" for line in lines]).encode())


_HANDLERS: dict[str, Callable[[CommandGateway, ClusterView], Reply]] = {
    "MYID": _my_id,
    "SLOTS": _slots,
    "SHARDS": _shards,
    "NODES": _nodes,
    "INFO": _info,
}
