"""Members that are too busy for a step: their prepared heartbeats keep the leader in office."""

import pytest
from raft.cluster import Cluster

from engine.raft.config import LAN_TIMEOUTS, MILLISECOND
from engine.raft.follower import Follower
from engine.raft.leader import Leader
from engine.raft.role import Role
from engine.runtime.durable_environment import HEARTBEAT_INTERVAL

STEP = HEARTBEAT_INTERVAL // MILLISECOND
WORK = 10 * LAN_TIMEOUTS.election_max // MILLISECOND
BUSY = [(1,), (2,), (2, 3), (1, 2), (1, 2, 3)]


def started_cluster(idle_ms=0):
    cluster = Cluster()
    cluster.settings["idle_heartbeat"] = idle_ms * MILLISECOND
    cluster.run_all("cluster 3", "elect 1", "agree 1 x", f"live {3 * idle_ms + 50}")
    return cluster


def work(cluster, busy, *, is_hung=False):
    """Let members compute for long, and then take a step before they read their messages."""
    heartbeats = {number: cluster.raft(number).role.busy_heartbeats() for number in busy}
    others = [str(number) for number in cluster.members if number not in busy]
    addresses = [cluster.members[number].address for number in busy]
    for _ in range(0, WORK, STEP):
        if others:
            cluster.do_tick(str(STEP), *others)
        for number in () if is_hung else busy:
            for send in heartbeats[number]:
                cluster.send(cluster.members[number], send)
        while due := [k for k in cluster.waiting if cluster.messages[k - 1][1] not in addresses]:
            cluster.deliver(due[0])
    for number in busy:
        cluster.run(f"pause {number} {WORK}")
    cluster.run("live 100")


def keeps_leader(cluster):
    return cluster.leads(1) and {cluster.raft(number).term for number in (1, 2, 3)} == {1}


@pytest.mark.parametrize("idle_ms", [0, 600])
@pytest.mark.parametrize("busy", BUSY)
def test_long_work_does_not_depose_the_leader(busy, idle_ms):
    cluster = started_cluster(idle_ms)
    cluster.run("propose 1 long")
    work(cluster, busy)
    assert keeps_leader(cluster)
    cluster.run("agree 1 y")
    assert [text for _, text in cluster.members[3].state] == ["x", "long", "y"]


@pytest.mark.parametrize(
    ("role", "name", "busy"),
    [
        (Leader, "busy_heartbeats", (1,)),
        (Follower, "busy_heartbeats", (2, 3)),
        (Leader, "on_loop_stalled", (1,)),
    ],
)
def test_planted_bug_deposes_the_leader(monkeypatch, role, name, busy):
    monkeypatch.setattr(role, name, getattr(Role, name))
    cluster = started_cluster()
    work(cluster, busy)
    assert not keeps_leader(cluster)


def test_hung_leader_is_replaced():
    cluster = started_cluster()
    work(cluster, (1,), is_hung=True)
    assert cluster.leads(2) or cluster.leads(3)


def test_busy_leader_without_followers_steps_down():
    cluster = started_cluster()
    cluster.run("isolate 1")
    for _ in range(50):
        cluster.run("pause 1 1000")
    assert not cluster.leads(1)


def test_heartbeats_of_busy_members_confirm_no_read_and_no_entry():
    cluster = started_cluster()
    cluster.run_all("propose 1 y", "read 1 r", "lose all")
    for number in (2, 3):
        for send in cluster.raft(number).role.busy_heartbeats():
            cluster.send(cluster.members[number], send)
    commit = cluster.raft(1).commit_index
    printed = [line for number in [*cluster.waiting] for line in cluster.deliver(number)]
    assert not [line for line in printed if "reads" in line]
    assert cluster.raft(1).commit_index == commit


def test_follower_knows_only_of_a_leader_that_computes():
    cluster = started_cluster()
    assert not cluster.raft(2).role.leader_busy_at
    work(cluster, (1,))
    assert cluster.raft(2).role.leader_busy_at
