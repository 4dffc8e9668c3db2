"""Connections of a gateway to the other replicas of the store, and the leader of each group as far
as it is known."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import TYPE_CHECKING

import zmq

from engine.errors import EngineError
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.messages import GetGroups, GetTime
from engine.kv.sharding import NO_GROUP, ShardConfiguration
from engine.raft.node import NO_NODE
from engine.replica.client import LeaderCache
from engine.sansio import NEVER, SECOND, Event, Link, LinkChanged, Nanos, control, peer
from engine.wire.reconnecting_dialer import ControlDialer, ReconnectingDialer

if TYPE_CHECKING:
    from engine.replica.replica_process import ReplicaProcess
    from engine.shards.group.group_state import GroupState
    from engine.shards.group.request_handler import ShardRequestHandler

ENDPOINT_REFRESH_INTERVAL: Nanos = SECOND
"""Minimum time between two reads of the members' endpoints."""


class GroupConnections:
    """Connections from a gateway to the client endpoints of all other replicas of a sharded store,
    with the presumed leader of each group. The gateway's own `replica` needs no connection, and
    always counts as connected."""

    def __init__(self, replica: ReplicaProcess, token: str | None) -> None:
        self._replica, self._token = replica, token
        self.groups: dict[int, LeaderCache] = {}
        self.own_endpoint = replica.clients
        self.connected = {replica.clients}
        self.store = ""
        """Identity of the store, once it is known."""
        self._configuration = -1
        """Number of the shard configuration (the list of groups and their shards) for which the
        connections were opened."""
        self._lacks_keys = False
        """True while some replica cannot be connected to, because this host's cluster file does not
        list it yet. The attempt is repeated periodically."""
        self._retry_at: Nanos = 0
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._dialers: dict[Link, ReconnectingDialer] = {}

    @property
    def state(self) -> GroupState | None:
        """Return the state of this replica's group; None if the store is not sharded."""
        handler: ShardRequestHandler = self._replica.request_handler  # type: ignore[assignment]
        return handler.group_state

    @property
    def own_group(self) -> int:
        state = self.state
        return NO_GROUP if state is None else state.group

    @property
    def active_groups(self) -> Set[int]:
        """Return the numbers of the groups in the current configuration. If it has none yet, return
        only this replica's group."""
        state = self.state
        return {NO_GROUP} if state is None else state.configuration.groups.keys() or {state.group}

    @property
    def all_groups(self) -> Set[int]:
        """Return the active groups, and those that have left but may still serve shards."""
        return self.active_groups | self.groups.keys()

    def refresh(self, now: Nanos) -> None:
        """Open and close connections to match the configuration that this replica's group has
        adopted."""
        state = self.state
        assert state is not None
        if state.registry is not None and not self.store:
            self._expect_store(state.registry.store)
        if state.configuration.number != self._configuration:
            self._configuration = state.configuration.number
            self._update({group: one.clients for group, one in state.endpoints.items()})
        elif self._lacks_keys and now >= self._retry_at:
            self._retry_at = now + ENDPOINT_REFRESH_INTERVAL
            self._update({})

    def on_configuration(self, configuration: ShardConfiguration) -> None:
        """Also connect to the groups of a configuration that another replica has sent, if it is
        newer than this replica's own."""
        if configuration.number > self._configuration:
            self._update({group: one.clients for group, one in configuration.groups.items()})

    def on_client_connected(self, now: Nanos) -> None:
        """Do nothing: the connections to all groups are always open."""

    def _update(self, endpoints: Mapping[int, tuple[str, ...]]) -> None:
        """Record new client endpoints for the groups in `endpoints`, and open and close connections
        to match."""
        for group, servers in endpoints.items():
            known = self.groups.get(group)
            if servers and (known is None or known.servers != servers):
                cache = self.groups[group] = LeaderCache(servers)
                cache.connected = self.connected
        wanted = {server for cache in self.groups.values() for server in cache.servers}
        wanted.discard(self.own_endpoint)
        for link in [link for link in self._dialers if link.principal not in wanted]:
            self._disconnect(link)
        self._lacks_keys = None in [self._dialer_of(peer(server)) for server in wanted]

    def _expect_store(self, store: str) -> None:
        """Send the store's identity on all connections, so that a replica that belongs to another
        store refuses this gateway's requests."""
        self.store = store
        for server in self.connected:
            self.send(server, GetGroups(store))

    def _dialer_of(self, link: Link) -> ReconnectingDialer | None:
        """Return a connection, after opening it if necessary; None if that is impossible."""
        if link not in self._dialers:
            server = link.principal
            dial = ReconnectingDialer if link == peer(server) else ControlDialer
            try:
                dialer = dial(server, context=self._context, role="client", token=self._token)
            except EngineError:
                return None
            self._dialers[link] = dialer
            self._replica.sockets.watch(dialer)
        return self._dialers[link]

    def _disconnect(self, link: Link) -> None:
        dialer = self._dialers.pop(link)
        self._replica.sockets.unwatch(dialer)
        dialer.close()
        if link == peer(link.principal):
            self.connected.discard(link.principal)

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        return tuple([one for dialer in self._dialers.values() for one in dialer.pollables()])

    @property
    def next_wakeup(self) -> Nanos:
        wake_at = NEVER
        for dialer in self._dialers.values():
            if dialer.wake_at is not None and dialer.wake_at < wake_at:
                wake_at = dialer.wake_at
        return wake_at

    def send(self, server: str, message: object) -> bool:
        """Send a message; False if there is no connection."""
        dialer = self._dialers.get(peer(server))
        return dialer is not None and dialer.send(message)

    def send_control(self, server: str, message: object) -> None:
        """Send a small message over the control connection, which the first such message opens."""
        if peer(server) in self._dialers and (dialer := self._dialer_of(control(server))):
            dialer.send(message)

    def close_control(self) -> None:
        """Close all control connections."""
        for link in [link for link in self._dialers if link != peer(link.principal)]:
            self._disconnect(link)

    def receive(self) -> list[Event]:
        """Return the messages that have arrived, and the connections that have changed."""
        events: list[Event] = []
        for dialer in self._dialers.values():
            if self._replica.sockets.needs_poll(dialer):
                events += dialer.poll()
        for event in events:
            if isinstance(event, LinkChanged):
                server = event.link.principal
                if event.up:
                    self.connected.add(server)
                    if self.state is not None:
                        self.send(server, GetGroups(self.store))
                    self.send(server, GetTime(0))  # the response shows the member's ID
                else:
                    self.connected.discard(server)
        return events

    # --- leaders ----------------------------------------------------------------------------------

    def leader_of(self, group: int, now: Nanos) -> str:
        """Return the client endpoint of a group's presumed leader, to which requests should be
        sent, or "" if no replica of the group is connected."""
        raft = self._replica.raft
        if raft.leader == raft.node_id and group == self.own_group:
            return self.own_endpoint
        cache = self.groups.get(group)
        return "" if cache is None else cache.choose_server()

    def guess_leader(self, now: Nanos) -> str:
        """Return a replica to try when `leader_of` knows none. In a sharded store this is always
        "", since `leader_of` already tries every connected replica."""
        return ""

    def on_sender_known(self, member: int, server: str) -> None:
        """Record that the Raft member with the ID `member` is at the client endpoint `server`, so
        that redirects to it can be followed."""
        for cache in self.groups.values():
            if server in cache.servers:
                cache.addresses[member] = server

    def follow_redirect(self, server: str, leader: int) -> bool:
        """Switch to the leader that the replica at `server` has named, or to the next replica of
        its group if it has named none. Return whether the leader's endpoint is known."""
        for cache in self.groups.values():
            if server not in cache.servers:
                continue
            if cache.addresses.get(leader, server) != server:
                return cache.switch_to(leader)
            if server == cache.server:  # only the first of several redirects of a server counts
                cache.switch_to(0)
        return False

    def close(self) -> None:
        for link in list(self._dialers):
            self._disconnect(link)
        self._context.destroy()


