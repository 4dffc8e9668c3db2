"""Cluster of `engine kv up` for tests, with helpers to kill replicas and wait for their restart."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import pytest
from fixed_leader import FIXED_TIMING
from harness import Program, programs
from store_checks import check_logs, compare_replicas, statuses_of
from support import WATCHDOG, CommandResult, engine, eventually, is_running

from engine.kv.admin.cluster_control import current_leader, get_statuses
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.kv.format_level import FORMAT_LEVEL
from engine.kv.upgrade_rule import PREVIOUS_LEVEL


class Cluster:
    """Cluster whose supervisor is a child process of the test; a context manager. It is stopped
    with SIGTERM: after SIGKILL it would leave the socket folder behind."""

    planted = ""
    """Pattern of the log lines of failures that the test causes."""

    def __init__(self, start: Callable[..., Program], folder: Path, *flags: str) -> None:
        self.dir = str(folder)
        self._start, self._flags = start, flags
        self._supervisor_logs: list[Path] = []
        self.up()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.down()

    def up(self) -> dict[str, Any]:
        """Start the cluster and return its JSON output once it serves."""
        self.supervisor = self._start("kv", "up", "--dir", self.dir, "--json", *self._flags)
        self._supervisor_logs.append(self.supervisor.err)
        return self.supervisor.announcement()

    def down(self) -> None:
        """Compare the replicas, stop them, and check that none has ever failed by itself."""
        try:
            if self.supervisor.running:
                try:
                    compare_replicas(self.dir, self.supervisor.pid)
                finally:
                    self.supervisor.process.terminate()
                    self.supervisor.succeed()
        finally:
            check_logs(self.dir, *self._supervisor_logs, planted=self.planted)

    def statuses(self) -> dict[int, Any]:
        """Return the status of each replica that listens, by id. None may be stopped."""
        return statuses_of(self.dir)

    def pids(self) -> dict[int, int]:
        return {number: status.pid for number, status in self.statuses().items()}

    def leader(self) -> int:
        """Wait for a leader and return its id."""
        return eventually(lambda: current_leader(self.statuses()), "a leader")

    def settle(self) -> int:
        """Wait until all replicas follow one leader, and return its id."""

        def agreed_leader() -> int:
            statuses = self.statuses()
            is_complete = len(statuses) == len(load_cluster(self.dir))
            views = {(one.term, one.leader) for one in statuses.values()}
            return is_complete and len(views) == 1 and current_leader(statuses)

        return eventually(agreed_leader, "all replicas to follow one leader")

    def kill(self, number: int, signal_number: int = signal.SIGKILL) -> int:
        """End a replica with a signal and return the pid that it had."""
        pid = eventually(lambda: self.pids().get(number, 0), "the replica's pid")
        os.kill(pid, signal_number)
        eventually(lambda: not is_running(pid), "the replica to end")
        return pid

    def wait_until_restarted(self, number: int, before: int) -> None:
        """Wait until a replica runs again as another process."""
        eventually(lambda: self.pids().get(number, before) != before, "the replica to restart")

    @contextmanager
    def stopped(self, *numbers: int) -> Iterator[None]:
        """Stop these replicas, by default all, during the block; their connections stay open."""
        numbers = numbers or tuple(replica.id for replica in load_cluster(self.dir))
        pids = eventually(lambda: (found := self.pids()).keys() >= {*numbers} and found)
        with ExitStack() as stack:
            for number in numbers:
                os.kill(pids[number], signal.SIGSTOP)
                stack.callback(os.kill, pids[number], signal.SIGCONT)
            yield


@contextmanager
def cluster(folder: Path, *flags: str) -> Iterator[Cluster]:
    """Run three replicas in `folder`/store during the block, which begins when all follow one
    leader."""
    with programs(folder) as start, Cluster(start, folder / "store", *flags) as started:
        started.settle()
        yield started


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Return three replicas with a fixed leader, one cluster for each module that imports this."""
    with cluster(tmp_path_factory.mktemp("k"), *FIXED_TIMING) as started:
        yield started


def complete_status(cluster: str, *flags: str) -> CommandResult:
    """Return the result of `status` once it has a leader and all replicas have answered in time."""

    def complete() -> CommandResult | None:
        ran = engine("kv", "status", "--cluster", cluster, *flags)
        lacks_answer = "no answer" in ran.out or '"reachable": false' in ran.out
        return None if ran.code == 4 or lacks_answer else ran

    return eventually(complete, "the status of all replicas")


def make_slow_put(store: Cluster, key: bytes) -> None:
    """Make a put that a fixed leader logs as slow, by stopping the two followers for a while."""
    leader = store.settle()
    eventually(lambda: dict(store.statuses()[leader].figures)[FORMAT_LEVEL] >= PREVIOUS_LEVEL)
    own = [replica for replica in load_cluster(store.dir) if replica.id == leader]
    with ThreadPoolExecutor() as pool, Store([own[0].client], timeout=WATCHDOG) as client:
        client.info()  # connects
        before = store.statuses()[leader].last
        with store.stopped(*store.pids().keys() - {leader}):
            sent_at = time.monotonic()
            done = pool.submit(client.put, key, b"a secret")
            eventually(lambda: any(one.durable > before for one in get_statuses(own).values()))
            # The log names the longest wait, so this one must outlast that for the leader's disk.
            with suppress(TimeoutError):
                done.result(time.monotonic() - sent_at + 0.4)
        done.result()


def make_leader(cluster: str, number: int) -> None:
    """Let a replica lead, once it votes. Another one may win the election of a transfer."""
    words = "kv", "member", "lead", number, "--cluster", cluster, "--timeout", 5
    eventually(lambda: engine(*words).code == 0, f"replica {number} to lead")
