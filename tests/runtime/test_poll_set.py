"""`PollSet` behaves like the poller of this system, which on Linux is epoll."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from select import POLLIN, POLLOUT, poll

import pytest
from support import WATCHDOG, eventually

from engine.runtime.poll_set import PollSet
from engine.runtime.system import new_poller


@pytest.fixture(params=[PollSet, new_poller])
def poller(request: pytest.FixtureRequest) -> Iterator[PollSet]:
    with closing(request.param()) as created:
        yield created


def is_readable(poller: PollSet, seconds: float = WATCHDOG) -> bool:
    outer = poll()
    outer.register(poller.fileno(), POLLIN)
    return bool(outer.poll(seconds * 1000))


def test_descriptor_is_readable_while_there_are_events(poller: PollSet) -> None:
    near, far = socket.socketpair()
    with near, far:
        poller.register(fd := near.fileno(), POLLIN)
        for _ in range(100):
            far.send(b"!")
            for _ in range(2):
                assert is_readable(poller)
                assert poller.poll(0) == [(fd, POLLIN)]
            near.recv(1)
            eventually(lambda: not poller.poll(0) and not is_readable(poller, 0))
            poller.modify(fd, POLLOUT)
            assert is_readable(poller)
            assert poller.poll(0) == [(fd, POLLOUT)]
            poller.modify(fd, POLLIN)
            assert not poller.poll(0)


def test_removed_and_closed_descriptors_have_no_events(poller: PollSet) -> None:
    near, far = socket.socketpair()
    with near, far:
        for end in (near, far):
            poller.register(end.fileno(), POLLOUT)
        poller.unregister(near.fileno())
        far.close()
        assert not poller.poll(0)
