"""Forwarding of requests through a follower, for a client that cannot reach the leader.

The follower passes each request on over its peer connection, and each reply back. It keeps nothing
but a number for the client's connection. The leader treats that number as a client of its own, with
the rights of the real client's key, so all guarantees are those of a direct request. The client
notices a lost message in the same way too: see `engine.kv.client.probes`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from engine.replica.client_messages import ForwardedReply, ForwardedRequest
from engine.sansio import Link, Send
from engine.wire.codec import DecodeError, decode, encode
from engine.wire.key_roles import LINK_CLASSES

if TYPE_CHECKING:
    from engine.raft.node import Raft

_KEY_ROLES = {link_class: role for role, link_class in LINK_CLASSES.items()}


class Forwarding:
    """Both ends of the forwarding on one replica: as a follower, and as the leader."""

    def __init__(self) -> None:
        self._numbers: dict[Link, int] = {}
        self._clients: dict[int, Link] = {}
        """Connections of the clients whose requests this replica has forwarded, by number."""
        self._last_number = 0
        self.followers: dict[int, Link] = {}
        """Peer connections on which forwarded requests have arrived. Each key is the negative
        `Link.node` of their clients, which no real connection has."""

    # --- on a follower ---------------------------------------------------------------------------

    def forward(self, raft: Raft, link: Link, request: object) -> Send | None:
        """Return the message that passes a client's request to the leader; None if this member
        leads, or knows no leader."""
        leader = raft.link(raft.leader)
        if leader is None or raft.leader == raft.node_id:
            return None
        if link not in self._numbers:
            self._last_number += 1
            self._numbers[link], self._clients[self._last_number] = self._last_number, link
        key_role, number = _KEY_ROLES.get(type(link), ""), self._numbers[link]
        return Send(
            leader, ForwardedRequest(raft.node_id, number, key_role, link.principal, request)
        )

    def pass_back(self, raft: Raft, reply: ForwardedReply) -> Send | None:
        """Return the leader's reply as one of this member to its client; None if that is gone."""
        try:
            message: Any = decode(reply.kind, reply.body)
        except DecodeError:
            return None
        if (link := self._clients.get(reply.client)) is None or not hasattr(message, "sender"):
            return None
        return Send(link, message._replace(sender=raft.node_id))

    # --- on the leader ---------------------------------------------------------------------------

    def client_of(self, link: Link, message: ForwardedRequest) -> Link:
        """Return the link that stands for the client of a request which has arrived on `link`."""
        node = -1 - link.node
        self.followers[node] = link
        link_class = LINK_CLASSES.get(message.key_role, Link)
        return link_class("client", node, message.client, message.key_name)

    def route(self, raft: Raft, sends: Iterable[Send]) -> list[Send]:
        """Return `sends` with the replies to forwarded requests addressed to their followers."""
        return [
            self.reply(raft, send.link, *encode(send.message))
            if send.link.node in self.followers
            else send
            for send in sends
        ]

    def reply(self, raft: Raft, client: Link, kind: int, body: bytes) -> Send:
        """Return the message with an encoded reply for a client whose `node` is in `followers`."""
        reply = ForwardedReply(raft.node_id, client.incarnation, kind, body)
        return Send(self.followers[client.node], reply)

    def on_disconnect(self, link: Link) -> None:
        """Forget a client's or a follower's connection."""
        if (number := self._numbers.pop(link, None)) is not None:
            del self._clients[number]
        elif self.followers.get(-1 - link.node) == link:
            del self.followers[-1 - link.node]
