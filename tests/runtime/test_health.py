"""HTTP probes and systemd notifications of a process, over real sockets."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest
from service_manager import NotifySocket, probe
from support import WATCHDOG, eventually

from engine.errors import RefusedError
from engine.runtime import health as health_module
from engine.runtime import probe_server
from engine.runtime.health import Health
from engine.runtime.probe_server import CONNECTIONS_MAX, ProbeServer
from engine.runtime.systemd import SystemdNotifier


@pytest.fixture
def health() -> Health:
    return Health("loading")


@pytest.fixture
def server(health: Health) -> Iterator[ProbeServer]:
    with closing(ProbeServer(("127.0.0.1", 0), health)) as started:
        yield started


def connect(server: ProbeServer) -> socket.socket:
    host, port = server.address.split(":")
    return socket.create_connection((host, int(port)), WATCHDOG)


def test_probes_follow_the_reports_of_the_loop(
    server: ProbeServer, health: Health, monkeypatch: pytest.MonkeyPatch
) -> None:
    def probes_at(now: float) -> list[tuple[int, str]]:
        monkeypatch.setattr(health_module, "monotonic", lambda: now)
        return [probe(server.address, "/health"), probe(server.address, "/ready?verbose")]

    assert probes_at(1000) == [(200, "ok"), (503, "loading")]
    health.report(False, "no leader")
    assert probes_at(1001) == [(200, "ok"), (503, "no leader")]
    health.report(True, "ready: leader")
    assert probes_at(1002) == [(200, "ok"), (200, "ready: leader")]
    assert probes_at(1005) == [(200, "ok"), (503, "event loop blocked for 4 s")]
    assert probes_at(1012) == [(503, "event loop blocked for 11 s")] * 2
    health.suspend("stopping")
    assert probes_at(2000) == [(200, "ok"), (503, "stopping")]


@pytest.mark.parametrize(
    ("request_bytes", "code", "ending"),
    [
        (b"GET /health HTTP/1.0\n\n", 200, b"\r\n\r\nok\n"),
        (b"HEAD /ready HTTP/1.1\r\nHost: a\r\n\r\n", 503, b"\r\n\r\n"),
        (b"GET /../member HTTP/1.1\r\n\r\n", 404, b"/health and /ready.\n"),
        (b"POST /health HTTP/1.1\r\n\r\n", 405, b"allowed.\n"),
        (b"\x16\x03\xff\x00\r\n\r\n", 400, b"bytes.\n"),
        (b"\n\n", 400, b"bytes.\n"),
        (b"GET /health HTTP/1.1\r\nA: ".ljust(8193, b"a"), 400, b"bytes.\n"),
    ],
    ids=["bare newlines", "head", "path", "method", "binary", "empty", "long"],
)
def test_request_gets_its_response(
    server: ProbeServer, request_bytes: bytes, code: int, ending: bytes
) -> None:
    with connect(server) as client, client.makefile("rb") as reader:
        client.sendall(request_bytes)
        response = reader.read()
    assert response.startswith(b"HTTP/1.1 %d " % code)
    assert response.endswith(ending)


def test_idle_connections_neither_block_probes_nor_use_up_descriptors(
    server: ProbeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe_server, "REQUEST_SECONDS", 3600)
    before, count = psutil.Process().num_fds(), 4 * CONNECTIONS_MAX
    with ExitStack() as clients:
        for _ in range(count):
            clients.enter_context(connect(server)).sendall(b"GET /he")
        assert probe(server.address, "/health") == (200, "ok")
        assert psutil.Process().num_fds() - before - count <= CONNECTIONS_MAX


@pytest.mark.parametrize("sends", [False, True], ids=["silent", "trickling"])
def test_slow_client_is_disconnected(
    server: ProbeServer, sends: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe_server, "REQUEST_SECONDS", 0.05)

    def is_closed() -> bool:
        with suppress(BlockingIOError):
            try:
                client.send(b"a" * sends)
                return client.recv(1) == b""
            except ConnectionError:
                return True
        return False

    with connect(server) as client:
        client.setblocking(False)
        eventually(is_closed, description="the end of the connection")


def test_port_in_use_is_refused(server: ProbeServer, health: Health) -> None:
    port = int(server.address.split(":")[1])
    with pytest.raises(RefusedError, match=f"Health probes cannot be served at {server.address}"):
        ProbeServer(("127.0.0.1", port), health)


# --- systemd -------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["notify", ""], ids=["path", "abstract"])
def test_systemd_is_notified_from_start_to_stop(
    path: str, health: Health, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(health_module, "monotonic", lambda: 0.0)
    monkeypatch.setenv("WATCHDOG_USEC", "40000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))
    with NotifySocket(path) as manager:
        monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
        with SystemdNotifier(health) as systemd:
            manager.wait_for("EXTEND_TIMEOUT_USEC=", 3)
            assert {"STATUS=loading", "WATCHDOG=1"} <= set(manager.fields())
            systemd.ready()
            manager.wait_for("READY=1")
            health.report(False, "no leader")
            manager.wait_for("STATUS=no leader")
            manager.clear()
            manager.wait_for("WATCHDOG=1", 3)
            assert not [field for field in manager.fields() if field.startswith("EXTEND")]
            systemd.stopping()
            manager.wait_for("STOPPING=1")


def test_watchdog_of_another_process_is_not_fed(
    health: Health, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "40000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getppid()))
    with NotifySocket() as manager:
        monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
        with SystemdNotifier(health):
            manager.wait_for("STATUS=loading")
        assert "WATCHDOG=1" not in manager.fields()


def test_missing_socket_is_logged_once(
    health: Health,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "missing"))
    with SystemdNotifier(health) as systemd:
        pass
    systemd.ready()
    assert capfd.readouterr().err.count(" WARNING systemd cannot be notified") == 1
