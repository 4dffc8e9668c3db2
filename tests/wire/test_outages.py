"""Connections over a link that drops every packet. A socket filter plays that link."""

from __future__ import annotations

import ctypes
import socket
import struct
from contextlib import closing
from time import monotonic_ns

import pytest
from support import eventually

from engine.runtime.system import TCP_INFO
from engine.sansio import SECOND, LinkChanged
from engine.wire import monitored_socket
from engine.wire.handshake import Resume
from engine.wire.listener import Listener
from engine.wire.outages import TRIALS_MAX, OutageWatch
from engine.wire.reconnecting_dialer import ReconnectingDialer
from engine.wire.token_auth import make_token

pytestmark = pytest.mark.skipif(not TCP_INFO, reason="needs Linux")

ATTACH_FILTER, DETACH_FILTER = 26, 27
RETURN_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))


def drop_input(of: socket.socket) -> None:
    program = struct.pack("HP", 1, ctypes.addressof(RETURN_NOTHING))
    of.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, program)


def test_stalled_connection_is_replaced_without_the_kernel(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(monitored_socket, "HOST_TIMEOUT_MS", 3_600_000)
    token, changes = str(tmp_path / "token"), []
    make_token(token)

    def has_changed(count: int) -> bool:
        listener.poll(100, 1 << 20)
        changes.extend([event.up for event in dialer.poll() if type(event) is LinkChanged])
        return len(changes) >= count

    with (
        Listener("tcp://127.0.0.1:*", token=token, roles=("client",)) as listener,
        closing(ReconnectingDialer(listener.address, role="client", token=token)) as dialer,
    ):
        eventually(lambda: has_changed(1), "the connection")
        with socket.fromfd(dialer._outages._descriptor, socket.AF_INET, socket.SOCK_STREAM) as own:
            drop_input(own)
        dialer.send(Resume())
        eventually(lambda: has_changed(3), "a new connection")
    assert changes == [True, False, True]


def test_trial_finds_the_end_of_an_outage() -> None:
    watch = OutageWatch()
    watch._was_connected = True
    watch.on_dial()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address, now = f"tcp://127.0.0.1:{server.getsockname()[1]}", monotonic_ns()
        drop_input(server)
        for _ in range(20):
            now += SECOND
            assert not watch.must_redial(address, now)
        assert len(watch._trials) == TRIALS_MAX
        server.setsockopt(socket.SOL_SOCKET, DETACH_FILTER, 0)
        now += SECOND
        eventually(lambda: watch.must_redial(address, max(now, watch.check_at)), "an answer")
