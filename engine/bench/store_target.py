"""Interface between the load generator and the server that it loads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from time import monotonic_ns

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.kernels.load import Clients, Selector
from engine.sansio import SECOND, Nanos

WAIT_MAX: Nanos = SECOND // 20
"""Longest time for one wait on the sockets, so that timeouts and signals are noticed soon."""


class Target(Closeable, ABC):
    """A server to which the load generator sends requests. `name` appears in messages, so it must
    not contain a password."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.error: EngineError | None = None
        """The first error of a request in the current measurement, or None. Other requests may
        still be outstanding when it is set."""
        self.retried = 0
        self.selector = Selector()

    @abstractmethod
    def connected(self, connections: int, value: bytes) -> AbstractContextManager[None]:
        """Return a context manager that keeps `connections` connections to the server open for one
        measurement. Writes in that measurement store `value`."""

    @abstractmethod
    def exchange(
        self, clients: Clients, due: list[int], now: Nanos, wake_at: Nanos | None
    ) -> list[int]:
        """Send one request for each client whose number is in `due`, and wait for answers until
        `wake_at` at most. Return the numbers of the clients whose requests have ended."""

    @abstractmethod
    def remove(self, prefix: str, count: int) -> None:
        """Delete the first `count` keys of the benchmark that has this prefix."""

    def close(self) -> None:
        """Release the resources that stay open from one measurement to the next."""

    def _handle_input(self, wake_at: Nanos | None) -> None:
        self.selector.wait(WAIT_MAX if wake_at is None else min(wake_at - monotonic_ns(), WAIT_MAX))
