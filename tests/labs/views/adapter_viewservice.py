"""Adapter of this project's view service for its lab's tests: one process, and proxied clerks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from forking import shared_keeper
from support import WATCHDOG

from engine.labs.views.client import View, Views
from engine.labs.views.messages import PING_INTERVAL
from engine.labs.views.view_service import DEAD_AFTER_PINGS
from engine.sansio import SECOND
from engine.testing.chaos.process_cluster import Cluster

SERVICE = "views"


class Clerk:
    """A server that pings on command. The service identifies it by its name."""

    def __init__(self, name: str, views: Views) -> None:
        self.name, self._views = name, views

    def ping(self, number: int) -> tuple[int, str, str]:
        return _view_tuple(self._views.ping(self.name, number))

    def get(self) -> tuple[int, str, str]:
        return _view_tuple(self._views.get())


class Servers:
    """Implementation of `test_viewservice.ViewServers` and `AttackedViewServers`."""

    interval = PING_INTERVAL / SECOND
    dead_pings = DEAD_AFTER_PINGS
    promotes_only_who_pinged_the_view = True

    def __init__(self, cluster: Cluster, stack: ExitStack, program: str) -> None:
        self.cluster, self._stack = cluster, stack
        self._address = cluster.address(SERVICE)
        cluster.start(SERVICE, "view", "serve", program=program)

    def clerk(self, name: str) -> Clerk:
        via = self.cluster.via(name, [SERVICE])
        views = Views(self._address, timeout=WATCHDOG, via=via, role="server")
        return Clerk(name, self._stack.enter_context(views))

    # --- beyond the lab --------------------------------------------------------------------------

    def cut(self, name: str) -> None:
        self.cluster.proxy.cut(name, SERVICE)

    def heal(self, name: str) -> None:
        self.cluster.proxy.heal(name, SERVICE)

    def stop(self) -> None:
        self.cluster.pause(SERVICE)

    def wake(self) -> None:
        self.cluster.resume(SERVICE)


def _view_tuple(view: View) -> tuple[int, str, str]:
    return view.number, view.primary, view.backup


@contextmanager
def make(folder: Path, seed: int, program: str = "engine_cmd.main") -> Iterator[Servers]:
    """Factory: see `conftest.lab`."""
    with (
        Cluster(folder, seed=seed, keeper=shared_keeper()) as cluster,
        ExitStack() as stack,
    ):
        yield Servers(cluster, stack, program)