class MemberConnections(GroupConnections):
    """Connections from a gateway to the other replicas of an unsharded store, whose leader this
    replica knows from Raft. They are opened when the first Redis client connects.

    `member_endpoints` returns the client endpoints that the operator has listed. For any other
    member, the endpoint that it has announced is used.
    """

    def __init__(
        self,
        replica: ReplicaProcess,
        token: str | None,
        member_endpoints: Callable[[], Mapping[int, str]],
    ) -> None:
        super().__init__(replica, token)
        self._member_endpoints = member_endpoints
        self._endpoints: dict[int, str] = {}
        self._read_at: Nanos = -ENDPOINT_REFRESH_INTERVAL

    @property
    def state(self) -> None:
        return None

    def refresh(self, now: Nanos) -> None:
        """Do nothing: the endpoints are read when they are needed."""

    def on_client_connected(self, now: Nanos) -> None:
        """Connect to all members in advance, so that a new leader can be used at once."""
        self._read_at = now
        self._endpoints = {
            **self._replica.request_handler.member_endpoints,
            **self._member_endpoints(),
            self._replica.raft.node_id: self.own_endpoint,
        }
        self._update({NO_GROUP: tuple(self._endpoints.values())})

    def leader_of(self, group: int, now: Nanos) -> str:
        leader = self._replica.raft.leader
        server = self._endpoints.get(leader, "")
        if server in self.connected:
            return server
        if leader != NO_NODE and now >= self._read_at + ENDPOINT_REFRESH_INTERVAL:
            self.on_client_connected(now)  # the member may have moved
        return ""

    def guess_leader(self, now: Nanos) -> str:
        """Return the member that other replicas have named as their leader, or else the next member
        to try. A replica that was removed from the group has no other way to find the leader."""
        if now >= self._read_at + ENDPOINT_REFRESH_INTERVAL:
            self.on_client_connected(now)
        return super().leader_of(NO_GROUP, now)

    def follow_redirect(self, server: str, leader: int) -> bool:
        super().follow_redirect(server, leader)
        return True
