"""Adapter of this project's primary/backup store for the lab's tests: processes, all links proxied.

Clerks run in the test's process. Each participant has a name, which also identifies its end of a
link.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from forking import shared_keeper
from support import WATCHDOG

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.labs.primary_backup.client import Store
from engine.labs.views.client import Views
from engine.labs.views.messages import PING_INTERVAL
from engine.sansio import SECOND
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.simulator.message_faults import LABS_2012, NO_FAULTS

SERVERS = ("s1", "s2", "s3")


class OurClerk:
    """`Store` with the return values of the labs' clerks."""

    def __init__(self, store: Store) -> None:
        self.store = store

    def get(self, key: str) -> str:
        with _answered():
            return self.store.get(key) or ""

    def put(self, key: str, value: str) -> None:
        with _answered():
            self.store.put(key, value)

    def append(self, key: str, value: str) -> None:
        with _answered():
            self.store.append(key, value)


@contextmanager
def _answered() -> Iterator[None]:
    try:
        yield
    except (OutcomeUnknown, ConnectionFailed) as error:
        raise TimeoutError(str(error)) from error


class OurServers:
    """Implementation of `test_pbservice.Servers`. Additional tests use `cluster`."""

    interval = PING_INTERVAL / SECOND

    def __init__(self, cluster: Cluster, views: Views) -> None:
        self.cluster, self._views = cluster, views

    # --- servers ---------------------------------------------------------------------------------

    def start(self, name: str, *, kill_at: Sequence[str] = ()) -> None:
        views = self.cluster.address("views")
        self.cluster.start(name, "pb", "serve", "--cluster", views, kill_at=kill_at)

    def kill(self, name: str) -> None:
        self.cluster.kill(name)

    def pause(self, name: str) -> None:
        self.cluster.pause(name)

    def resume(self, name: str) -> None:
        self.cluster.resume(name)

    def view(self) -> tuple[int, str, str]:
        view = self._views.get()
        name_of = self.cluster.name_of
        return view.number, name_of(view.primary), name_of(view.backup)

    # --- clients ---------------------------------------------------------------------------------

    @contextmanager
    def clerk(self, name: str, patience_seconds: float = WATCHDOG) -> Iterator[OurClerk]:
        views, via = self.cluster.address("views"), self.cluster.via(name)
        with Store(views, timeout=patience_seconds, via=via) as store:
            yield OurClerk(store)

    # --- links -----------------------------------------------------------------------------------

    def unreliable(self, name: str, on: bool = True) -> None:
        self.cluster.proxy.set_message_faults("*", name, LABS_2012 if on else NO_FAULTS)

    def cut(self, source: str, destination: str) -> None:
        # requests where it dialed, and responses where it accepted
        self.cluster.proxy.cut(source, destination, "request")
        self.cluster.proxy.cut(destination, source, "reply")

    def heal(self) -> None:
        self.cluster.proxy.heal()

    def delay(self, name: str, seconds: float) -> None:
        self.cluster.proxy.delay("*", name, "request", seconds)

    def requests(self, source: str, destination: str) -> int:
        return self.cluster.proxy.total(source, destination).requests_delivered


@contextmanager
def make(folder: Path, seed: int, program: str = "engine_cmd.main") -> Iterator[OurServers]:
    """Factory: see `conftest.lab`. `program` runs the view service."""
    with Cluster(folder, seed=seed, keeper=shared_keeper()) as cluster:
        for name in ("views", *SERVERS):
            cluster.address(name)
        via = cluster.via("tester", ["views"])
        with Views(cluster.address("views"), timeout=WATCHDOG, via=via) as views:
            cluster.start("views", "view", "serve", program=program)
            yield OurServers(cluster, views)
