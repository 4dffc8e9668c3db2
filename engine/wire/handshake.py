"""Messages of the handshake, which `engine.wire.endpoint` describes."""

# Annotations stay types here, not text: the codec reads them, and text would have to be compiled.
from engine.record import Record
from engine.wire.codec import register_message

HANDSHAKE_MS = 5_000
"""Timeout of the ZeroMQ handshake, after which the connection is closed."""


@register_message(1)
class Hello(Record):
    """First message of a dialer. `node` -1 requests a number. `nonce` distinguishes a repeated
    hello from a new one."""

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
    """The listener accepted the dialer as this node."""

    node: int
    incarnation: int


@register_message(5)
class HandshakeRefused(Record):
    """`why` is `token`, `cluster`, `version`, `role`, `stale`, `link`, or with keys `claim`, `key`
    or `sender`; `text` is a sentence."""

    why: str
    text: str


@register_message(6)
class Resume(Record):
    """From a dialer that reconnected: continue this link on the new connection."""


@register_message(7)
class KeepAlive(Record):
    """From a listener, ignored by dialers: sending it shows whether the dialer is still
    connected."""
