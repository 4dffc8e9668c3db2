"""Packets on a blocking stream socket, each with its length in front.

Nothing is read ahead, so the socket is readable exactly if a packet has begun to arrive.
"""

from __future__ import annotations

import socket

from engine.runtime.system import NO_SIGPIPE


def send_packet(connection: socket.socket, packet: bytes) -> None:
    """Send a packet that is not empty. Raises ConnectionError."""
    connection.sendall(len(packet).to_bytes(4) + packet, NO_SIGPIPE)


def receive_packet(connection: socket.socket) -> bytes:
    """Return the next packet, or b"" if the other end is closed."""
    try:
        return _read(connection, int.from_bytes(_read(connection, 4)))
    except ConnectionError:
        return b""


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data), socket.MSG_WAITALL)):
            raise ConnectionResetError
        data += part
    return data
