"""Stores that the client suite runs against, started as a user would."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from fixed_leader import FIXED_TIMING
from harness import programs
from kv.processes.test_cluster_file_replicas import Cluster, free_address
from kv.running_cluster import cluster
from shards.running_store import sharded_store
from store_checks import check_logs
from support import WATCHDOG, ci_or_full, engine, eventually

from engine.kv.client import Store

SHARDS = 4


class Deployment(NamedTuple):
    """A running store; `cluster` is the first argument of its clients."""

    cluster: str
    is_sharded: bool
    root: Path
    """Folder that contains the folders of all replicas."""

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop all replicas with SIGSTOP during the block."""
        replicas = [
            process
            for process in psutil.process_iter(["cmdline"])
            if "serve" in (words := process.info["cmdline"] or ())
            and any(f"{self.root}/" in word for word in words)
        ]
        assert replicas
        try:
            for process in replicas:
                os.kill(process.pid, signal.SIGSTOP)
            eventually(lambda: all(one.status() == psutil.STATUS_STOPPED for one in replicas))
            yield
        finally:
            for process in replicas:
                os.kill(process.pid, signal.SIGCONT)


@contextmanager
def plain_folder(root: Path) -> Iterator[Deployment]:
    with cluster(root, *FIXED_TIMING) as started:
        yield Deployment(started.dir, False, root)


@contextmanager
def sharded_folder(root: Path) -> Iterator[Deployment]:
    with sharded_store(root / "store", "--replicas", "1", "--shards", str(SHARDS)) as folder:
        yield Deployment(folder, True, root)


@contextmanager
def plain_file(root: Path) -> Iterator[Deployment]:
    with Cluster(root) as hosts:
        assert engine("kv", "init", hosts.folder, "--hosts", free_address()).code == 0
        hosts.start_from_new_copy(1)
        with Store(f"{hosts.folder}/client", timeout=WATCHDOG) as store:
            store.info()  # waits for a leader
        yield Deployment(f"{hosts.folder}/client", False, root)


@contextmanager
def sharded_file(root: Path) -> Iterator[Deployment]:
    folder, host = root / "cluster", free_address(ports=9)
    flags = "--hosts", host, "--groups", "2", "--shards", str(SHARDS)
    assert engine("shards", "init", str(folder), *flags).code == 0
    with programs(root) as start:
        server = start("kv", "serve", "--dir", folder / host.replace(":", "-"))
        try:
            with Store(f"{folder}/client", timeout=WATCHDOG) as store:
                store.info()  # waits for every shard
            yield Deployment(f"{folder}/client", True, root)
        finally:
            server.process.terminate()
            server.wait()
            check_logs(server.err, root)


DEPLOYMENTS: dict[str, Callable[[Path], AbstractContextManager[Deployment]]] = {
    start.__name__: start for start in (plain_folder, sharded_folder, plain_file, sharded_file)
}


def only(*names: str) -> pytest.MarkDecorator:
    """Return a mark for a test that runs on these deployments; in a soak, on all."""
    return pytest.mark.parametrize("deployment", ci_or_full(names, (*DEPLOYMENTS,)), indirect=True)
