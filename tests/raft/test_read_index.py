"""Rounds of reads: which followers are asked at once, and which after the replication delay."""

from __future__ import annotations

import re

import pytest
from raft.cluster import Cluster, settled_cluster

from engine.raft.messages import AppendReply
from engine.sansio import Received, peer

DELAY_MS = 3


def start(size: int, delay_ms: int = DELAY_MS) -> Cluster:
    return settled_cluster(size, f"replication_delay={delay_ms * 10**6}")


def receivers(lines: list[str]) -> list[int]:
    """Return the members that the leader sends messages to."""
    return [int(who) for line in lines for who in re.findall(r"1→(\d):", line)]


def confirmed(lines: list[str]) -> list[str]:
    return [name for line in lines for name in re.findall(r"1 reads (\w+)", line)]


@pytest.mark.parametrize(("size", "asked"), [(2, [2]), (3, [2]), (4, [2, 3]), (5, [2, 3])])
def test_round_is_sent_only_to_a_quorum(size: int, asked: list[int]) -> None:
    cluster = start(size)
    for name in "ab":
        assert receivers(cluster.run(f"read 1 {name}")) == asked
        assert confirmed(cluster.run("flow")) == [name]
        assert receivers(cluster.run(f"tick {DELAY_MS} 1")) == []


def test_single_voter_confirms_at_once() -> None:
    assert confirmed(start(1).run("read 1 a")) == ["a"]


def test_round_is_sent_to_all_without_a_delay() -> None:
    assert receivers(start(3, delay_ms=0).run("read 1 a")) == [2, 3]


def test_silent_follower_delays_only_one_round() -> None:
    cluster = start(3)
    assert receivers(cluster.run("read 1 a")) == [2]
    cluster.run("lose all")
    assert cluster.members[1].wake_at == cluster.members[1].now + DELAY_MS * 10**6
    assert receivers(cluster.run(f"tick {DELAY_MS} 1")) == [3]
    assert confirmed(cluster.run("flow")) == ["a"]
    assert receivers(cluster.run("read 1 b")) == [3]
    assert confirmed(cluster.run("flow")) == ["b"]
    assert receivers(cluster.run("propose 1 x")) == [3]


def test_learner_is_not_asked() -> None:
    cluster = start(4)
    cluster.run_all("change 1 1 2~ 3 4", "settle")
    assert receivers(cluster.run("read 1 a")) == [3]
    assert confirmed(cluster.run("flow")) == ["a"]


def test_joint_configuration_asks_a_quorum_of_each_half() -> None:
    cluster = start(5)
    cluster.run_all("change 1 1 4 5", "lose all")
    assert cluster.raft(1).membership.current.joint
    assert receivers(cluster.run("read 1 a")) == [2, 4]
    cluster.run("deliver 1>2")
    assert confirmed(cluster.run("deliver 2>1")) == []
    cluster.run("deliver 1>4")
    assert confirmed(cluster.run("deliver 4>1")) == ["a"]


def test_check_of_remaining_voters_asks_all() -> None:
    assert receivers(start(3).run("check-and-change 1 1 3")) == [2, 3]


def lead_again_with_late_heartbeat(cluster: Cluster) -> AppendReply:
    """Let member 1 lead a later term. Return the reply of member 2 to a heartbeat with round 3 of
    the first term, which is still in the network."""
    cluster.run_all("read 1 a", "flow", "read 1 b", "flow", "read 1 c")
    late = cluster.waiting[0]
    cluster.run_all("lose all", "transfer 1 2", "settle", "transfer 2 1", "settle")
    assert cluster.leads(1)
    cluster.run(f"again {late}")
    reply = cluster.messages[-1][2]
    assert (reply.sender, reply.term) == (2, cluster.raft(1).term)
    return reply


def test_reply_to_an_earlier_term_repeats_no_round() -> None:
    assert lead_again_with_late_heartbeat(start(3)).round == 0


def test_round_that_has_not_begun_confirms_no_read() -> None:
    """Members of the previous version repeat the round of an earlier term."""
    cluster = start(3)
    reply = lead_again_with_late_heartbeat(cluster)._replace(round=3)
    cluster.run_once(cluster.members[1], Received(peer("m2"), reply))
    cluster.run("lose all")
    assert confirmed(cluster.run("read 1 d") + cluster.run_once(cluster.members[1])) == []
