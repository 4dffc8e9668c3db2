"""Length-prefixed packets on a stream socket.

There are three ways to read them. `receive_packet` blocks and reads nothing ahead, so the socket is
readable exactly when another packet has begun to arrive. `PacketReader` reads once and does not
wait for the rest of a packet. `PacketChannel` never blocks. A short packet is sent in one write, so
several processes may send short packets through the same socket.
"""

from __future__ import annotations

import os
import socket
from array import array
from collections.abc import Sequence
from contextlib import suppress

from engine.runtime.system import NO_SIGPIPE

_LENGTH_BYTES = 4
_READ_BYTES = 1 << 16
DESCRIPTORS_MAX = 16


def send_packet(connection: socket.socket, packet: bytes, descriptors: Sequence[int] = ()) -> None:
    """Send a packet that is not empty, with copies of `descriptors`. Raises ConnectionError."""
    data = _framed(packet)
    if descriptors:
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors)
        data = data[connection.sendmsg([data], [rights], NO_SIGPIPE) :]
    if data:
        connection.sendall(data, NO_SIGPIPE)


def receive_packet(connection: socket.socket) -> bytes:
    """Return the next packet, or b"" if the other end is closed."""
    try:
        return _read(connection, int.from_bytes(_read(connection, _LENGTH_BYTES)))
    except ConnectionError:
        return b""


def receive_with_descriptors(connection: socket.socket) -> tuple[bytes, list[int]]:
    """Return the next packet and its descriptors, or (b"", []) if the other end is closed."""
    descriptors: list[int] = []
    try:
        length, descriptors, _, _ = socket.recv_fds(connection, _LENGTH_BYTES, DESCRIPTORS_MAX)
        length += _read(connection, _LENGTH_BYTES - len(length))
        return _read(connection, int.from_bytes(length)), descriptors
    except ConnectionError:
        for descriptor in descriptors:
            os.close(descriptor)
        return b"", []


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data), socket.MSG_WAITALL)):
            raise ConnectionResetError
        data += part
    return data


def _framed(packet: bytes) -> bytes:
    return len(packet).to_bytes(_LENGTH_BYTES) + packet


class PacketReader:
    """Reader that assembles packets from partial reads, so that its caller can do other work while
    a packet is incomplete."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.has_ended = False
        """True once a read has found the other end closed."""
        self.descriptors: list[int] = []
        """The descriptors that have arrived, in order. The caller removes and closes them."""
        self._received = bytearray()

    def read(self) -> list[bytes]:
        """Read from the socket once, and return the packets that this completes."""
        try:
            data, descriptors, _, _ = socket.recv_fds(self.socket, _READ_BYTES, DESCRIPTORS_MAX)
        except ConnectionError:
            data, descriptors = b"", []
        self._received += data
        self.descriptors += descriptors
        self.has_ended = not data
        packets: list[bytes] = []
        while True:
            end = _LENGTH_BYTES + int.from_bytes(self._received[:_LENGTH_BYTES])
            if len(self._received) < end:
                return packets
            packets.append(bytes(memoryview(self._received)[_LENGTH_BYTES:end]))
            del self._received[:end]


class PacketChannel(PacketReader):
    """One end of a connection whose calls never block. Packets to a closed end are lost."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        connection.setblocking(False)
        self._unsent = bytearray()

    @property
    def has_unsent(self) -> bool:
        """Return whether `flush` must be called once the socket is writable."""
        return bool(self._unsent)

    def send(self, packet: bytes) -> None:
        """Queue a packet and call `flush`. The packet must not be empty."""
        self._unsent += _framed(packet)
        self.flush()

    def flush(self) -> None:
        """Write as much of the queued packets as the socket takes."""
        try:
            while self._unsent:
                del self._unsent[: self.socket.send(self._unsent, NO_SIGPIPE)]
        except BlockingIOError:
            pass
        except ConnectionError:
            self._unsent.clear()

    def receive(self) -> list[bytes]:
        """Return the packets that have arrived completely."""
        packets = []
        with suppress(BlockingIOError):
            while not self.has_ended:
                packets += self.read()
        return packets
