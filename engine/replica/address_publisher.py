"""Publishes the client endpoints of a group's members, so that clients can follow membership
changes.

The Raft log contains only the peer addresses. So each member announces its client endpoint on every
new connection to another member, and sends the collected list to the clients that have subscribed
to it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from engine.replica.address_messages import ClientEndpoint, GetMembers, Members
from engine.replica.bootstrap import is_wildcard
from engine.replica.request_handler import Replica, RequestHandler
from engine.sansio import PEER, Link, Send
from engine.wire.addresses import tcp_host, with_host
from engine.wire.token_auth import is_keyring_path

if TYPE_CHECKING:
    from engine.wire.keyring import AllowList

STRANGERS_MAX = 16
"""Maximal number of client endpoints that are remembered for senders which are not yet members
according to this replica's log."""


class ListeningReplica(Replica, Protocol):
    """The attributes of `engine.replica.replica_process.ReplicaProcess` that `AddressHandler` and
    `AddressPublisher` use."""

    request_handler: RequestHandler
    clients: str


class AddressPublisher:
    """Exchanges client endpoints with the other members, and sends the list of endpoints to
    subscribed clients. `token` is the path of the replica's key directory or token file."""

    def __init__(self, replica: ListeningReplica, token: str | None) -> None:
        self._replica = replica
        self._endpoints: dict[int, str] = {}
        self._subscribers: set[Link] = set()
        self._informed: set[Link] = set()
        """Connections to other members on which this replica has already announced its client
        endpoint."""
        self._published: object = None
        """Content of the member list that was last sent to all subscribers, for detecting
        changes."""
        self._allowed: AllowList | None = None
        if token and replica.clients.startswith("tcp://") and is_keyring_path(token):
            from engine.wire.keyring import Keyring  # only needed with keys

            self._allowed = Keyring(token).allowed
        self._keys = self._replica_keys()

    def on_message(self, link: Link, message: GetMembers | ClientEndpoint) -> None:
        """Handle the subscription of a client, or the announcement of a member."""
        if isinstance(message, GetMembers):
            self.publish()
            self._subscribers.add(link)
            self._replica.environment.send((Send(link, self._members()),))
            return
        self._endpoints[message.sender] = message.address
        members = self._replica.raft.membership.links
        for stranger in [one for one in self._endpoints if one not in members][:-STRANGERS_MAX]:
            del self._endpoints[stranger]

    def on_link_change(self, link: Link) -> None:
        """Reset the state of a connection that has opened or closed: a peer needs this replica's
        endpoint again, and a client loses its subscription."""
        if link.role == PEER:
            self._informed.discard(link)
        else:
            self._subscribers.discard(link)

    def announce(self) -> None:
        """Send this replica's client endpoint to each member that may not know it yet."""
        raft, address = self._replica.raft, self._replica.clients
        links = raft.membership.links
        if raft.node_id not in links:
            return
        if is_wildcard(address):
            address = with_host(address, tcp_host(links[raft.node_id].principal) or "127.0.0.1")
        if self._endpoints.get(raft.node_id) != address:
            self._endpoints[raft.node_id], self._informed = address, set()
        peers = {links[member] for member in raft.membership.peers}
        message = ClientEndpoint(raft.node_id, address)
        self._replica.environment.send([Send(link, message) for link in peers - self._informed])
        self._informed = peers

    def publish(self) -> None:
        """Send the member list to all subscribed clients if it has changed."""
        if self._allowed is not None and self._allowed.reload_if_changed():
            self._keys = self._replica_keys()
        members = self._members()
        content = members.endpoints, members.keys, self._replica.request_handler.shard_groups()[1]
        if content != self._published:
            self._published = content
            announced = {member: endpoint for member, endpoint in members.endpoints if endpoint}
            self._replica.request_handler.member_endpoints = announced
            self._replica.environment.send([Send(link, members) for link in self._subscribers])

    def _members(self) -> Members:
        """Return the member list for clients. A removed member stays in the list until its removal
        is committed."""
        raft = self._replica.raft
        committed = raft.membership.configuration_at(raft.commit_index).members
        members = sorted({*raft.membership.links, *[member.id for member in committed]})
        endpoints = tuple([(member, self._endpoints.get(member, "")) for member in members])
        configuration, _ = self._replica.request_handler.shard_groups()
        return Members(raft.node_id, raft.commit_index, endpoints, self._keys, configuration)

    def _replica_keys(self) -> str:
        entries = () if self._allowed is None else self._allowed.entries()
        return "\n".join([entry.line for entry in entries if entry.role == "replica"])
