"""Listening sockets: connection limits, and the file of an ipc socket."""

from __future__ import annotations

import os
import resource
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from curve_keys import KeyFolders, poll_until
from support import WATCHDOG, eventually, needs_linux

from engine.errors import ConnectionFailed, RefusedError
from engine.wire import listening_socket, token_auth
from engine.wire.endpoint import Dialer, Listener, ReconnectingDialer

Connect = Callable[[Listener, int], ReconnectingDialer]
LIMIT = 96
CROWD = 300
SERVER = """
import sys
from engine.wire.endpoint import Listener
token = sys.argv[2] or None
ends = [Listener(sys.argv[1], token=token, roles=(role,)) for role in ("client", "admin")]
print(*[end.address for end in ends], flush=True)
sys.stdin.readline()
while True:
    for end in ends:
        end.poll(1000, 1 << 20)
    if ends[0].links:
        print(ends[0].counts["refused_full"], ends[1].counts["refused"], flush=True)
        sys.stdin.readline()
        break
for end in ends:
    end.close()
"""


class Server:
    """A process with an endpoint for clients and one for operators, and few descriptors. Its loop
    does nothing until `go`, and ends when a client is linked."""

    def __init__(self, address: str, token: str = "") -> None:
        command = [sys.executable, "-c", SERVER, address, token]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
        self.clients, self.admin = self.read().split()
        self.limit(LIMIT)

    def read(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def go(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def descriptors(self) -> set[int]:
        return set(map(int, os.listdir(f"/proc/{self.process.pid}/fd")))

    def fill(self) -> None:
        """Use up the descriptors: a connection gets the lowest free one, of which a share is
        reserved."""
        used = self.descriptors()
        self.limit(next(number for number in range(LIMIT) if number not in used) + 1)

    def limit(self, descriptors: int) -> None:
        _, hard = resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE, (descriptors, hard))

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def start() -> Iterator[Callable[..., Server]]:
    servers: list[Server] = []

    def started(*arguments: str) -> Server:
        servers.append(Server(*arguments))
        return servers[-1]

    yield started
    for server in servers:
        server.close()
        for address in (server.clients, server.admin):
            shutil.rmtree(os.path.dirname(address.removeprefix("ipc://")), ignore_errors=True)


def connect_raw(address: str) -> tuple[socket.socket, bool]:
    """Return a connection, and whether it was accepted: then ZeroMQ sends ten bytes and waits."""
    if address.startswith("ipc://"):
        made = socket.socket(socket.AF_UNIX)
        made.settimeout(WATCHDOG)
        made.connect(address.removeprefix("ipc://"))
    else:
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        made = socket.create_connection((host, int(port)), WATCHDOG)
    return made, len(made.recv(4096)) == 10


@needs_linux
def test_too_many_connections_do_not_stop_server(start: Callable[..., Server]) -> None:
    """The loop is stopped meanwhile, and its limit is lowered below the number of open files."""
    server = start("ipc://*")
    alone = len(server.descriptors())
    connections = [connect_raw(server.clients) for _ in range(CROWD)]
    accepted = [made for made, inside in connections if inside]
    assert 16 < len(accepted) < LIMIT * 3 // 4
    operator, inside = connect_raw(server.admin)
    assert inside, "no room is left for operators"
    server.limit(alone)
    late = [connect_raw(address) for address in (server.clients, server.admin) * 3]
    assert not any(inside for _, inside in late)
    assert server.process.poll() is None
    server.limit(LIMIT)
    for made in (operator, *(made for made, _ in (*connections, *late))):
        made.close()
    server.go()
    eventually(lambda: gets_a_link(server.clients))  # as soon as the others have disconnected
    assert int(server.read().split()[0]) >= CROWD - len(accepted) + 3


@needs_linux
def test_two_endpoints_do_not_take_each_others_reserve(start: Callable[..., Server]) -> None:
    """A client that is refused connects to the other endpoint while the reserve is in use."""
    server = start("ipc://*")
    server.limit(len(server.descriptors()))
    for address in (server.clients, server.admin) * 3000:
        made, inside = connect_raw(address)
        made.close()
        assert not inside


def gets_a_link(address: str) -> bool:
    with Dialer(address, role="client") as dialer:
        try:
            return dialer.connect(WATCHDOG).role == "client"
        except RefusedError:
            return False


@pytest.mark.parametrize("kind", ["ipc", "token", "keys"])
@needs_linux
def test_refused_client_reports_reason(
    kind: str, start: Callable[..., Server], tmp_path: Path
) -> None:
    """The client connects as soon as there is space."""
    address, token, proof = "ipc://*", "", None
    if kind == "token":
        address, token = "tcp://127.0.0.1:*", str(tmp_path / "token")
        token_auth.make_token(token)
        proof = token
    elif kind == "keys":
        people = KeyFolders(tmp_path)
        people.create("n1", "client")
        people.allow("n1", n1="replica", client="client")
        people.allow("client", n1="replica", client="client")
        address, token, proof = "tcp://127.0.0.1:*", people.path("n1"), people.path("client")
    server = start(address, token)

    def refusal() -> str:
        """Return the reason, or "" if it was not refused, since the server still closes files from
        its start."""
        server.fill()
        with Dialer(server.clients, role="client", token=proof) as dialer:
            try:
                dialer.connect(1.0)
            except RefusedError as error:
                return str(error)
            except ConnectionFailed:
                return ""
        pytest.fail("its loop does nothing")

    why = eventually(refusal)
    assert "has reached its connection limit" in why
    assert "ulimit -n" in why
    outgoing = ReconnectingDialer(server.clients, role="client", token=proof)
    try:

        def refused() -> bool:
            server.fill()
            return str(outgoing.last_error) == why

        poll_until(outgoing, refused)
        server.limit(LIMIT)
        server.go()
        poll_until(outgoing, lambda: outgoing.link)
        assert outgoing.last_error is None
    finally:
        outgoing.close()


# --- the file of a socket ------------------------------------------------------------------------


@pytest.fixture
def folder() -> Iterator[Path]:
    made = Path(os.environ["TMPDIR"]) / "sockets"
    made.mkdir(0o700)
    yield made
    shutil.rmtree(made, ignore_errors=True)


@pytest.fixture
def gets_in() -> Iterator[Callable[[Listener, int], ReconnectingDialer]]:
    """Return whether a new worker can connect."""
    made: list[ReconnectingDialer] = []

    def connect(listener: Listener, node: int) -> ReconnectingDialer:
        outgoing = ReconnectingDialer(listener.address, role="worker", node=node)
        made.append(outgoing)

        def there() -> bool:
            listener.poll(100, 1 << 20)
            outgoing.poll()
            return outgoing.link is not None

        eventually(there, description="a link")
        return outgoing

    yield connect
    for outgoing in made:
        outgoing.close()


def test_removed_socket_files_are_recreated(
    folder: Path, gets_in: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two servers share one folder; existing connections continue."""
    monkeypatch.setattr(listening_socket, "CHECK_SECONDS", 0)
    with Listener(f"ipc://{folder}/a") as one, Listener(f"ipc://{folder}/b") as other:
        before = gets_in(one, 1)
        for removal in (1, 2):
            shutil.rmtree(folder)
            for listener in (one, other):
                listener.check_socket()
                assert f"(removal {removal})" in listener.warning
                gets_in(listener, 1 + removal)
        assert folder.stat().st_mode & 0o777 == 0o700
        assert before.poll() == []
        assert before.link is not None
    assert list(folder.iterdir()) == []


@needs_linux
def test_socket_file_of_another_server_is_kept(
    folder: Path, gets_in: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listening_socket, "CHECK_SECONDS", 0)
    monkeypatch.setattr(listening_socket, "RETRY_SECONDS", 0)
    address = f"ipc://{folder}/a"
    with Listener(address) as first:
        (folder / "a").unlink()
        with Listener(address) as second:
            first.check_socket()
            assert "cannot be created again: Process" in first.warning
            gets_in(second, 1)
            first.close()
            gets_in(second, 2)


def test_folder_open_to_others_is_rejected(
    folder: Path, gets_in: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listening_socket, "CHECK_SECONDS", 0)
    monkeypatch.setattr(listening_socket, "RETRY_SECONDS", 0)
    with Listener(f"ipc://{folder}/a") as listener:
        shutil.rmtree(folder)
        folder.mkdir()
        folder.chmod(0o755)
        listener.check_socket()
        assert "open to other users" in listener.warning
        assert list(folder.iterdir()) == []
        folder.chmod(0o700)
        listener.check_socket()
        gets_in(listener, 1)


def test_socket_files_are_touched_regularly(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cleanup programs remove files by age."""
    monkeypatch.setattr(listening_socket, "CHECK_SECONDS", 0)
    monkeypatch.setattr(listening_socket, "TOUCH_SECONDS", 0)
    with Listener(f"ipc://{folder}/a") as listener:
        for path in (folder / "a", folder):
            os.utime(path, (1, 1))
        listener.check_socket()
        assert min((folder / "a").stat().st_mtime, folder.stat().st_mtime) > 1
        assert listener.warning == ""
