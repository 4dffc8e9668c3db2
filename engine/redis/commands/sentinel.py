"""The part of Redis Sentinel that clients use to find their server.

Every replica acts as a sentinel for one service, `SERVICE`, and names the leader of its group as
the master. The other replicas serve all commands too, so a client that stays connected to one of
them only pays for an extra network hop.

A former leader may be paused, and a client that connected to it would hang. So it is listed as a
replica that is down, until it has answered.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.redis.cluster_nodes import ANY_HOST, ClusterNode
from engine.redis.commands.client_commands import help_reply
from engine.redis.commands.command_table import unknown_subcommand
from engine.redis.datatypes.command import Args
from engine.redis.replies import NULL_ARRAY, CommandError, Reply
from engine.sansio import NEVER, SECOND, Nanos

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

SERVICE = b"mymaster"
SWITCH_CHANNEL, REPLICA_CHANNEL, UP_CHANNEL = b"+switch-master", b"+slave", b"-sdown"
"""Channels on which Sentinel events are published. A failover is announced on `+slave` too, because
node-redis does not subscribe to `+switch-master`."""
EVENT_CHANNELS = SWITCH_CHANNEL, REPLICA_CHANNEL, UP_CHANNEL
ELECTION_WAIT: Nanos = 2 * SECOND
"""Time for which a client's SENTINEL request waits for a leader to be elected. Once there has been
no leader for longer, clients are told at once that there is no master. They then ask another
replica, in case this one is cut off."""
ADDRESS_WAIT: Nanos = SECOND // 2
"""Time to wait for the leader's Redis address. After it, this replica names itself as the
master."""
POLL_INTERVAL: Nanos = SECOND // 50
HELP = {
    "GET-MASTER-ADDR-BY-NAME <name>": "Return the host and the port of the leader.",
    "MASTER <name>": "Describe the leader.",
    "MASTERS": f"Describe the leader, as the master of the only service, {SERVICE.decode()}.",
    "REPLICAS <name>": "Describe the other replicas of its group.",
    "SENTINELS <name>": "Describe the replicas of this group but this one.",
    "HELP": "Print this help.",
}
_WITH_NAME = b"GET-MASTER-ADDR-BY-NAME", b"MASTER", b"REPLICAS", b"SLAVES", b"SENTINELS"


class Sentinel:
    """Answers SENTINEL. `publish` sends a message to this gateway's subscribers of a channel."""

    def __init__(
        self, gateway: CommandGateway, publish: Callable[[bytes, Callable[[Client], bytes]], None]
    ) -> None:
        self._gateway, self._publish = gateway, publish
        self._nodes = gateway.store.watch_nodes(gateway.announced or gateway.address)
        self._poll_at: Nanos = 0
        self._is_reachable = False
        self._waiting: list[tuple[Client, Args]] = []
        self._master: ClusterNode | None = None
        """Node that the last Sentinel event has announced as the master."""
        self._down: ClusterNode | None = None
        """Former master that is listed as down."""
        self._leader, self._changed_at = gateway.replica.raft.leader, gateway.store.clock()

    def run(self, client: Client, args: Args) -> None:
        """Run SENTINEL. Raises CommandError."""
        subcommand = args[1].upper()
        if subcommand == b"HELP" and len(args) == 2:
            self._gateway.reply(client, help_reply("SENTINEL", HELP))
            return
        if subcommand not in {2: (b"MASTERS",), 3: _WITH_NAME}.get(len(args), ()):
            raise unknown_subcommand("sentinel", args, ("MASTERS", *map(bytes.decode, _WITH_NAME)))
        if len(args) == 3 and args[2] != SERVICE:
            raise CommandError(f"ERR No such master with that name: use {SERVICE.decode()}")
        self._waiting.append((client, args))
        client.busy, self._poll_at = True, 0

    def next_wakeup(self) -> Nanos:
        """Return the time at which `poll` should be called next."""
        if self._leader != self._gateway.replica.raft.leader:
            return 0
        return self._poll_at if self._waiting else NEVER

    def poll(self, now: Nanos) -> None:
        """Publish Sentinel events if the leader has changed, and answer the waiting clients. They
        keep waiting for a short time while no master is known."""
        if self._down is not None and self._nodes.suspect is None:
            self._publish_replica(UP_CHANNEL, self._down)
            self._down = None
        if self._leader != (leader := self._gateway.replica.raft.leader):
            self._leader, self._changed_at = leader, now
        elif not self._waiting and self._master is not None and self._master.member == leader:
            return
        self._poll_at = now + POLL_INTERVAL
        master = self._nodes.find(leader)
        is_reachable = master is not None or bool(leader and self._is_leader_connected(now))
        if self._is_reachable != is_reachable:
            self._is_reachable, self._changed_at = is_reachable, now
        waited = now - self._changed_at
        if master is not None and master != self._master:
            self._announce(master)
        if master is None and is_reachable and waited >= ADDRESS_WAIT:
            master = self._nodes.myself
        is_complete = self._nodes.knows_own_group or waited >= ADDRESS_WAIT
        while self._waiting and ((master and is_complete) or waited >= ELECTION_WAIT):
            client, args = self._waiting.pop(0)
            self._gateway.finish_command(client, self._answer(client, args[1].upper(), master))

    def _is_leader_connected(self, now: Nanos) -> bool:
        connections = self._gateway.store.connections
        return bool(connections.leader_of(connections.own_group, now))

    def _announce(self, new: ClusterNode) -> None:
        old, self._master = self._master, new
        if old is None:
            return
        if old != self._nodes.myself:
            self._down = old
            self._nodes.probe(old)
        self._publish(
            SWITCH_CHANNEL,
            lambda client: b" ".join([SERVICE, *_address(old, client), *_address(new, client)]),
        )
        self._publish_replica(REPLICA_CHANNEL, old)

    def _publish_replica(self, channel: bytes, node: ClusterNode) -> None:
        def text_for(client: Client) -> bytes:
            assert self._master is not None
            replica, master = _address(node, client), _address(self._master, client)
            return b" ".join([b"slave", b":".join(replica), *replica, b"@", SERVICE, *master])

        self._publish(channel, text_for)

    def _replica_flags(self, node: ClusterNode) -> bytes:
        return b"s_down,slave" if node == self._down else b"slave"

    def _answer(self, client: Client, subcommand: bytes, master: ClusterNode | None) -> Reply:
        myself = self._nodes.myself
        nodes = self._nodes.nodes_of(self._gateway.store.connections.own_group)
        if subcommand == b"GET-MASTER-ADDR-BY-NAME":
            return NULL_ARRAY if master is None else _address(master, client)
        if subcommand == b"SENTINELS":
            return [_describe(node, client, b"sentinel") for node in nodes if node != myself]
        if subcommand in (b"REPLICAS", b"SLAVES"):
            host, port = _address(master or myself, client)
            link = {b"master-host": host, b"master-port": port, b"master-link-status": b"ok"}
            others = [node for node in nodes if master is not None and node != master]
            return [
                {**_describe(node, client, self._replica_flags(node)), **link} for node in others
            ]
        raft, flags = self._gateway.replica.raft, b"master" if master else b"s_down,o_down,master"
        described = _describe(master or myself, client, flags) | {
            b"name": SERVICE,
            b"config-epoch": b"%d" % raft.term,
            b"num-slaves": b"%d" % max(len(nodes) - 1, 0),
            b"num-other-sentinels": b"%d" % (len(raft.membership.voters) - 1),  # also dead ones
            b"quorum": b"%d" % (len(raft.membership.voters) // 2 + 1),
        }
        return described if subcommand == b"MASTER" else [described]


def _address(node: ClusterNode, client: Client) -> list[bytes]:
    """Return the host and the port to report to a client for a node. If the node listens at a
    wildcard address, report the host at which the client has reached this gateway."""
    host = client.local_address[0] if node.host in ANY_HOST else node.host
    return [host.encode(), b"%d" % node.port]


def _describe(node: ClusterNode, client: Client, flags: bytes) -> dict[bytes, bytes]:
    host, port = _address(node, client)
    name, run_id = b"%b:%b" % (host, port), node.name.encode()
    return {b"name": name, b"ip": host, b"port": port, b"runid": run_id, b"flags": flags}
