"""Deferred replication: which followers receive an entry at once. A scenario covers the timing."""

from __future__ import annotations

import re

import pytest
from raft.cluster import Cluster

from engine.raft.deferred_replication import LARGE_BYTES


@pytest.fixture
def cluster() -> Cluster:
    """Return a group of three in which member 1 leads and all logs are equal."""
    made = Cluster()
    for line in ("set replication_delay=3000000", "cluster 3", "elect 1", "settle"):
        made.run(line)
    return made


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
        for line in ("deliver 1>2", "deliver 2>1"):
            cluster.run(line)
    assert entry_receivers(cluster.run("propose 1 " + "x" * (LARGE_BYTES // 4))) == [2, 3]


def test_deferred_follower_gets_no_commit_notice() -> None:
    """A lone writer causes one message per delay, even if commit notices are due sooner."""
    cluster = Cluster()
    for line in ("set replication_delay=10000000", "cluster 3", "elect 1", "settle"):
        cluster.run(line)
    start = len(cluster.messages)
    for _ in range(35):
        for line in ("propose 1 a", "flow", "tick 1 1", "flow"):
            cluster.run(line)
    sent = [message for _, address, message in cluster.messages[start:] if address == "m3"]
    assert [len(message.entries) for message in sent] == [10, 10, 10]
