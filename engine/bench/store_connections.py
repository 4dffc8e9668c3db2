"""Direct connections from the load generator to a replica, which bypass the client library.

A connection appends the answer frames that it receives to a list. It raises OSError if it breaks or
receives any other message.
"""

from __future__ import annotations

import os
import socket
from functools import partial

import zmq

from engine.kernels.load import ReplicaStream, Selector, split_messages
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.messages import CLIENT_REQUEST, ClientRequest, ClientRequests, ClientResponse
from engine.sansio import LinkChanged, Received
from engine.wire import envelope
from engine.wire.endpoint import ReconnectingDialer
from engine.wire.frames import decode_body, encode_frame
from engine.wire.handshake import Hello, KeepAlive, Welcome
from engine.wire.token_auth import NONCE_BYTES

GREETING = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(64, b"\0")
"""The first bytes that each side sends in ZeroMQ's protocol, ZMTP 3.1, without security:
https://rfc.zeromq.org/spec/37."""
READY, PING, PONG = b"\x05READY", b"\x04PING", b"\x04PONG"
AS_DEALER = b"\x0bSocket-Type\0\0\0\x06DEALER"
COMMAND = 4


class LocalConnection(ReplicaStream):
    """Connection to an ipc:// endpoint. It speaks ZeroMQ's protocol itself: the library's thread
    would take much of the CPU that the store on the same machine needs."""

    def __init__(self, address: str, selector: Selector, answers: list[bytes]) -> None:
        connection = socket.socket(socket.AF_UNIX)
        super().__init__(connection, selector, self._parse_greeting)
        self._answers = answers
        try:
            connection.connect(address.removeprefix("ipc://"))
            self.write(GREETING)
        except OSError:
            self.close()
            raise

    def _parse_greeting(self, data: bytes | bytearray) -> int:
        if len(data) < len(GREETING):
            return 0
        self._write_short(COMMAND, READY + AS_DEALER)
        self.parse = partial(split_messages, self._answers, self._on_other)
        return len(GREETING) + self.parse(data[len(GREETING) :])

    def _on_other(self, is_command: bool, body: bytes) -> None:
        if not is_command:
            self._on_message(body)
        elif body.startswith(READY):
            hello = Hello("client", -1, 0, os.urandom(NONCE_BYTES))
            self._write_short(0, encode_frame(hello, 0, 0))
        elif body.startswith(PING):
            self._write_short(COMMAND, PONG + body[len(PING) + 2 :][:16])

    def _on_message(self, frame: bytes) -> None:
        kind, cluster, link, body = envelope.unpack(frame)
        message = decode_body(kind, body)
        if isinstance(message, Welcome):
            self.open(envelope.pack_header(CLIENT_REQUEST, cluster, link, 0)[:-4])
        elif not isinstance(message, KeepAlive):
            raise ConnectionError(type(message).__name__)

    def _write_short(self, flags: int, body: bytes) -> None:
        self.write(bytes([flags, len(body)]) + body)


class RemoteConnection:
    """Connection to a tcp:// endpoint. It uses the ZeroMQ library, which provides the
    encryption."""

    def __init__(
        self, dialer: ReconnectingDialer, selector: Selector, answers: list[bytes]
    ) -> None:
        self._dialer, self._selector, self._answers = dialer, selector, answers
        self._waiting: list[ClientRequest | ClientRequests] = []
        self._descriptors = [
            source.socket.getsockopt(zmq.FD) if isinstance(source, FrameSocket) else source
            for source in dialer.pollables()
        ]
        for descriptor in self._descriptors:
            selector.add(descriptor, self._on_ready)

    def send(self, mode: int, frames: list[bytes]) -> None:
        if len(frames) > 1:
            self._waiting.append(ClientRequests(mode, tuple(frames)))
        else:
            self._waiting.append(ClientRequest(mode, frames[0]))
        self._on_ready()

    def continue_opening(self) -> bool:
        """Advance the connection attempt, which may try further keys and addresses. Return True
        while the connection is not established yet."""
        self._on_ready()
        return self._dialer.link is None

    def _on_ready(self) -> None:
        """Send and receive until nothing is left. ZeroMQ signals new input only once, and any use
        of the socket clears that signal."""
        dialer = self._dialer
        while True:
            while self._waiting and dialer.link is not None:
                dialer.send(self._waiting.pop(0))
            received = dialer.poll()
            if dialer.last_error is not None:
                raise ConnectionError(str(dialer.last_error))
            for event in received:
                if type(event) is Received and type(event.message) is ClientResponse:
                    self._answers += event.message.frames
                elif type(event) is Received and type(event.message) is not KeepAlive:
                    raise ConnectionError(type(event.message).__name__)
                elif type(event) is LinkChanged and not event.up:
                    raise ConnectionError("it has closed the connection")
            if not received and not dialer.frames.socket.getsockopt(zmq.EVENTS) & zmq.POLLIN:
                return

    def close(self) -> None:
        for descriptor in self._descriptors:
            self._selector.remove(descriptor)
        self._dialer.close()
