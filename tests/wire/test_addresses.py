"""Addresses where a server may listen, and those that are refused."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import pytest
from support import needs_linux

from engine.errors import RefusedError, UsageError
from engine.wire.addresses import IPC_PATH_MAX, check_dial, check_listen, private_address
from engine.wire.endpoint import Dialer, Listener


@pytest.fixture
def private(tmp_path: Path) -> Path:
    folder = tmp_path / "p"
    folder.mkdir(0o700)
    return folder


def test_private_address_is_short_and_owner_only() -> None:
    address = private_address()
    folder = os.path.dirname(address.removeprefix("ipc://"))
    try:
        assert os.stat(folder).st_mode & 0o777 == 0o700
        assert len(os.fsencode(address)) - len("ipc://") <= IPC_PATH_MAX
        check_listen(address, None)
    finally:
        os.rmdir(folder)


@pytest.mark.parametrize("is_relative", [False, True])
def test_private_directory_has_room_for_other_sockets(is_relative, monkeypatch) -> None:
    base, used = Path(os.environ["TMPDIR"]), set()
    monkeypatch.chdir(base)
    for length in range(1, IPC_PATH_MAX):
        (root := base / ("x" * length)).mkdir()
        monkeypatch.setenv("TMPDIR", root.name if is_relative else str(root))
        folder = Path(private_address().removeprefix("ipc://")).parent
        folder.rmdir()
        root.rmdir()
        assert folder.is_absolute()
        assert len(str(folder / "100.admin")) <= IPC_PATH_MAX
        used.add(folder.parent == root)
    assert used == {False, True}


def test_too_long_tmpdir_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deep = tmp_path / ("x" * 100)
    deep.mkdir()
    monkeypatch.setenv("TMPDIR", str(deep))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    address = private_address()
    os.rmdir(os.path.dirname(address.removeprefix("ipc://")))
    assert not address.startswith(f"ipc://{deep}")


def test_non_utf8_path_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """ZeroMQ needs UTF-8: such a TMPDIR is skipped, and such an address is refused."""
    odd = os.fsencode(tmp_path) + b"/caf\xe9"
    if sys.platform != "darwin":  # macOS refuses such names
        os.mkdir(odd, 0o700)
    monkeypatch.setenv("TMPDIR", os.fsdecode(odd))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    address = private_address()
    os.rmdir(os.path.dirname(address.removeprefix("ipc://")))
    assert "caf" not in address
    address = f"ipc://{os.fsdecode(odd)}/s"
    with pytest.raises(RefusedError, match=r"udce9.*is not UTF-8") as caught:
        Listener(address)
    assert str(caught.value).isascii()
    with pytest.raises(RefusedError, match="is not UTF-8"):
        Dialer(address, role="worker")


@pytest.mark.parametrize(
    "address",
    [
        "tcp://0.0.0.0:1",
        "tcp://*:1",
        "tcp://192.0.2.1:80",
        "tcp://localhost.example.org:80",
        "tcp://[::1]:80",
        "udp://127.0.0.1:1",
        "inproc://x",
        "127.0.0.1:80",
        "tcp://127.0.0.1.example.org:80",
        "",
    ],
)
def test_remote_address_without_keys_is_rejected(address: str) -> None:
    for check in (check_listen, check_dial):
        with pytest.raises(RefusedError, match="not on this machine's loopback"):
            check(address, "token")


@pytest.mark.parametrize("port", ["", "x", "0", "65536", "-1", "1;x", "١"])
def test_invalid_port_is_rejected(port: str) -> None:
    with pytest.raises(UsageError, match="port"):
        check_dial(f"tcp://127.0.0.1:{port}", "token")


def test_loopback_without_token_is_rejected() -> None:
    check_listen("tcp://127.0.0.1:*", "token")
    check_dial("tcp://127.0.0.1:5555", "token")
    with pytest.raises(RefusedError, match="token"):
        check_listen("tcp://127.0.0.1:5555", None)
    with pytest.raises(UsageError, match="no port"):
        check_dial("tcp://127.0.0.1:*", "token")


def test_socket_path_length_is_limited(private: Path) -> None:
    with pytest.raises(UsageError, match="bytes"):
        check_dial("ipc://" + "x" * (IPC_PATH_MAX + 1), None)
    with pytest.raises(UsageError):
        check_dial("ipc://", None)
    check_dial("ipc://" + "x" * IPC_PATH_MAX, None)


@pytest.mark.parametrize("name", ["@", "@engine", "@/tmp/engine/s"])
def test_abstract_socket_is_rejected(name: str) -> None:
    """Abstract sockets have no permissions: any user could connect, or listen there first."""
    address = f"ipc://{name}"
    for use in (Listener, lambda address: Dialer(address, role="worker")):
        with pytest.raises(RefusedError, match=r"open to every user.*use ipc:///PATH"):
            use(address)


def test_relative_path_with_at_sign_is_accepted(
    private: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(private)
    check_listen("ipc://./@s", None)


@pytest.mark.parametrize("mode", [0o701, 0o755])
def test_directory_open_to_others_is_rejected(private: Path, mode: int) -> None:
    private.chmod(mode)
    with pytest.raises(RefusedError, match="mode 0700"):
        check_listen(f"ipc://{private}/s", None)


def test_missing_directory_is_rejected(private: Path) -> None:
    with pytest.raises(UsageError, match="No such file"):
        check_listen(f"ipc://{private}/none/s", None)


@needs_linux
def test_only_stale_socket_file_is_replaced(private: Path) -> None:
    path = private / "s"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()
        with pytest.raises(RefusedError, match=rf"Process {os.getpid()} .* listens at"):
            check_listen(f"ipc://{path}", None)
        assert path.exists()
    check_listen(f"ipc://{path}", None)
    assert not path.exists()
    path.write_text("precious")
    with pytest.raises(RefusedError, match="not a socket"):
        check_listen(f"ipc://{path}", None)
    assert path.read_text() == "precious"


def test_symlinked_directory_is_rejected(private: Path) -> None:
    """The link may point to another directory by the time clients connect."""
    link = private.parent / f"{private.name}-link"
    link.symlink_to(private)
    try:
        with pytest.raises(RefusedError, match="symbolic link"):
            check_listen(f"ipc://{link}/s", None)
    finally:
        link.unlink()
