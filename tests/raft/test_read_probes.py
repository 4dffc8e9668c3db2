"""Read probes: when a leader may use them, which followers it asks, and which replies count."""

from __future__ import annotations

import pytest
from raft.cluster import Cluster, settled_cluster

from engine.raft.messages import AppendReply, RequestReadIndex
from engine.raft.read_probes import PROBE_PAUSE, PROBE_TIMEOUT, ReadProbes
from engine.sansio import Link, ReadState, Received


def start(size: int, *lines: str) -> tuple[Cluster, ReadProbes]:
    """Return a group in which member 1 leads, and the probes of that member."""
    cluster = settled_cluster(size)
    cluster.run_all(*lines)
    return cluster, ReadProbes(cluster.members[1].raft)


def ask(probes: ReadProbes, context: int = 7, now: int = 0) -> dict:
    """Start a round and return its probes by receiver."""
    assert probes.can_start(1 << 40, now)
    return {send.message.to: send.message for send in probes.start(context, now)}


def reply(cluster: Cluster, probe) -> AppendReply | None:
    return ReadProbes(cluster.members[probe.to].raft).reply_to(probe)


def reply_of_node(cluster: Cluster, probe) -> AppendReply:
    """Return the reply of a member that treats the probe as a heartbeat."""
    member = cluster.members[probe.to]
    member.raft.step(member.now, [Received(Link("replica"), probe)])
    (send,) = member.raft.ready().sends
    return send.message


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_read_is_confirmed_by_a_majority_which_alone_is_asked_next(size: int) -> None:
    cluster, probes = start(size, "propose 1 x", "settle")
    sent = ask(probes)
    assert list(sent) == list(range(2, size + 1))
    fastest = sorted(sent, reverse=True)[: size // 2]
    for member in fastest:
        assert probes.result() is None
        probes.on_reply(reply(cluster, sent[member]))
    assert probes.result() == ReadState(7, cluster.members[1].raft.commit_index)
    assert probes.result() is None
    assert list(ask(probes)) == fastest


def test_repeated_reply_counts_once() -> None:
    cluster, probes = start(5)
    answer = reply(cluster, ask(probes)[2])
    probes.on_reply(answer)
    probes.on_reply(answer)
    assert probes.result() is None


@pytest.mark.parametrize(
    "change",
    [{"term": 2}, {"term": 0}, {"accepted": False}, {"sender": 1}, {"sender": 9}, {"to": 3}],
)
def test_other_replies_do_not_count(change: dict) -> None:
    cluster, probes = start(3)
    probes.on_reply(reply(cluster, ask(probes)[2])._replace(**change))
    assert probes.result() is None


def test_reply_to_an_earlier_round_does_not_count() -> None:
    cluster, probes = start(3)
    late = reply(cluster, ask(probes)[2])
    probes.on_reply(late)
    assert probes.result()
    ask(probes)
    probes.on_reply(late)
    assert probes.result() is None


def test_follower_in_a_later_term_does_not_confirm() -> None:
    cluster, probes = start(3)
    probe = ask(probes)[2]
    follower = cluster.members[2].raft
    follower.become_follower(follower.term + 1, 1)
    follower.ready()
    follower.synced_ticket = follower.write_ticket
    assert reply(cluster, probe) is None
    probes.on_reply(reply_of_node(cluster, probe))
    assert probes.result() is None


@pytest.mark.parametrize("lines", [(), ("propose 1 x", "settle", "snapshot 2", "snapshot 2")])
def test_follower_that_does_not_know_probes_confirms(lines: tuple[str, ...]) -> None:
    cluster, probes = start(3, *lines)
    probes.on_reply(reply_of_node(cluster, ask(probes)[2]))
    assert probes.result() is not None


def test_after_a_timeout_all_followers_are_asked_and_then_none_for_a_while() -> None:
    cluster, probes = start(3)
    probes.on_reply(reply(cluster, ask(probes)[2]))
    assert probes.result()
    lost = ask(probes, context=8)
    assert probes.deadline == PROBE_TIMEOUT
    assert not probes.can_start(1 << 40, 0)
    assert probes.expire(0) == RequestReadIndex(8)
    probes.on_reply(reply(cluster, lost[2]))
    assert probes.result() is None
    assert list(ask(probes)) == [2, 3]
    probes.expire(0)
    assert not probes.can_start(1 << 40, PROBE_PAUSE - 1)
    assert list(ask(probes, now=PROBE_PAUSE)) == [2, 3]


def test_only_a_leader_that_has_applied_its_own_commit_index_probes() -> None:
    cluster, probes = start(3)
    leader = cluster.members[1].raft
    assert probes.can_start(leader.commit_index, 0)
    assert not probes.can_start(leader.commit_index - 1, 0)
    assert not ReadProbes(cluster.members[2].raft).can_start(1 << 40, 0)
    leader.role.term_start_index = leader.commit_index + 1
    assert not probes.can_start(1 << 40, 0)


@pytest.mark.parametrize("change", [{"outgoing": (1, 4, 5)}, {"is_voter": False}])
def test_no_probes_while_the_voters_change(change: dict) -> None:
    cluster, probes = start(3)
    vars(cluster.members[1].raft.membership).update(change)
    assert not probes.can_start(1 << 40, 0)
