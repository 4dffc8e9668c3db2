"""Cluster of `engine kv up` for tests, with helpers to kill replicas and wait for their restart."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from harness import Program, programs
from support import eventually, scaled_timeout

from engine.kv.admin.cluster_control import current_leader, get_statuses
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.kv.server.slowlog import KEY_BYTES


class Cluster:
    """Cluster whose supervisor is a child process of the test. It is stopped with SIGTERM: after
    SIGKILL it would leave the socket folder behind."""

    def __init__(self, start: Callable[..., Program], folder: Path, *flags: str) -> None:
        self.dir = str(folder)
        self._start, self._flags = start, flags
        self.up()

    def up(self) -> dict[str, Any]:
        """Start the cluster and return its JSON output once it serves."""
        self.supervisor = self._start("kv", "up", "--dir", self.dir, "--json", *self._flags)
        supervisor = self.supervisor
        eventually(
            lambda: supervisor.stdout().endswith("\n") or not supervisor.running,
            description="a cluster",
        )
        assert supervisor.running, supervisor.stdout() + supervisor.stderr()
        output: dict[str, Any] = supervisor.json()
        return output

    def down(self) -> None:
        if self.supervisor.running:
            self.supervisor.process.terminate()
            assert self.supervisor.wait(30) == 0, self.supervisor.stderr()

    def statuses(self) -> dict[int, Any]:
        """Return the status of each replica that answers, by id."""
        return get_statuses(load_cluster(self.dir), scaled_timeout(3))

    def pids(self) -> dict[int, int]:
        return {number: status.pid for number, status in self.statuses().items()}

    def leader(self) -> int:
        """Wait for a leader and return its id."""
        return eventually(lambda: current_leader(self.statuses()), description="a leader")

    def kill(self, number: int) -> int:
        """Send SIGKILL to a replica and return the pid that it had."""
        pid = eventually(lambda: self.pids().get(number, 0), description="the replica's pid")
        os.kill(pid, signal.SIGKILL)
        return pid

    def wait_until_restarted(self, number: int, before: int) -> None:
        """Wait until a replica runs again as another process."""
        eventually(
            lambda: self.pids().get(number, before) != before, description="the replica to restart"
        )


@contextmanager
def cluster(folder: Path, *flags: str) -> Iterator[Cluster]:
    """Run three replicas in `folder`/store during the block."""
    with programs(folder) as start:
        started = Cluster(start, folder / "store", *flags)
        try:
            yield started
        finally:
            started.down()


def make_slow_put(store: Cluster, key: bytes) -> None:
    """Make a put that its leader logs as slow, by stopping the two followers for a while. The put
    is repeated if the leader has changed meanwhile."""

    def is_logged() -> bool:
        _put_while_followers_are_stopped(store, key)
        logged_keys = [one.key for status in store.statuses().values() for one in status.slow]
        return key[:KEY_BYTES] in logged_keys

    eventually(is_logged, description="a slow request")


def _put_while_followers_are_stopped(store: Cluster, key: bytes) -> None:
    leader = store.leader()
    others = [pid for number, pid in store.pids().items() if number != leader]
    with ThreadPoolExecutor() as pool, Store(store.dir, timeout=scaled_timeout(30)) as client:
        client.info()  # connects, and finds the leader
        for pid in others:
            os.kill(pid, signal.SIGSTOP)
        try:
            done = pool.submit(client.put, key, b"a secret")
            with suppress(TimeoutError):
                done.result(0.4)
        finally:
            for pid in others:
                os.kill(pid, signal.SIGCONT)
        done.result(scaled_timeout(30))
