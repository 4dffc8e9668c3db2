"""Checks at the end of every store of real processes, which run even if the test fails.

A supervisor restarts a replica that has crashed, and clients find another leader, so only the logs
show a crash. If a check fails after the test did, its exception is chained to that of the test.
"""

from __future__ import annotations

import os
import re
import signal
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from support import eventually

from engine.errors import EngineError
from engine.kv.admin.cluster_control import (
    get_statuses,
    is_listening,
    stop_cluster,
    stop_clusters,
    supervisor_pid,
)
from engine.kv.cluster_config import ReplicaInfo, load_cluster
from engine.replica.client_messages import Status

FAILURE = re.compile(
    r"^(?:Traceback|Fatal Python error"
    r"|.* ended with (?:code (?!(?:0|6|130|143)\b)|signal (?!(?:2|9|15)\b))"
    r"|.* is in quarantine: the state after).*",
    re.MULTILINE,
)
"""Log line of a crash, or of a digest that differs from that of the group. Tests end replicas with
SIGINT, SIGKILL and SIGTERM, and code 6 is a refusal to start."""
CATCH_UP_POLLS = 10


def check_logs(*paths: Path | str, planted: str = "") -> None:
    """Check that these logs, and all `*.log` in these folders, show no failure but those that match
    `planted`."""
    failures = []
    for path in map(Path, paths):
        for log in [path] if path.is_file() else sorted(path.rglob("*.log")):
            text = log.read_text(errors="replace")
            for found in FAILURE.finditer(text):
                if not (planted and re.search(planted, found[0])):
                    failures.append(f"{log}:\n{text[found.start() :][:3000]}")
                    break
    assert not failures, "a replica has failed by itself:\n" + "\n".join(failures)


def check_exit(code: int, log: str) -> None:
    """Check the exit code and the log of a process that has no supervisor."""
    has_failed = FAILURE.search(log) or code not in (0, 6, 143, -signal.SIGKILL, -signal.SIGTERM)
    assert not has_failed, f"a replica has failed by itself, code {code}:\n{log[-3000:]}"


def check_digests(statuses: Iterable[Status]) -> None:
    """Check that replicas of a group that have applied the same entries have the same digest."""
    digests = defaultdict(set)
    for status in statuses:
        digests[status.applied].add(status.digest)
    assert all(len(one) == 1 for one in digests.values()), f"digests differ: {dict(digests)}"


def statuses_of(folder: Path | str) -> dict[int, Status]:
    """Return the status of each replica that listens, by id, however slowly it answers."""
    statuses: dict[int, Status] = {}

    def has_answered_or_ended(replica: ReplicaInfo) -> bool:
        statuses.update(get_statuses([replica]))
        return replica.id in statuses or not is_listening(replica)

    for replica in load_cluster(str(folder)):
        eventually(lambda one=replica: has_answered_or_ended(one), f"replica {replica.id}")
    return statuses


def compare_replicas(folder: Path | str, supervisor: int) -> None:
    """Continue the processes of a group that a test has left stopped, and compare their digests.

    Followers get a few polls to catch up; without a majority they never would.
    """
    with suppress(psutil.NoSuchProcess):
        for process in (parent := psutil.Process(supervisor), *parent.children()):
            with suppress(psutil.NoSuchProcess):
                process.resume()
    seen: list[Status] = []
    polls = iter(range(CATCH_UP_POLLS))

    def have_caught_up() -> bool:
        seen.extend(statuses := statuses_of(folder).values())
        return len({one.applied for one in statuses}) <= 1 or next(polls, None) is None

    if os.path.exists(f"{folder}/cluster.json"):
        eventually(have_caught_up)
    check_digests(seen)


@contextmanager
def stopped_and_checked(root: Path) -> Iterator[str]:
    """Check and stop all stores in a folder after the block, those of `up --detach` too."""
    with ExitStack() as checks:
        checks.callback(check_logs, root)
        try:
            yield str(root)
        finally:
            checks.callback(stop_clusters, list(map(str, root.rglob("shards/supervisor"))))
            for folder in [path.parent for path in root.rglob("cluster.json")]:
                with suppress(EngineError):  # it is being removed
                    if pid := supervisor_pid(str(folder)):
                        checks.callback(stop_cluster, str(folder))
                        checks.callback(compare_replicas, folder, pid)


@pytest.fixture(autouse=True)
def stores_checked(tmp_path: Path) -> Iterator[None]:
    """Apply `stopped_and_checked` to the `tmp_path` of each test of a module that imports this."""
    with stopped_and_checked(tmp_path):
        yield
