"""Idle groups: rare heartbeats, and a lost leader is replaced as soon as a request needs it."""

import pytest
from raft.cluster import Cluster

from engine.raft.config import LAN_TIMEOUTS, MILLISECOND
from engine.raft.messages import LeaderMissed

PAUSE = 600
ELECTION = LAN_TIMEOUTS.election_max // MILLISECOND


def idle_cluster(old_members=()):
    cluster = Cluster()
    cluster.settings["idle_heartbeat"] = PAUSE * MILLISECOND
    cluster.run_all("cluster 3", "elect 1", "agree 1 x")
    for number in old_members:
        cluster.raft(number).config = cluster.raft(number).config._replace(idle_heartbeat=0)
    cluster.run("live 2000")
    cluster.counts.clear()
    return cluster


def has_other_leader(cluster):
    return cluster.leads(2) or cluster.leads(3)


def test_idle_group_sends_few_heartbeats_and_keeps_its_leader():
    cluster = idle_cluster()
    cluster.run(f"live {10 * PAUSE}")
    assert 4 * 9 <= cluster.counts.total() <= 4 * 11
    assert cluster.leads(1)
    for number in (1, 2, 3):  # a pause is no delay, which would lengthen the timeouts
        assert cluster.raft(number).extended_timeout(1000) == 1000


@pytest.mark.parametrize("old_members", [(1,), (2,), (2, 3)])
def test_member_of_an_earlier_release_gets_and_sends_all_heartbeats(old_members):
    cluster = idle_cluster(old_members)
    term = cluster.raft(1).term
    cluster.run(f"live {5 * PAUSE}")
    assert cluster.counts.total() >= 2 * 70
    assert cluster.leads(1)
    assert cluster.raft(1).term == term


def test_entry_ends_the_pause():
    cluster = idle_cluster()
    cluster.run_all("agree 1 y", "isolate 1", f"live {ELECTION + 50}")
    assert has_other_leader(cluster)


@pytest.mark.parametrize("phase", range(0, PAUSE, 100))
def test_clients_of_the_followers_end_the_pause(phase):
    cluster = idle_cluster()
    cluster.run_all(f"live {phase}", "isolate 1", "read 2 a", "propose 3 b", f"live {ELECTION}")
    assert has_other_leader(cluster)


@pytest.mark.parametrize("phase", range(0, PAUSE, 100))
def test_live_leader_stays_when_a_follower_misses_it(phase):
    cluster = idle_cluster()
    term = cluster.raft(1).term
    cluster.run(f"live {phase}")
    cluster.run_once(cluster.members[2], LeaderMissed())
    cluster.counts.clear()
    cluster.run(f"live {PAUSE}")
    assert cluster.counts.total() > 2 * 10
    assert not [kind for kind in cluster.counts if "vote" in kind.lower()]
    assert (cluster.leads(1), cluster.raft(1).term) == (True, term)


def test_lost_leader_is_replaced_and_steps_down_without_clients():
    cluster = idle_cluster()
    cluster.run_all("isolate 1", f"live {PAUSE + ELECTION + 100}")
    assert has_other_leader(cluster)
    assert not cluster.leads(1)


def test_broken_connection_starts_an_election_at_once():
    cluster = idle_cluster()
    cluster.run_all("crash 1", "link 2 1 down", "link 3 1 down", "live 40")
    assert has_other_leader(cluster)


def test_member_that_returns_from_a_partition_does_not_depose_an_idle_leader():
    cluster = idle_cluster()
    term = cluster.raft(1).term
    cluster.run_all("cut 1 3", f"live {5 * PAUSE}", "heal", f"live {PAUSE}")
    assert (cluster.leads(1), cluster.raft(1).term) == (True, term)
