"""Deferred replication: which followers receive an entry at once. A scenario covers the timing."""

from __future__ import annotations

import re

import pytest
from raft.cluster import Cluster, settled_cluster

from engine.raft.deferred_replication import LARGE_BYTES


@pytest.fixture
def cluster() -> Cluster:
    return settled_cluster(3, "replication_delay=3000000")


def entry_receivers(lines: list[str]) -> list[int]:
    """Return the members that the leader sends entries to."""
    return [int(who) for line in lines for who in re.findall(r"1→(\d): append", line)]


def test_small_entry_is_sent_to_a_quorum_first(cluster: Cluster) -> None:
    assert entry_receivers(cluster.run("propose 1 a")) == [2]


@pytest.mark.parametrize(("size", "who"), [(LARGE_BYTES - 100, [2]), (LARGE_BYTES, [2, 3])])
def test_large_entry_is_sent_to_all_at_once(cluster: Cluster, size: int, who: list[int]) -> None:
    assert entry_receivers(cluster.run("propose 1 " + "x" * size)) == who


def test_transfer_target_is_not_deferred(cluster: Cluster) -> None:
    assert entry_receivers(cluster.run("propose 1 a")) == [2]
    assert entry_receivers(cluster.run("transfer 1 3")) == [3]


def test_deferred_bytes_add_up(cluster: Cluster) -> None:
    """Deferred entries of one member add up until they are large."""
    for _ in range(3):
        assert entry_receivers(cluster.run("propose 1 " + "x" * (LARGE_BYTES // 4))) == [2]
        cluster.run_all("deliver 1>2", "deliver 2>1")
    assert entry_receivers(cluster.run("propose 1 " + "x" * (LARGE_BYTES // 4))) == [2, 3]


def test_deferred_follower_gets_no_commit_notice() -> None:
    """A lone writer causes one message per delay, even if commit notices are due sooner."""
    cluster = settled_cluster(3, "replication_delay=10000000")
    start = len(cluster.messages)
    for _ in range(35):
        cluster.run_all("propose 1 a", "flow", "tick 1 1", "flow")
    sent = [message for _, address, message in cluster.messages[start:] if address == "m3"]
    assert [len(message.entries) for message in sent] == [10, 10, 10]
