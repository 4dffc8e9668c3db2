"""Connection events of monitored sockets."""

from __future__ import annotations

import socket
import sys
from contextlib import closing
from pathlib import Path
from threading import Event, Thread

import pytest
import zmq
from support import WATCHDOG, run

from engine.kv.messages import WATCHES_MAX
from engine.wire.monitored_socket import MonitoredSocket


def test_unread_monitor_can_be_closed(tmp_path: Path) -> None:
    """A monitor holds some thousand events; a refused peer causes hundreds a second."""
    path, over, hung_up = str(tmp_path / "s"), Event(), 0
    ends = MonitoredSocket(zmq.DEALER, ((zmq.RECONNECT_IVL, 1),), events=zmq.EVENT_ALL)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(path)
        server.listen()
        server.settimeout(0.5)

        def hang_up() -> None:
            nonlocal hung_up
            while not over.is_set():
                try:
                    server.accept()[0].close()
                    hung_up += 1
                except TimeoutError:
                    if hung_up > 100:
                        over.set()  # it no longer reconnects: its thread waits to report events

        Thread(target=hang_up, daemon=True).start()
        ends.socket.connect(f"ipc://{path}")
        assert over.wait(WATCHDOG), "the monitor is not full"
        closing = Thread(target=ends.close, daemon=True)
        closing.start()
        closing.join(WATCHDOG)
        assert not closing.is_alive()


HEARTBEATS = r"""
import socket, sys, zmq
from engine.wire.monitored_socket import MonitoredSocket

path, kind, count = sys.argv[1], zmq.SocketType[sys.argv[2]], int(sys.argv[3])
slow, peer = MonitoredSocket(kind, ()), socket.socket(socket.AF_UNIX)
slow.socket.bind(f"ipc://{path}")
peer.connect(path)
peer.sendall(b"\xff" + bytes(8) + b"\x7f\3\1" + b"NULL".ljust(52, b"\0"))
ready = b"\5READY\x0bSocket-Type\0\0\0\6DEALER"
peer.sendall(bytes([4, len(ready)]) + ready)
slow.monitor.recv_multipart()
message, ping = b"\0\1x", b"\4\7\4PING\0\0"
peer.sendall((message * 100 + ping) * (count // 100))
peer.close()
# When this handshake has timed out, the library's thread has seen the end of the connection.
slow.socket.handshake_ivl = 300
slow.socket.bind(f"ipc://{path}2")
silent = socket.socket(socket.AF_UNIX)
silent.connect(f"{path}2")
silent.makefile("rb").read()
for _ in range(count):
    assert slow.socket.recv_multipart()[-1] == b"x"
"""
"""A peer that sends heartbeats, as releases up to 0.3 do, leaves before its messages are read."""


@pytest.mark.parametrize(
    "kind", ["DEALER", "ROUTER"], ids=["clients, workers, gateways", "replicas, coordinators"]
)
def test_unread_messages_of_a_peer_with_heartbeats_do_not_abort_the_process(tmp_path, kind):
    ran = run([sys.executable, "-c", HEARTBEATS, str(tmp_path / "s"), kind, "10000"])
    assert ran.code == 0, ran.err


@pytest.mark.parametrize("kind", [zmq.DEALER, zmq.ROUTER])
def test_sockets_send_no_heartbeats_and_queue_the_messages_of_all_watches(kind):
    with closing(MonitoredSocket(kind, ())) as made:
        assert made.socket.heartbeat_ivl == 0
        assert made.socket.rcvhwm == 0 if kind == zmq.DEALER else made.socket.rcvhwm > WATCHES_MAX
