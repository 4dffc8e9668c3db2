"""ZeroMQ endpoints with authenticated peers: `Listener` (ROUTER) and its clients (DEALER).

A `Dialer` blocks, as a worker does; a `ReconnectingDialer` never blocks, for event loops.

Handshake, one envelope each::

    dialer    Hello(role, node, incarnation, nonce)
    listener  Challenge(nonce, proof)               with a token only; the dialer checks the proof
    dialer    Proof(proof)                          with a token only
    listener  Welcome(node, incarnation)            the header has the link and cluster numbers
              HandshakeRefused(why, text)           instead, at any point

Over ipc no proof is needed, because other users cannot enter the socket's directory. With keys
(`engine.wire.keyring`), CURVE has authenticated both sides before the hello, and the list of
allowed keys gives each key's role. `engine.wire.curve_server` is the listener's side of that, and
`engine.wire.curve_client` the dialer's.

`Welcome` gives the dialer a random link number, which is in all its later envelopes. That number,
never ZeroMQ's routing ID, identifies the sender: a dialer that reconnects (with another routing ID)
sends `Resume` and keeps its link.

By default, ZeroMQ hides lost connections, and delivers old messages after it reconnects. So nothing
is queued without a connection (IMMEDIATE and ROUTER_MANDATORY; a `Dialer` waits for one itself), a
listener's queues are bounded, TCP detects lost hosts, and a monitor reports when a connection ends.
ROUTER_HANDOVER stays off: our peers set no routing ID, so one that collides comes from a foreign
client and is ignored.
"""

from engine.wire.dialer import Dialer
from engine.wire.listener import ASSIGNED_NODE_FIRST, Listener
from engine.wire.reconnecting_dialer import ReconnectingDialer

__all__ = ["ASSIGNED_NODE_FIRST", "Dialer", "Listener", "ReconnectingDialer"]
