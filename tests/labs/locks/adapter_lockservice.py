"""Adapter of this project's lock service for the lab's tests: two processes, all links proxied."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from forking import shared_keeper
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, EngineError
from engine.labs.locks.client import Locks
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.simulator.message_faults import LABRPC_UNRELIABLE

PRIMARY, BACKUP = "primary", "backup"


class Clerk:
    """Client with the method names of the lab."""

    def __init__(self, name: str, locks: Locks) -> None:
        self.name, self._locks = name, locks

    def lock(self, name: str) -> bool:
        return self._locks.acquire(name)

    def unlock(self, name: str) -> bool:
        return self._locks.release(name)


class Servers:
    """Implementation of `test_lockservice.LockServers` and `AttackedLockServers`.

    The servers start with the first clerk, so that a crash point can be chosen before.
    """

    def __init__(self, cluster: Cluster, stack: ExitStack, program: str) -> None:
        self.cluster, self._stack, self._program = cluster, stack, program
        self._addresses = [cluster.address(PRIMARY), cluster.address(BACKUP)]
        self._clerks = 0
        self._point: list[str] = []
        self._bad_weather = False

    def clerk(self) -> Clerk:
        if not self._clerks:
            self._start()
        self._clerks += 1
        name = f"clerk-{self._clerks}"
        via = self.cluster.via(name, (PRIMARY, BACKUP))
        locks = Locks(self._addresses, timeout=WATCHDOG, via=via)
        clerk = Clerk(name, self._stack.enter_context(locks))
        if not self._bad_weather:
            # A client that never reached the primary waits long for it, since it may still be
            # starting.
            clerk.unlock("unused")
        return clerk

    def kill_primary(self) -> None:
        self.cluster.kill(PRIMARY)

    def kill_backup(self) -> None:
        self.cluster.kill(BACKUP)

    def dying(self, clerk: Clerk, silence: float) -> threading.Event:
        self.cluster.proxy.drop_reply(clerk.name, PRIMARY, hide_exit_seconds=silence)
        dead = threading.Event()
        self._stack.enter_context(_killer(self.cluster, dead))
        return dead

    # --- beyond the lab --------------------------------------------------------------------------

    def bad_weather(self) -> None:
        self._bad_weather = True
        self.cluster.proxy.set_message_faults("*", "*", LABRPC_UNRELIABLE)

    def lost_in_bad_weather(self) -> int:
        return self.cluster.proxy.total().lost

    def dies_by_itself(self, point: str) -> None:
        assert not self._clerks, "the primary runs already"
        self._point = [point]

    def primary_alive(self) -> bool:
        return self.cluster.node(PRIMARY).running

    def stop_primary_amid(self, send_request: Callable[[], object]) -> None:
        """Stop the primary during a request. The backup's acknowledgements are dropped until
        then."""
        proxy = self.cluster.proxy
        link = PRIMARY, BACKUP
        before = proxy.total(*link).requests_delivered
        proxy.cut(*link, "reply")
        send_request()
        eventually(lambda: proxy.total(*link).requests_delivered > before, description="a forward")
        self.cluster.pause(PRIMARY)
        eventually(
            lambda: proxy.total(*link).replies == proxy.total(*link).requests_delivered,
            description="the backup's last word",
        )
        proxy.heal(*link)

    def wake_primary(self) -> None:
        self.cluster.resume(PRIMARY)

    # --- helpers ----------------------------------------------------------------------------------

    def _start(self) -> None:
        start, (_, backup) = self.cluster.start, self._addresses
        start(BACKUP, "lock", "serve", "--backup", reachable=[PRIMARY])
        start(
            PRIMARY, "lock", "serve", "--primary", "--peer", backup,
            reachable=[BACKUP], kill_at=self._point, program=self._program,
        )  # fmt: skip


@contextmanager
def _killer(cluster: Cluster, dead: threading.Event) -> Iterator[None]:
    """Kill the primary as soon as it has sent the response that the proxy swallows."""
    stopped = threading.Event()

    def wait_and_kill() -> None:
        while not stopped.is_set():
            try:
                cluster.proxy.await_dropped_reply(0.2)
            except ConnectionFailed:
                raise
            except EngineError:
                continue  # not yet
            cluster.kill(PRIMARY)
            dead.set()
            return

    thread = threading.Thread(target=wait_and_kill, name="killer")
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@contextmanager
def make(folder: Path, seed: int, program: str = "engine_cmd.main") -> Iterator[Servers]:
    """Factory: see `conftest.lab`. `program` runs the primary."""
    with (
        Cluster(folder, seed=seed, keeper=shared_keeper()) as cluster,
        ExitStack() as stack,
    ):
        yield Servers(cluster, stack, program)
