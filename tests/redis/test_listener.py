"""Connection limit of the listener."""

from __future__ import annotations

import socket

from support import WATCHDOG, eventually

from engine.redis.net.networking import MAX_CLIENTS_ERROR, Client, RespListener


def test_listener_refuses_connections_above_the_limit() -> None:
    connected: list[Client] = []
    disconnected: list[Client] = []
    listener = RespListener(
        ("127.0.0.1", 0), connected.append, lambda _: None, disconnected.append, clients_max=2
    )
    sockets = [socket.create_connection(listener.address) for _ in range(3)]
    try:
        for client_socket in sockets:
            client_socket.settimeout(WATCHDOG)
        eventually(lambda: listener.read_ready(0.0) or listener.counts["refused"] == 1)
        assert len(connected) == 2
        assert sockets[2].recv(100) == MAX_CLIENTS_ERROR
        assert sockets[2].recv(100) == b""
        sockets[0].close()
        eventually(lambda: (listener.read_ready(0.0), listener.flush(), disconnected)[-1])
        assert len(listener.clients) == 1
    finally:
        for client_socket in sockets:
            client_socket.close()
        listener.close()
