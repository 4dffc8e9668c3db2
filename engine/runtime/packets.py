"""Packets on a stream socket, each with its length in front.

`receive_packet` reads nothing ahead, so the socket is readable exactly if a packet has begun to
arrive. `PacketChannel` is for a process that must not wait for the other one.
"""

from __future__ import annotations

import socket
from contextlib import suppress

from engine.runtime.system import NO_SIGPIPE

_LENGTH_BYTES = 4


def send_packet(connection: socket.socket, packet: bytes) -> None:
    """Send a packet that is not empty. Raises ConnectionError."""
    connection.sendall(_framed(packet), NO_SIGPIPE)


def receive_packet(connection: socket.socket) -> bytes:
    """Return the next packet, or b"" if the other end is closed."""
    try:
        return _read(connection, int.from_bytes(_read(connection, _LENGTH_BYTES)))
    except ConnectionError:
        return b""


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data), socket.MSG_WAITALL)):
            raise ConnectionResetError
        data += part
    return data


def _framed(packet: bytes) -> bytes:
    return len(packet).to_bytes(_LENGTH_BYTES) + packet


class PacketChannel:
    """One end of a connection whose calls never block. Packets to a closed end are lost."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        connection.setblocking(False)
        self._unsent, self._received = bytearray(), bytearray()

    @property
    def has_unsent(self) -> bool:
        """Return whether `flush` must be called once the socket is writable."""
        return bool(self._unsent)

    def send(self, packet: bytes) -> None:
        """Queue a packet that is not empty, and `flush`."""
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
        with suppress(BlockingIOError, ConnectionError):
            while data := self.socket.recv(1 << 16):
                self._received += data
        packets: list[bytes] = []
        while True:
            end = _LENGTH_BYTES + int.from_bytes(self._received[:_LENGTH_BYTES])
            if len(self._received) < end:
                return packets
            packets.append(bytes(self._received[_LENGTH_BYTES:end]))
            del self._received[:end]
