"""Tests of the connection limit for libzmq's sockets (`ext/io/accept.pyx`)."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq
from support import WATCHDOG, needs_linux

from engine.kernels.accept import ConnectionLimit, install

ALL = {"reserve_divisor": 1, "reserve_max": 1 << 30}
"""Limit that reserves all descriptors, whatever the limit of the process is."""


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    path = Path(os.environ["TMPDIR"]) / "accept"
    with socket.socket(socket.AF_UNIX) as made, zmq.Context() as context:
        made.setblocking(False)
        made.bind(str(path))
        made.listen(8)
        with context.socket(zmq.ROUTER) as router:
            router.setsockopt(zmq.LINGER, 0)
            router.setsockopt(zmq.USE_FD, os.dup(made.fileno()))
            router.bind(f"ipc://{path}")
            yield made
    path.unlink()


def answer(listening: socket.socket) -> bytes:
    """Return the first bytes that a new connection receives: ten if it was accepted."""
    with socket.socket(socket.AF_UNIX) as made:
        made.settimeout(WATCHDOG)
        made.connect(listening.getsockname())
        return made.recv(100)


def number(listening: socket.socket) -> int:
    """Return libzmq's descriptor of the socket, which is the newest copy."""
    inode = os.fstat(listening.fileno()).st_ino
    same = [int(fd) for fd in os.listdir("/proc/self/fd") if _inode(fd) == inode]
    return next(fd for fd in same if fd != listening.fileno())


def _inode(fd: str) -> int:
    try:
        return os.fstat(int(fd)).st_ino
    except OSError:
        return -1  # that of the directory listing itself


@needs_linux
def test_connections_beyond_the_limit_are_refused(listening: socket.socket) -> None:
    assert install()
    assert len(answer(listening)) == 10
    quota = ConnectionLimit(number(listening), **ALL, reject_message=b"full")
    assert [answer(listening) for _ in range(20)] == [b"full"] * 20
    assert quota.refused == 20
    quota.close()
    quota.close()
    assert len(answer(listening)) == 10
    assert quota.refused == 20


@needs_linux
def test_other_sockets_are_not_limited(listening: socket.socket) -> None:
    quotas = [ConnectionLimit(100_000 + n, **ALL, reject_message=b"") for n in range(100)]
    assert len(answer(listening)) == 10
    assert {quota.refused for quota in quotas} == {0}


@pytest.mark.parametrize(
    "wrong",
    [{"reserve_divisor": 0}, {"reserve_max": -1}, {"reject_message": bytes(129)}],
    ids=["reserve_divisor", "reserve_max", "size"],
)
def test_invalid_limits_are_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="invalid connection limit"):
        ConnectionLimit(
            5, **({"reserve_divisor": 4, "reserve_max": 1, "reject_message": b""} | wrong)
        )  # type: ignore[arg-type]
