"""Substitute for `select.epoll` on systems without it. It uses `poll`, so each call costs more as
the number of descriptors grows."""

from __future__ import annotations

import select
import signal
import socket
from contextlib import suppress
from threading import Thread

_READ_BYTES = 1 << 16


class PollSet:
    """Level-triggered set of descriptors with the methods of `select.epoll`, for one thread."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}
        self._poll = select.poll()
        self._watcher: _Watcher | None = None

    def register(self, fd: int, mask: int, /) -> None:
        self._masks[fd] = mask
        self._poll.register(fd, mask)
        if self._watcher:
            self._watcher.watch()

    modify = register

    def unregister(self, fd: int, /) -> None:
        if self._masks.pop(fd, None) is not None:
            self._poll.unregister(fd)
            if self._watcher:
                self._watcher.watch()

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        """Return (descriptor, events) for every descriptor that is ready, and unregister
        descriptors that were closed.

        `maxevents` is ignored, because a limit would always leave out the same descriptors.
        """
        events = self._poll.poll(None if timeout is None else timeout * 1000)
        if self._watcher and not events:
            self._watcher.reset()
        for fd, mask in events:
            if mask & select.POLLNVAL:
                self.unregister(fd)
        return [event for event in events if event[0] in self._masks]

    def fileno(self) -> int:
        """Return a descriptor for waiting on the whole set, as epoll has one. It becomes readable
        at an event, and stays readable until a call of `poll` finds no event."""
        self._watcher = self._watcher or _Watcher(self._masks)
        return self._watcher.socket.fileno()

    def close(self) -> None:
        if self._watcher:
            self._watcher.close()
            self._watcher = None


class _Watcher:
    """Thread behind `PollSet.fileno`: it makes `socket` readable at the next event of the
    descriptors.

    It then sleeps until `watch` is called, so it costs nothing while the descriptors stay busy.
    """

    def __init__(self, masks: dict[int, int]) -> None:
        self.socket, theirs = socket.socketpair()
        self.socket.setblocking(False)
        theirs.setblocking(True)
        self._thread = Thread(target=_notify, args=(theirs, masks), name="poll", daemon=True)
        self._thread.start()
        self.watch()

    def watch(self) -> None:
        """Wake the thread, so that it waits for the next event of the descriptors that are
        registered now."""
        with suppress(BlockingIOError):  # it has enough requests
            self.socket.send(b"!")

    def reset(self) -> None:
        """Make `socket` unreadable until the next event."""
        with suppress(BlockingIOError):  # the thread is still waiting for one
            self.socket.recv(_READ_BYTES)
            self.watch()

    def close(self) -> None:
        self.socket.shutdown(socket.SHUT_RDWR)  # a forked process may have a copy
        self.socket.close()
        self._thread.join()


def _notify(channel: socket.socket, masks: dict[int, int]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    with channel, suppress(ConnectionError):
        while channel.recv(_READ_BYTES):
            poll = select.poll()
            for fd, mask in (masks | {channel.fileno(): select.POLLIN}).items():
                poll.register(fd, mask)
            if any(fd != channel.fileno() for fd, _ in poll.poll()):
                channel.send(b"!")
