"""Connection events of monitored sockets."""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from threading import Event, Thread

import zmq
from support import WATCHDOG, run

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


FULL_QUEUE = """
import socket, sys, zmq
from engine.wire.monitored_socket import QUEUE_MESSAGES, MonitoredSocket
path = sys.argv[1]
slow, sender = MonitoredSocket(zmq.ROUTER, ()), MonitoredSocket(zmq.DEALER, ())
slow.socket.bind(f"ipc://{path}")
sender.socket.connect(f"ipc://{path}")
for _ in range(QUEUE_MESSAGES + 100):
    sender.socket.send(b"x")
sender.close(linger_ms=-1)
# When this handshake has timed out, the library's thread has run all its earlier timers.
slow.socket.handshake_ivl = 2500
slow.socket.bind(f"ipc://{path}2")
silent = socket.socket(socket.AF_UNIX)
silent.connect(f"{path}2")
silent.makefile("rb").read()
for _ in range(QUEUE_MESSAGES):
    assert slow.socket.recv_multipart()[-1] == b"x"
"""


def test_peer_that_fills_the_queue_and_leaves_does_not_abort_the_process(tmp_path):
    ran = run([sys.executable, "-c", FULL_QUEUE, str(tmp_path / "s")])
    assert ran.code == 0, ran.err
