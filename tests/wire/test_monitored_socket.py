"""Connection events of monitored sockets."""

from __future__ import annotations

import socket
from pathlib import Path
from threading import Event, Thread

import zmq
from support import WATCHDOG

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
