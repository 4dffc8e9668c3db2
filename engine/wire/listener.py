"""Server endpoint; the handshake and its rules are described in `engine.wire.endpoint`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from time import monotonic
from typing import TYPE_CHECKING, Any

import zmq

from engine.closeable import Closeable
from engine.kernels.zmq_frames import FrameSocket
from engine.record import Record
from engine.sansio import Event, Link, LinkChanged, Received, RequestBatch
from engine.wire import addresses, envelope, handshake, token_auth
from engine.wire.codec import DecodeError
from engine.wire.envelope import PREFIX_BYTES
from engine.wire.frames import decode_body, decode_plain_frame, encode_frame
from engine.wire.key_roles import LINK_CLASSES, READER
from engine.wire.monitored_socket import MonitoredSocket, count_refused

if TYPE_CHECKING:
    from engine.wire.curve_server import CurveServer

ASSIGNED_NODE_FIRST = 1_000_000
"""First node number (ID of a client) that a listener assigns to clients that connect without one.
Lower numbers are reserved for clients whose numbers the server has chosen itself, such as the
workers that it starts."""
CHALLENGES_MAX = 256
KEEPALIVES_MAX = 8
LINK_TIMEOUT = 60.0
"""Seconds after which a listener forgets a client that has no connection. Most clients reconnect
within a second. One that returns after this timeout is refused with the reason "link", and repeats
the handshake."""

RECEIVE_STEP, UNBATCHED_MAX = 256, 128
"""`poll` reads `RECEIVE_STEP` frames at a time. It stops early once it has `UNBATCHED_MAX` messages
that it must decode itself. Each of those costs about as much as twenty requests that it passes on
undecoded, in a `RequestBatch`."""

_NODE_MAX = 1 << 32
_INCARNATION_MAX = 1 << 62


class _Peer(Record):
    link: Link
    route: bytes
    nonce: bytes
    up: bool


class Listener(Closeable):
    """Server endpoint at `address`, which represents each authenticated client as a `Link`.

    `ipc://*` creates a private directory, which `close` removes; the attribute `address` has the
    real address. `token` is the path of a token file or of keys, for TCP. With `cluster` 0 the
    cluster number is random. Clients whose role is not in `roles` are refused. Raises RefusedError
    or UsageError.

    Messages of `batched_kinds` are not decoded: each `poll` returns them together as one
    `RequestBatch`. With `readers`, read-only keys may connect as clients; their messages are not
    batched (`engine.wire.key_roles`).

    If another program removes the file of an ipc socket, `check_socket` creates it again.
    """

    def __init__(
        self,
        address: str,
        *,
        cluster: int = 0,
        token: str | None = None,
        roles: Sequence[str] = ("worker",),
        batched_kinds: tuple[int, ...] = (),
        readers: bool = False,
    ) -> None:
        self._directory = ""
        if address == "ipc://*":
            address = addresses.private_address()
            self._directory = os.path.dirname(address.removeprefix("ipc://"))
        # Not needed by clients, which import this module too.
        from engine.wire.listening_socket import ListeningSocket

        addresses.check_listen(address, token)
        self.cluster = cluster or _random_number()
        self._counts = dict.fromkeys(("received", "sent", "lost", "refused", "malformed"), 0)
        self._token: str | None = None
        self._curve: CurveServer | None = None
        self.roles = frozenset(roles)
        if token is not None and address.startswith("tcp://"):
            self._load_credentials(token, self.roles | {READER} if readers else self.roles)
        self._batched_kinds = batched_kinds
        self._batched_requests: list[tuple[Link, bytes]] = []
        self._links_by_header: dict[bytes, tuple[bytes, Link]] = {}
        """Identifies the sender of a request for a `RequestBatch` without parsing its header. It
        maps the header's bytes, without the length field, to the sender's (ZeroMQ routing ID,
        `Link`)."""
        self._routes: dict[Link, tuple[bytes, int]] = {}
        """The ZeroMQ routing ID and the link number of each connected client, by its link."""
        self._peers: dict[int, _Peer] = {}
        self._number_of_node: dict[tuple[str, int], int] = {}
        self._number_of_nonce: dict[tuple[str, bytes], int] = {}
        self._down_since: dict[int, float] = {}  # time of disconnect, oldest first
        self._challenges: dict[bytes, tuple[handshake.Hello, bytes]] = {}
        self._next_node = ASSIGNED_NODE_FIRST
        self._events: list[Event] = []
        self._keepalives_left = 0
        self._monitored = self._create_socket(address)
        self._socket, self._frames = self._monitored.socket, self._monitored.frames
        self._pollables: tuple[FrameSocket | int, ...] = self._monitored.pollables
        try:
            if self._curve is not None:
                self._curve.install_on(self._socket)
                self._pollables = *self._pollables, self._curve.pollable
            mechanism = b"NULL" if self._curve is None else b"CURVE"
            self._listening_socket = ListeningSocket(self._socket, address, self.roles, mechanism)
        except BaseException:
            self._close_zmq_socket(linger_ms=0)
            raise
        self.address = self._listening_socket.address
        if self._curve is not None:
            self._curve.set_address(self.address)

    def _load_credentials(self, token: str, key_roles: frozenset[str]) -> None:
        """Load the keys or the token at the path `token`, depending on whether it names keys or a
        token file."""
        if token_auth.is_keyring_path(token):
            from engine.wire.curve_server import CurveServer  # 4 ms, only needed with keys

            self._curve = CurveServer(token, key_roles, self._counts)
        else:
            self._token = token_auth.read_token(token)

    def _create_socket(self, address: str) -> MonitoredSocket:
        options = [(zmq.ROUTER_MANDATORY, 1)]
        if address.startswith("tcp://"):
            options.append((zmq.HANDSHAKE_IVL, handshake.HANDSHAKE_MS))
        if address.startswith("tcp://["):
            options.append((zmq.IPV6, 1))
        if self._curve is None:
            return MonitoredSocket(zmq.ROUTER, options)
        from engine.wire.curve_server import MONITORED_EVENTS

        monitored = MonitoredSocket(zmq.ROUTER, options, events=MONITORED_EVENTS, named=True)
        monitored.on_event = self._curve.on_socket_event
        return monitored

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        """Return the sources to poll for input before the next `poll`."""
        return self._pollables

    @property
    def monitor(self) -> FrameSocket:
        """Return the socket, among the `pollables`, that reports opened and closed connections."""
        return self._monitored.pollables[1]

    @property
    def needs_polling(self) -> bool:
        """Return whether `poll` must be called even if no input arrived."""
        return self._keepalives_left > 0 or (self._curve is not None and self._curve.check_due)

    @property
    def warning(self) -> str:
        """Return a message for operators about a problem with the socket or the keys, or "" if
        there is none."""
        curve_warning = "" if self._curve is None else self._curve.warning
        return curve_warning or self._listening_socket.warning

    @property
    def connection_use(self) -> tuple[int, int] | None:
        """Return the number of connections and their limit. Return None for a listener without
        keys, which only the number of descriptors limits."""
        return None if self._curve is None else self._curve.connection_use

    @property
    def counts(self) -> dict[str, int]:
        """Return the listener's counters:

        * `received`, `sent`: messages
        * `lost`: messages that could not be sent, because the link is gone or its queue is full
        * `refused`, and `refused_REASON` for each reason: connections
        * `malformed`: frames
        * `dismissed`, only with keys: links that were dropped because their key was revoked
        """
        self._listening_socket.count_refused(self._counts)
        return self._counts

    def check_socket(self) -> None:
        """Create the socket file again if it was removed, and follow changes of the host name's
        address. Call it about once a second."""
        self._listening_socket.check_file()

    @property
    def links(self) -> list[Link]:
        """Return the links of connected clients."""
        return [peer.link for peer in self._peers.values() if peer.up]

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return events that have arrived, up to `frames` frames and about `size` bytes; never
        blocks."""
        if zmq.EVENT_DISCONNECTED in self._monitored.events():
            self._keepalives_left = KEEPALIVES_MAX
        if self._keepalives_left:
            self._send_keepalives()
        down = self._down_since
        while down and next(iter(down.values())) <= monotonic() - LINK_TIMEOUT:
            self._remove_link(next(iter(down)))
        if self._curve is not None:
            self._drop_revoked(self._curve)
        self._batched_requests, others = self._receive_frames(frames, size)
        if self._frames.malformed:
            self._counts["malformed"] += self._frames.malformed
            self._frames.malformed = 0
        # With keys, each message has a sender, which is known while it is handled.
        for route, frame in others if self._curve is None else self._curve.with_senders(others):
            self._handle_frame(route, frame)
        events, self._events = self._events, []
        if self._batched_requests:
            self._counts["received"] += len(self._batched_requests)
            events.append(RequestBatch(tuple(self._batched_requests)))
            self._batched_requests = []
        return events

    def _receive_frames(self, frames: int, size: int) -> tuple[list[Any], list[Any]]:
        """Receive up to `frames` frames of about `size` bytes in total. Return two lists: the
        requests that are passed on undecoded in a `RequestBatch`, and all other messages. Stop
        early if there are many of the latter, which are slow to handle."""
        receive, links = self._frames.receive, self._links_by_header
        requests, others = receive(min(frames, RECEIVE_STEP), size, links)
        count = len(requests) + len(others)
        while count >= RECEIVE_STEP and frames > count and len(others) < UNBATCHED_MAX:
            size -= sum([len(body) for _, body in requests[-RECEIVE_STEP:]])
            more_requests, more_others = receive(min(frames - count, RECEIVE_STEP), size, links)
            requests += more_requests
            others += more_others
            if len(more_requests) + len(more_others) < RECEIVE_STEP:
                break
            count += RECEIVE_STEP
        return requests, others

    def send(self, link: Link, value: object) -> bool:
        """Hand a message to ZeroMQ without blocking; return False if it was lost (and counted)."""
        number = self._number_of_node.get((link.role, link.node), 0)
        peer = self._peers.get(number)
        if peer is None or peer.link != link or not self._send(peer.route, number, value):
            self._counts["lost"] += 1
            return False
        self._counts["sent"] += 1
        return True

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        """Send already encoded message bodies, all of one `kind`, to clients whose requests came in
        a `RequestBatch`. A body may have at most `envelope.BODY_MAX` bytes."""
        lost = self._frames.send_responses(kind, self.cluster, self._routes, messages)
        for number, error in lost:
            if number:
                self._check_sent(number, error)
        self._counts["lost"] += len(lost)
        self._counts["sent"] += len(messages) - len(lost)

    def close(self, linger_ms: int = 0) -> None:
        """Stop listening; messages already sent get `linger_ms` to leave."""
        self._listening_socket.close()  # the file first: later another server may own it
        self._close_zmq_socket(linger_ms)

    def _close_zmq_socket(self, linger_ms: int) -> None:
        self._monitored.close(linger_ms)
        if self._directory:
            import shutil

            shutil.rmtree(self._directory, ignore_errors=True)

    # --- frames ----------------------------------------------------------------------------------

    def _handle_frame(self, route: bytes, frame: bytes) -> None:
        if (plain := decode_plain_frame(frame, self.cluster)) is not None:
            kind, number, value = plain
            if number and kind not in self._batched_kinds:
                self._handle_link_message(route, number, value)
                return
        try:
            kind, cluster, number, body = envelope.unpack(frame)
            if cluster not in (0, self.cluster):
                self._refuse(route, "cluster", "This server belongs to another job or cluster.")
                return
            is_batched = number and kind in self._batched_kinds and not self._is_reader(number)
            value = bytes(body) if is_batched else decode_body(kind, body)
        except envelope.VersionError as error:
            self._refuse(route, "version", f"The server does not support {error}.")
            return
        except DecodeError:
            self._counts["malformed"] += 1
            return
        if number:
            self._handle_link_message(route, number, value)
        else:
            self._handle_handshake(route, value)

    def _handle_link_message(self, route: bytes, number: int, value: object) -> None:
        peer = self._peers.get(number)
        if peer is None:
            self._refuse(route, "link", "This link has expired or is unknown to the server.")
            return
        if self._curve is not None:
            if not self._curve.owns_link(number):
                self._refuse(route, "key", "This link belongs to another key.")
                return
            if self._curve.is_spoofed(value):
                self._refuse(route, "sender", "This key belongs to another member.")
                return
        self._mark_up(route, number, peer)
        if isinstance(value, bytes):
            self._batched_requests.append((peer.link, value))
        elif not isinstance(value, handshake.Resume):
            self._counts["received"] += 1
            self._events.append(Received(peer.link, value))

    def _is_reader(self, number: int) -> bool:
        return self._curve is not None and self._curve.is_reader(number)

    def _handle_handshake(self, route: bytes, value: object) -> None:
        if isinstance(value, handshake.Hello):
            self._handle_hello(route, value)
        elif isinstance(value, handshake.Proof) and self._token and route in self._challenges:
            hello, nonce = self._challenges.pop(route)
            expected = token_auth.proof(self._token, "dialer", hello.nonce, nonce)
            if token_auth.proof_matches(value.proof, expected):
                self._accept(route, hello)
            else:
                self._refuse(route, "token", "The server has a different token.")
        else:
            self._counts["malformed"] += 1

    def _handle_hello(self, route: bytes, hello: handshake.Hello) -> None:
        if (
            hello.role not in self.roles
            or not -1 <= hello.node < _NODE_MAX
            or not 0 <= hello.incarnation < _INCARNATION_MAX
            or len(hello.nonce) != token_auth.NONCE_BYTES
        ):
            text = f"Role {hello.role!r} with node {hello.node} is not accepted here."
            self._refuse(route, "role", text)
        elif self._curve is not None:
            self._accept_with_key(self._curve, route, hello)
        elif self._token is None:
            self._accept(route, hello)
        else:
            previous = self._challenges.get(route)
            if previous is not None and previous[0] == hello:
                nonce = previous[1]  # a repeated hello gets the same challenge
            else:
                nonce = os.urandom(token_auth.NONCE_BYTES)
            if len(self._challenges) >= CHALLENGES_MAX:
                self._challenges.pop(next(iter(self._challenges)))
            self._challenges[route] = hello, nonce
            proof = token_auth.proof(self._token, "listener", hello.nonce, nonce)
            self._send(route, 0, handshake.Challenge(nonce, proof))

    def _accept_with_key(self, curve: CurveServer, route: bytes, hello: handshake.Hello) -> None:
        name, why = curve.check_role(hello.role)
        if why == "claim":
            self._refuse(route, why, f"The key {name} is not allowed to connect as {hello.role}.")
        elif why:
            self._refuse(route, why, "This key is not allowed here.")
        else:
            self._accept(route, hello, name)

    def _drop_revoked(self, curve_server: CurveServer) -> None:
        """If it is time to check the list of allowed keys, drop the clients whose keys are no
        longer allowed. In any case, then answer the waiting authentication requests.

        The order matters. A connection that is accepted here is not yet known from the socket's
        monitor, so a check right afterwards would miss it.
        """
        if curve_server.check_due:
            for number in curve_server.revoked_links(self._down_since):
                self._remove_link(number)
        curve_server.handle_auth_requests()

    def _accept(self, route: bytes, hello: handshake.Hello, principal: str = "") -> None:
        number = self._number_of_nonce.get((hello.role, hello.nonce))
        if number is not None and self._curve is not None and not self._curve.owns_link(number):
            self._refuse(route, "key", "This hello belongs to another key.")
            return
        if number is None:
            node = hello.node
            if node == -1:
                node, self._next_node = self._next_node, self._next_node + 1
            key_role = "" if self._curve is None else self._curve.sender_role
            link = LINK_CLASSES.get(key_role, Link)(hello.role, node, hello.incarnation, principal)
            if not self._replace_earlier(link):
                self._refuse(route, "stale", f"A later {link.role} {node} is already connected.")
                return
            number = _random_number()
            self._peers[number] = _Peer(link, route, hello.nonce, True)
            self._number_of_node[link.role, node] = number
            self._number_of_nonce[link.role, hello.nonce] = number
            if self._curve is not None:
                self._curve.bind_link(number)
            self._events.append(LinkChanged(link, True))
        self._mark_up(route, number, peer := self._peers[number])
        self._send(route, number, handshake.Welcome(peer.link.node, peer.link.incarnation))

    def _replace_earlier(self, link: Link) -> bool:
        """Drop any earlier client with the same role and node number as `link`, the client that is
        connecting, and return True.

        Return False and drop nothing if the new client must be refused: the existing one has a
        higher incarnation (it was started later), or has authenticated with another key.
        """
        number = self._number_of_node.get((link.role, link.node))
        if number is not None:
            peer = self._peers[number]
            if peer.link.incarnation > link.incarnation:
                return False
            if self._curve is not None and not self._curve.owns_link(number):
                return False  # another key cannot take over a node
            self._remove_link(number)
        return True

    def _remove_link(self, number: int) -> None:
        peer = self._peers.pop(number)
        if peer.up:
            self._events.append(LinkChanged(peer.link, False))
        del self._number_of_node[peer.link.role, peer.link.node]
        del self._number_of_nonce[peer.link.role, peer.nonce]
        self._down_since.pop(number, None)
        self._forget_route(number, peer.link)
        if self._curve is not None:
            self._curve.release_link(number)

    def _refuse(self, route: bytes, why: str, text: str) -> None:
        count_refused(self._counts, why)
        self._send(route, 0, handshake.HandshakeRefused(why, text))

    def _send(self, route: bytes, number: int, value: object) -> bool:
        frame = encode_frame(value, self.cluster, number)
        return self._check_sent(number, self._frames.send(route, frame, b""))

    def _check_sent(self, number: int, error: int) -> bool:
        """Return whether a send to the client with the link `number` has succeeded. `error` is the
        errno of the send, or 0.

        If the client's connection is gone, it is marked as disconnected. Raises ZMQError for any
        error other than a lost connection or a full queue.
        """
        if error == zmq.EHOSTUNREACH:
            self._mark_down(number)
        elif error not in (0, zmq.EAGAIN):
            raise zmq.ZMQError(error)
        return not error

    def _mark_up(self, route: bytes, number: int, peer: _Peer) -> None:
        """Record that a client is connected, and that `route` is its current ZeroMQ routing ID."""
        if self._batched_kinds:
            if not self._is_reader(number):
                for prefix in self._header_prefixes(number):
                    self._links_by_header[prefix] = route, peer.link
            self._routes[peer.link] = route, number
        if peer.route != route or not peer.up:
            self._peers[number] = peer._replace(route=route, up=True)
            if not peer.up:
                del self._down_since[number]
                self._events.append(LinkChanged(peer.link, True))

    def _mark_down(self, number: int) -> None:
        peer = self._peers.get(number)
        if peer is not None and peer.up:
            self._peers[number] = peer._replace(up=False)
            self._down_since[number] = monotonic()
            self._forget_route(number, peer.link)
            self._events.append(LinkChanged(peer.link, False))

    def _forget_route(self, number: int, link: Link) -> None:
        for prefix in self._header_prefixes(number):
            self._links_by_header.pop(prefix, None)
        self._routes.pop(link, None)

    def _header_prefixes(self, number: int) -> list[bytes]:
        """Return the headers, without their length field, with which requests from the client with
        the link `number` begin. There is one for each of the `batched_kinds` of messages."""
        kinds = self._batched_kinds
        return [envelope.pack(kind, self.cluster, number, b"")[:PREFIX_BYTES] for kind in kinds]

    def _send_keepalives(self) -> None:
        # The monitor reports that a connection closed, not which one, and maybe before the socket
        # itself notices: so send several keep-alives in a row.
        self._keepalives_left -= 1
        for number, peer in list(self._peers.items()):
            if peer.up:
                self._send(peer.route, number, handshake.KeepAlive())


def _random_number() -> int:
    # Never 0, which means "none yet".
    return int.from_bytes(os.urandom(8), "little") | 1
