"""ZeroMQ endpoints with authenticated peers: `Listener` (ROUTER) and its clients (DEALER).

A `Dialer` blocks, as a worker does; a `ReconnectingDialer` never blocks, for event loops.

Handshake, one envelope each::

    dialer    Hello(role, node, incarnation, nonce)
    listener  Challenge(nonce, proof)               with a token only; the dialer checks the proof
    dialer    Proof(proof)                          with a token only
    listener  Welcome(node, incarnation)            the header has the link and cluster numbers
              HandshakeRefused(why, text)           instead, at any point

Over ipc the private directory is the proof. With keys (`engine.wire.keyring`) CURVE has
authenticated both sides before the hello, and a list has the roles of each key:
`engine.wire.curve_server` is the listener's side, `engine.wire.curve_client` the dialer's. From
`Welcome` on every envelope of this dialer has its random link number. That number, never ZeroMQ's
routing ID, identifies the sender: a dialer that reconnects (with another routing ID) sends `Resume`
and keeps its link.

ZeroMQ reports little and keeps stale messages. So nothing is queued without a connection (IMMEDIATE
and ROUTER_MANDATORY; a `Dialer` waits for one itself), a listener's queues are bounded, TCP
detects lost hosts, and a monitor reports when a connection ends. ROUTER_HANDOVER stays off: our
peers set no routing ID, so one that collides comes from a foreign client and is ignored.
"""

from engine.wire.dialer import Dialer
from engine.wire.listener import ASSIGNED_NODE_FIRST, Listener
from engine.wire.reconnecting_dialer import ReconnectingDialer

__all__ = ["ASSIGNED_NODE_FIRST", "Dialer", "Listener", "ReconnectingDialer"]
