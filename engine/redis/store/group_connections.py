"""Connections of a gateway to the replicas of all groups of a sharded store, and the leader of each
group as far as it is known."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import zmq

from engine.errors import EngineError
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.messages import GetGroups, GetTime
from engine.replica.client import LeaderCache
from engine.sansio import Event, LinkChanged, Nanos, earliest
from engine.wire.endpoint import ReconnectingDialer

if TYPE_CHECKING:
    from engine.replica.replica_process import ReplicaProcess


class GroupConnections:
    """Connects to the client endpoints of all replicas but `replica`, which needs no connection:
    its own endpoint always counts as connected."""

    def __init__(self, replica: ReplicaProcess, token: str | None) -> None:
        self._replica, self._token = replica, token
        self.groups: dict[int, LeaderCache] = {}
        self.connected = {replica.clients}
        self.store = ""
        """Identity of the store, once it is known."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._dialers: dict[str, ReconnectingDialer] = {}

    def update(self, endpoints: Mapping[int, tuple[str, ...]]) -> None:
        """Use these client endpoints of the groups."""
        for group, servers in endpoints.items():
            known = self.groups.get(group)
            if servers and (known is None or known.servers != servers):
                cache = self.groups[group] = LeaderCache(servers)
                cache.connected = self.connected
        wanted = {server for cache in self.groups.values() for server in cache.servers}
        wanted.discard(self._replica.clients)
        for server in self._dialers.keys() - wanted:
            self._disconnect(server)
        for server in wanted - self._dialers.keys():
            self._connect(server)

    def expect_store(self, store: str) -> None:
        """Name the store on all connections, so that a group of another one serves no request."""
        self.store = store
        for server in self.connected:
            self.send(server, GetGroups(store))

    def _connect(self, server: str) -> None:
        try:
            dialer = ReconnectingDialer(
                server, context=self._context, role="client", token=self._token
            )
        except EngineError:
            return  # a later configuration may have another address
        self._dialers[server] = dialer
        self._replica.sockets.watch(dialer)

    def _disconnect(self, server: str) -> None:
        dialer = self._dialers.pop(server)
        self._replica.sockets.unwatch(dialer)
        dialer.close()
        self.connected.discard(server)

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        return tuple([one for dialer in self._dialers.values() for one in dialer.pollables()])

    @property
    def next_wakeup(self) -> Nanos | None:
        return earliest(*[dialer.wake_at for dialer in self._dialers.values()])

    def send(self, server: str, message: object) -> bool:
        """Send a message; False if there is no connection."""
        dialer = self._dialers.get(server)
        return dialer is not None and dialer.send(message)

    def receive(self) -> list[Event]:
        """Return the messages that have arrived, and the connections that have changed."""
        events = [event for dialer in self._dialers.values() for event in dialer.poll()]
        for event in events:
            if isinstance(event, LinkChanged):
                server = event.link.principal
                if event.up:
                    self.connected.add(server)
                    self.send(server, GetGroups(self.store))
                    self.send(server, GetTime(0))  # the response shows the member's ID
                else:
                    self.connected.discard(server)
        return events

    # --- leaders ----------------------------------------------------------------------------------

    def leader_of(self, group: int, own_group: int) -> str:
        """Return the replica of a group to which requests are sent, or "" if none is connected."""
        raft = self._replica.raft
        if group == own_group and raft.leader == raft.node_id:
            return self._replica.clients
        cache = self.groups.get(group)
        return "" if cache is None else cache.choose_server()

    def on_sender_known(self, member: int, server: str) -> None:
        """Note the address of a member."""
        for cache in self.groups.values():
            if server in cache.servers:
                cache.addresses[member] = server

    def follow_redirect(self, server: str, leader: int) -> bool:
        """Use the leader that `server` names, or the next replica of its group if it names none.
        Returns whether the leader is known."""
        for cache in self.groups.values():
            if server not in cache.servers:
                continue
            if cache.addresses.get(leader, server) != server:
                return cache.switch_to(leader)
            if server == cache.server:  # only the first of several redirects of a server counts
                cache.switch_to(0)
        return False

    def close(self) -> None:
        for server in list(self._dialers):
            self._disconnect(server)
        self._context.destroy()
