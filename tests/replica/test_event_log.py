"""Log lines and readiness of a replica, on scripted Raft nodes."""

from __future__ import annotations

import pytest
from raft.cluster import Cluster

from engine.raft.config import MILLISECOND
from engine.replica.event_log import EventLog, log_findings
from engine.replica.reporting import Readiness
from engine.sansio import SECOND
from engine.storage.recovery import Finding


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster()
    made.run_all("set entries_max=1", "cluster 3", "elect 1", "agree 1 a")
    return made


def logged(capfd: pytest.CaptureFixture[str]) -> list[str]:
    """Return the new lines, from their level on."""
    return [line.split(" ", 2)[2] for line in capfd.readouterr().err.splitlines()]


def readiness(cluster: Cluster, number: int) -> str:
    raft = cluster.raft(number)
    is_ready, line = Readiness(raft).check(raft.applied_index, raft.now)
    assert is_ready == line.startswith("ready: ")
    return line.partition(":")[0] if not is_ready else line


# --- readiness -----------------------------------------------------------------------------------


def test_only_the_majority_stays_ready_in_a_partition(cluster: Cluster) -> None:
    assert [readiness(cluster, n) for n in (1, 2)] == ["ready: leader", "ready: follower"]
    cluster.run_all("isolate 1", "live 3000")
    assert readiness(cluster, 1) == "no leader"
    assert {readiness(cluster, n) for n in (2, 3)} == {"ready: leader", "ready: follower"}


def test_follower_that_lacks_committed_entries_is_not_ready(cluster: Cluster) -> None:
    cluster.run_all("space 3 no", "agree 1 b c")
    follower = cluster.raft(3)
    assert follower.applied_index == follower.commit_index, "its own commit index hides the lag"
    assert readiness(cluster, 3) == "catching up"
    cluster.run_all("space 3 yes", "settle", "settle")
    assert readiness(cluster, 3) == "ready: follower"


def test_leader_is_not_ready_before_it_has_committed_in_its_term(cluster: Cluster) -> None:
    cluster.run_all("crash 1", "win 2")
    assert readiness(cluster, 2) == "catching up"


def test_new_and_damaged_members_are_not_ready(cluster: Cluster) -> None:
    cluster.run_all("join 4", "crash 3", "damage 3 2", "restart 3")
    assert [readiness(cluster, n) for n in (3, 4)] == ["log damaged", "not a member of a group"]


def test_short_lag_under_load_is_tolerated(cluster: Cluster) -> None:
    raft = cluster.raft(2)
    checker, results = Readiness(raft), []
    for step in range(1, 30):
        applied = raft.commit_index
        cluster.run(f"agree 1 c{step}")
        results.append(checker.check(applied, step * SECOND // 10)[0])
    assert results == [False, *[True] * 28]
    assert not checker.check(applied, 5 * SECOND)[0], "it has stopped applying"


# --- log lines -----------------------------------------------------------------------------------


def test_leader_changes_are_logged_once(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    log = EventLog(cluster.raft(2), lambda _: True)
    for script in ("settle", "settle", "link 2 1 down", "settle", "crash 1; elect 2", "isolate 2"):
        cluster.run_all(*script.split(";"))
        log.on_leader_change()
    cluster.run("live 2000")
    log.on_leader_change()
    assert logged(capfd) == [
        "INFO leader elected: member 1 is the leader in term 1",
        "WARNING leader lost: member 1 was the leader in term 1",
        "INFO leader reachable again: member 1 is the leader in term 1",
        "INFO leader elected: member 2 became leader in term 2",
        "WARNING leader lost: member 2 stepped down in term 2",
    ]


def test_silent_peer_stays_unreachable_until_it_replies(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    """The peer's connection stays open, and the leader steps down while the peer is silent."""
    raft = cluster.raft(1)
    log = EventLog(raft, lambda _: True)
    for script in ("isolate 3; live 1500", "live 1500", "isolate 2; live 1500"):
        cluster.run_all(*script.split(";"))
        log.check(raft.now)
    assert logged(capfd) == ["WARNING peer unreachable: member 3 at m3: no reply"]
    cluster.run_all("heal", "elect 1", "settle")
    log.check(raft.now)
    assert logged(capfd) == ["INFO peer reachable again: member 3 at m3"]


def test_disk_that_is_full_again_and_again_is_logged_once(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    log = EventLog(cluster.raft(3), lambda _: True)
    for step, space in enumerate(["no", "yes"] * 5 + ["yes"] * 20):
        cluster.run(f"space 3 {space}")
        log.check(step * SECOND // 10)
    assert logged(capfd) == [
        "ERROR disk full: new entries are refused",
        "INFO disk space available again",
    ]


def test_delays_and_damage_have_their_levels(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    log = EventLog(cluster.raft(1), lambda _: True)
    for milliseconds in (11, 400):
        log.on_slow_iteration(milliseconds * MILLISECOND)
    for seconds in (1, 6, 7):
        log.on_fsyncs(MILLISECOND, seconds * SECOND)
    log.on_fsyncs(8 * SECOND, 0)
    log_findings([Finding("a", 1, "why", True), Finding("a", 2, "why", False)])
    *delays, damaged, torn = logged(capfd)
    assert delays == [
        "INFO event loop blocked for 11 ms",
        "WARNING event loop blocked for 400 ms",
        "ERROR slow fsync: not finished after 6000 ms",
        "WARNING slow fsync: took 8000 ms",
    ]
    assert damaged.startswith("ERROR log damaged: ")
    assert torn.startswith("INFO torn write dropped: ")
