"""Messages of the handshake, which `engine.wire.endpoint` describes."""

# Annotations stay types here, not text: the codec reads them, and text would have to be compiled.
from engine.record import Record
from engine.wire.codec import register_message

HANDSHAKE_MS = 5_000
"""Timeout of the ZeroMQ handshake, after which the connection is closed."""


@register_message(1)
class Hello(Record):
    """First message of the handshake, from the side that connects (the dialer).

    If `node` is -1, the listener assigns a node number. The random `nonce` lets the listener tell a
    retransmitted hello from a new one.
    """

    role: str
    node: int
    incarnation: int
    nonce: bytes


@register_message(2)
class Challenge(Record):
    """The listener's nonce, and its own proof that it knows the token."""

    nonce: bytes
    proof: bytes


@register_message(3)
class Proof(Record):
    """The dialer's proof that it knows the token."""

    proof: bytes


@register_message(4)
class Welcome(Record):
    """Last message of the handshake: the listener has accepted the dialer under this node
    number."""

    node: int
    incarnation: int


@register_message(5)
class HandshakeRefused(Record):
    """A listener's refusal of a client. `text` explains it in a sentence.

    `why` is the reason as a code: `token`, `cluster`, `version`, `role`, `stale` or `link`, and
    with keys also `claim`, `key` or `sender`.
    """

    why: str
    text: str


@register_message(6)
class Resume(Record):
    """Message with which a client that has reconnected makes itself known on the new connection, so
    that it keeps its identity without a new handshake."""


@register_message(7)
class KeepAlive(Record):
    """Message that a listener sends to find out whether a client is still connected: sending fails
    if it is not. Clients ignore it."""
