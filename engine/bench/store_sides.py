"""The two servers of a comparison: each is a user's own, or a build with a new store each round."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from engine.bench.stopwatch import pin_processes
from engine.bench.store_builds import Build
from engine.bench.store_cpu import StoreMeter
from engine.bench.store_engine import StoreTarget
from engine.bench.store_load import LoadGenerator


class Side(ABC):
    """A server that is compared with another. `name` appears in the report."""

    def __init__(self, name: str) -> None:
        self.name = name

    @abstractmethod
    def start(self) -> None:
        """Begin to prepare the next round, without waiting."""

    @abstractmethod
    def serving(self, core: int | None) -> AbstractContextManager[LoadGenerator]:
        """Return a context manager with the load generator for one round. A temporary store is
        restricted to `core`, unless that is None."""


class OwnServer(Side):
    """A user's store or Redis server. It is only sent requests."""

    def __init__(self, name: str, generator: LoadGenerator) -> None:
        super().__init__(name)
        self._generator = generator

    def start(self) -> None:
        """Do nothing: the server is running."""

    def serving(self, core: int | None) -> AbstractContextManager[LoadGenerator]:
        return nullcontext(self._generator)


class FreshStores(Side):
    """Temporary stores of one build; `options` are arguments of `TemporaryStore`.

    Each round gets new processes. Two stores of one build differ by some percent for as long as
    they run, and more rounds on the same two would only confirm that difference.
    """

    def __init__(
        self, name: str, build: Build, options: dict[str, Any], keys: int, timeout: float
    ) -> None:
        super().__init__(name)
        self._build, self._options, self._keys, self._timeout = build, options, keys, timeout

    def start(self) -> None:
        self._build.request_store(**self._options)

    @contextmanager
    def serving(self, core: int | None) -> Iterator[LoadGenerator]:
        cluster, pids = self._build.await_store()
        if core is not None:
            pin_processes(pids, core)
        with (
            StoreTarget(cluster, timeout=self._timeout) as target,
            StoreMeter(cluster, timeout=self._timeout) as meter,
        ):
            target.name = self.name
            yield LoadGenerator(target, self._keys, meter=meter)
        self._build.remove_store()
