"""Client side of the handshake without any waiting, shared by `Dialer` and `ReconnectingDialer`.

The handshake and its rules are described in `engine.wire.endpoint`.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import zmq

from engine.errors import ConnectionFailed, EngineError, RefusedError, UsageError
from engine.kernels.zmq_frames import FrameSocket
from engine.sansio import Link
from engine.wire import addresses, envelope, handshake, token_auth
from engine.wire.codec import DecodeError
from engine.wire.frames import decode_body, decode_plain_frame, encode_frame
from engine.wire.monitored_socket import MonitoredSocket, retry_interrupted

if TYPE_CHECKING:
    from engine.wire.curve_client import CurveClient

RECONNECT_MS, RECONNECT_MAX_MS = 4, 250
CONNECT_MS = 2_000
"""Timeout of one connection attempt. Without it the kernel doubles the time between attempts, and
would notice a host that is back up to a minute late."""
_TCP = ((zmq.CONNECT_TIMEOUT, CONNECT_MS), (zmq.HANDSHAKE_IVL, handshake.HANDSHAKE_MS))


class Connection:
    """Client side of a connection to a `Listener`: one DEALER socket, and the state of the
    handshake.

    With `node` -1 the listener assigns a node number. `cluster` 0 accepts any cluster. `token` is
    the path of a token file or of keys (`engine.wire.keyring`), for TCP. With `context` None a new
    ZeroMQ context is created. `listed_keys` is passed on to `CurveClient`. If `address` is that of
    a proxy, `name` is that of the server. Raises RefusedError or UsageError for a remote address
    without keys.
    """

    immediate = True
    """Socket option ZMQ_IMMEDIATE: ZeroMQ queues messages only while there is a connection, and
    drops received messages that are not read yet when the connection ends."""
    more_events = 0
    """Events of the socket's monitor that a subclass needs."""

    def __init__(
        self,
        address: str,
        *,
        name: str = "",
        role: str,
        node: int = -1,
        incarnation: int = 0,
        token: str | None = None,
        cluster: int = 0,
        context: zmq.Context[zmq.Socket[bytes]] | None = None,
        listed_keys: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        addresses.check_dial(address, token)
        self.address, self.cluster = address, cluster
        self._target = addresses.without_localhost(address)
        """Address that ZeroMQ connects to; "" while a host name is not resolved."""
        self.link: Link | None = None
        self._hello = handshake.Hello(role, node, incarnation, os.urandom(token_auth.NONCE_BYTES))
        self._token: str | None = None
        self._curve: CurveClient | None = None
        if token is not None and address.startswith("tcp://"):
            self._load_credentials(token, name or address, listed_keys)
        self._link_number = 0
        self._trusted = self._token is None
        curve = self._curve
        self._monitored = MonitoredSocket(
            zmq.DEALER,
            (
                (zmq.IMMEDIATE, int(self.immediate)),
                (zmq.RECONNECT_IVL, RECONNECT_MS),
                (zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS),
                *(_TCP if address.startswith("tcp://") else ()),
            ),
            context,
            events=self.more_events
            | (zmq.EVENT_HANDSHAKE_FAILED_AUTH if curve is None else curve.monitored_events),
        )
        self._socket, self._frames = self._monitored.socket, self._monitored.frames

    def _load_credentials(
        self, token: str, server: str, listed_keys: Callable[[], Iterable[str]]
    ) -> None:
        """Load the keys or the token at the path `token`, depending on whether it names keys or a
        token file."""
        if token_auth.is_keyring_path(token):
            from engine.wire.curve_client import CurveClient  # only needed with keys

            proxy = "" if server == self.address else self.address
            self._curve = CurveClient(token, server, self._hello.role, listed_keys, proxy)
        else:
            self._token = token_auth.read_token(token)

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        """Return the sources to poll for input."""
        return self._monitored.pollables

    @property
    def frames(self) -> FrameSocket:
        """Return the socket on which messages arrive, without its monitor of connection events."""
        return self._frames

    def close(self, linger_ms: int = 0) -> None:
        """Close the socket; messages already sent get `linger_ms` to leave."""
        self._monitored.close(linger_ms)

    # --- for subclasses --------------------------------------------------------------------------

    def _dial(self) -> None:
        """Connect the socket. Raises UsageError for an address that ZeroMQ rejects."""
        if self._curve is not None:
            self._curve.configure_socket(self._socket)
        if not self._target:
            return
        try:
            self._socket.setsockopt(zmq.IPV6, int(self._target.startswith("tcp://[")))
            self._socket.connect(self._target)
        except zmq.ZMQError as error:
            self.close()
            raise UsageError(f"Cannot connect to {self.address!a}: {error.strerror}.") from None

    def _disconnect(self) -> None:
        """Disconnect the socket, so that `_dial` can connect it again."""
        if not self._target:
            return
        try:
            retry_interrupted(self._socket.disconnect, self._target)
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:
                raise

    def _receive_nowait(self) -> object:
        """Return the next application message that has arrived, or None. Handshake messages before
        it are handled on the way."""
        while True:
            _, frames = self._frames.receive(1, 1)
            if not frames:
                if not self._frames.malformed:
                    return None
                self._frames.malformed, frames = 0, [b""]  # our messages have one part
            (frame,) = frames
            if (plain := decode_plain_frame(frame, self.cluster)) is not None:
                kind, number, value = plain
                is_ours = number == self._link_number != 0 and kind not in _HANDSHAKE_KINDS
                if is_ours and (self._curve is None or not self._curve.is_spoofed(value)):
                    return value
            try:
                kind, cluster, number, body = envelope.unpack(frame)
                value = decode_body(kind, body)
            except DecodeError as error:
                self._on_refused(
                    ConnectionFailed(
                        f"{self.address} sent an invalid message ({error}): "
                        "does it run another version?"
                    )
                )
                continue
            if isinstance(value, handshake.HandshakeRefused):
                refusal = _refusal_error(value, self.address)
                self._on_refused(refusal, link_unknown=value.why == "link")
            elif self._link_number:
                ours = (cluster, number) == (self.cluster, self._link_number)
                if ours and kind not in _HANDSHAKE_KINDS:
                    if self._curve is None or not self._curve.is_spoofed(value):
                        return value
                    why = (
                        f"{self.address} sent a message under another member's ID: after "
                        "--force-new-cluster, copy its cluster file or allow its key again."
                    )
                    self._on_refused(RefusedError(why))
            elif isinstance(value, handshake.Challenge) and self._token is not None:
                self._answer_challenge(value)
            elif isinstance(value, handshake.Welcome) and self._trusted:
                self._on_welcome(cluster, number, value)

    def _on_refused(self, error: EngineError, *, link_unknown: bool = False) -> None:
        """Handle the `error` that the server has refused this client, or speaks another protocol.
        `link_unknown` is True if the server no longer knows the client, which must then repeat the
        handshake. By default the error is raised."""
        raise error

    def _answer_challenge(self, challenge: handshake.Challenge) -> None:
        assert self._token is not None
        nonces = self._hello.nonce, challenge.nonce
        expected = token_auth.proof(self._token, "listener", *nonces)
        if not token_auth.proof_matches(challenge.proof, expected):
            self._on_refused(
                ConnectionFailed(
                    f"The server at {self.address} has a different token: is this the "
                    "server's token file?"
                )
            )
            return
        self._trusted = True
        self._send_message(handshake.Proof(token_auth.proof(self._token, "dialer", *nonces)))

    def _on_welcome(self, cluster: int, number: int, welcome: handshake.Welcome) -> None:
        if self.cluster not in (0, cluster):
            why = f"The server at {self.address} belongs to another job or cluster."
            self._on_refused(RefusedError(why))
            return
        self.cluster, self._link_number = cluster, number
        self.link = Link(self._hello.role, welcome.node, welcome.incarnation)

    def _send_hello(self) -> None:
        self._send_message(handshake.Resume() if self._link_number else self._hello)

    def _send_message(self, value: object) -> bool:
        # If the connection breaks at this moment, the message is sent again on the next one.
        frame = encode_frame(value, self.cluster, self._link_number)
        error = self._frames.send(None, frame, b"")
        if error not in (0, zmq.EAGAIN):
            raise zmq.ZMQError(error)
        return not error


_HANDSHAKE_KINDS = frozenset(range(1, 16))


def too_many_connections(address: str) -> EngineError:
    """Return the error for a listener that refuses connections because it has too many."""
    return RefusedError(
        f"{address} has reached its connection limit: close some connections, or start it with a "
        "higher limit of open files (`ulimit -n`)."
    )


def _refusal_error(refused: handshake.HandshakeRefused, address: str) -> EngineError:
    if refused.why == "link":
        return ConnectionFailed(f"{address}: {refused.text}")
    return RefusedError(f"{address} refused: {refused.text}")
