"""View of a sharded store as a Redis Cluster. Every replica that serves Redis clients is a node,
and the leader of a group is the master of the group's hash slots.

Every second, each replica asks the others for their Redis addresses, through their client
endpoints. While it knows no address in some group, it serves that group's slots itself, by
forwarding the commands. Sentinel uses the same addresses, also in an unsharded store.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from engine.kv.commands import SLOTS
from engine.kv.messages import GetRedisAddress, RedisAddress
from engine.kv.sharding import slots_of
from engine.record import Record
from engine.redis.store.group_connections import GroupConnections
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    from engine.replica.replica_process import ReplicaProcess
    from engine.shards.group.request_handler import ShardRequestHandler

REFRESH_INTERVAL: Nanos = SECOND
ANY_HOST = "0.0.0.0", "::"
SILENT_INTERVALS_MAX = 15
"""Refresh intervals without an answer after which a connected replica counts as unreachable."""


class ClusterNode(Record):
    """A replica as a node of Redis Cluster: its Raft member ID, and the address at which it serves
    Redis clients."""

    member: int
    host: str
    port: int

    @property
    def name(self) -> str:
        """Return this replica's node ID for Redis Cluster, in the 40-character form that Redis
        uses."""
        return f"{self.member:040x}"


class NodeGroup(Record):
    """Redis Cluster nodes that serve the same hash slots, the master first. `slots` lists those
    slots as ranges (first, last)."""

    slots: tuple[tuple[int, int], ...]
    nodes: tuple[ClusterNode, ...]


def parse_node(member: int, address: str) -> ClusterNode:
    """Return the node at HOST:PORT."""
    host, _, port = address.rpartition(":")
    return ClusterNode(member, host.strip("[]"), int(port))


class ClusterNodes:
    """Directory of the Redis addresses of all replicas in all groups, refreshed every second.
    `address` is this replica's own Redis address."""

    def __init__(
        self, replica: ReplicaProcess, connections: GroupConnections, address: str
    ) -> None:
        handler: ShardRequestHandler = replica.request_handler  # type: ignore[assignment]
        self._handler, self._raft, self._connections = handler, replica.raft, connections
        self._own_endpoint = replica.clients
        self.myself = parse_node(replica.raft.node_id, address)
        self._nodes: dict[str, ClusterNode] = {replica.clients: self.myself}
        """Nodes by the client endpoint of the replica."""
        self._leaders: set[str] = set()
        """Client endpoints of the replicas that lead their group, according to their last answer.
        """
        self._asked: set[str] = set()
        """Client endpoints of the replicas that were connected when this replica last asked the
        others for their Redis addresses."""
        self._answered = {replica.clients}
        self._silent_intervals: Counter[str] = Counter()
        self.refresh_at: Nanos = 0
        self.suspect: ClusterNode | None = None
        """Node that may be down: it was passed to `probe`, and has not answered since."""

    def probe(self, node: ClusterNode) -> None:
        """Check whether a node is alive. It is recorded as `suspect` until it answers, and all
        nodes are asked again at once."""
        self.suspect, self.refresh_at = node, 0

    def refresh(self, now: Nanos) -> None:
        """Ask the other replicas for their Redis addresses, if the refresh interval has passed or
        the set of connected replicas has changed."""
        if now >= self.refresh_at:
            self._silent_intervals.update(self._asked - {self._own_endpoint})
        if now >= self.refresh_at or self._asked != self._connections.connected:
            self.refresh_at = now + REFRESH_INTERVAL
            self._asked = set(self._connections.connected)
            for server in self._asked - {self._own_endpoint}:
                self._connections.send(server, GetRedisAddress())

    def on_address(self, server: str, message: RedisAddress) -> None:
        """Record the Redis address that the replica at the client endpoint `server` has sent, and
        whether that replica leads its group."""
        del self._silent_intervals[server]
        self._answered.add(server)
        if self.suspect is not None and self.suspect.member == message.member:
            self.suspect = None
        if message.address:
            node, host = parse_node(message.member, message.address), urlsplit(server).hostname
            is_elsewhere = node.host in ANY_HOST and server.startswith("tcp://")
            self._nodes[server] = node._replace(host=host) if host and is_elsewhere else node
        else:
            self._nodes.pop(server, None)
        if message.leads:
            self._leaders.add(server)
        else:
            self._leaders.discard(server)

    @property
    def knows_own_group(self) -> bool:
        """Return whether every replica of this replica's group has answered a request for its Redis
        address at least once."""
        cache = self._connections.groups.get(self._connections.own_group)
        return cache is not None and self._answered.issuperset(cache.servers)

    def find(self, member: int) -> ClusterNode | None:
        """Return the node of a member of this replica's group, if it can be reached."""
        if member == self.myself.member:
            return self.myself
        nodes = self.nodes_of(self._connections.own_group)
        return next((node for node in nodes if node.member == member), None)

    def nodes_of(self, group: int) -> tuple[ClusterNode, ...]:
        """Return the nodes of a group that can be reached, its leader first."""
        cache = self._connections.groups.get(group)
        servers = () if cache is None else cache.servers
        alive = [one for one in servers if self._silent_intervals[one] <= SILENT_INTERVALS_MAX]
        known = [one for one in alive if one in self._nodes and one in self._connections.connected]
        return tuple([self._nodes[server] for server in sorted(known, key=self._is_follower)])

    def _is_follower(self, server: str) -> bool:
        if server == self._own_endpoint:
            return self._raft.leader != self._raft.node_id
        return server not in self._leaders

    # --- slots ------------------------------------------------------------------------------------

    @property
    def configuration_number(self) -> int:
        """Return the number of the configuration (the assignment of shards to groups) that this
        replica's group has adopted."""
        assert self._handler.group_state is not None
        return self._handler.group_state.configuration.number

    def owner_of(self, shard: int) -> ClusterNode | None:
        """Return the Redis Cluster node that serves a shard of another group: that group's leader
        if it is known, or else any reachable replica. Return None if the shard belongs to this
        replica's group, or if no replica of its group can be reached."""
        state = self._handler.group_state
        assert state is not None
        owner = state.configuration.owners[shard]
        nodes = () if owner == state.group else self.nodes_of(owner)
        return nodes[0] if nodes else None

    def redirect(self, shard: int) -> ClusterNode | None:
        """Return the node to which clients are redirected for a shard, or None if this replica
        should handle their commands itself."""
        state = self._handler.group_state
        assert state is not None
        return None if shard in state.serving else self.owner_of(shard)

    def groups(self) -> list[NodeGroup]:
        """Return the groups that own hash slots, each with its slots. This replica's group always
        comes first, and also gets the slots of groups that have no reachable node."""
        state = self._handler.group_state
        assert state is not None
        owners = state.configuration.owners
        nodes = {group: self.nodes_of(group) for group in {state.group, *owners}}
        nodes[state.group] = nodes[state.group] or (self.myself,)
        slots: dict[int, list[tuple[int, int]]] = {state.group: []}
        for shard, owner in enumerate(owners):
            group = owner if nodes[owner] else state.group
            ranges, found = slots.setdefault(group, []), slots_of(shard, len(owners))
            if ranges and ranges[-1][1] == found.start - 1:
                ranges[-1] = ranges[-1][0], found.stop - 1
            else:
                ranges.append((found.start, found.stop - 1))
        return [NodeGroup(tuple(found), nodes[group]) for group, found in slots.items()]


def single_node(node: ClusterNode) -> list[NodeGroup]:
    """Return the layout of a cluster in which one node serves all hash slots."""
    return [NodeGroup(((0, SLOTS - 1),), (node,))]
