"""Deferred acknowledgements have no effect: checked on a copy of the leader at every step."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from raft.staged_group import staged_group

from engine.kernels.checksum import crc32c
from engine.raft.config import LAB_TIMEOUTS
from engine.raft.leader import Leader
from engine.raft.messages import AppendReply, Propose, RequestReadIndex
from engine.replica.batching import ALL_ACKS, DISK_ACKS, NO_ACKS, deferrable_acks
from engine.sansio import Received, Synced
from engine.testing.simulations.raft.simulated_node import SimulatedNode


def effect_of_acks(node: SimulatedNode, kind: int) -> str:
    """Return the effect of handling the deferred acknowledgements at once; "" if there is none."""
    raft: Any = copy.deepcopy(node.raft)
    commit = raft.commit_index
    events: list[Any] = [Synced(raft.write_ticket)]
    if kind == ALL_ACKS:
        for member in raft.membership.peers:
            last, term, read_round = raft.log.last, raft.log.last_term, raft.role.reads.round
            reply = AppendReply(
                term, member, raft.node_id, last, read_round, True, last, 0, 0, False, False
            )
            events.append(Received(raft.link(member), reply))
    raft.step(raft.now, events)
    ready = raft.ready()
    if raft.commit_index != commit:
        return f"{commit} to {raft.commit_index} decided"
    return "reads confirmed" if ready.reads else ""


def wrong_deferrals(seed: int, kinds: Counter[int]) -> Iterator[str]:
    cluster = staged_group(seed, LAB_TIMEOUTS)
    cluster.on_read_ready = lambda *read: None  # type: ignore[method-assign]  # they are ours
    context = 10_000
    for step in range(4000):
        assert cluster.queue.step()
        leader = cluster.leader()
        if leader is None or type(leader.raft.role) is not Leader:
            continue
        kind = deferrable_acks(leader.raft)
        kinds[kind] += 1
        if kind and (effect := effect_of_acks(leader, kind)):
            yield effect
        if step % 40 == 0:
            context += 1
            body = b"%d" % context
            leader.deliver(Propose(context, ((crc32c(body), body),)))
        elif step % 40 == 20:
            leader.deliver(RequestReadIndex(context))


def test_deferrable_acks_change_nothing() -> None:
    kinds: Counter[int] = Counter()
    for seed in range(2):
        assert list(wrong_deferrals(seed, kinds)) == []
    assert min(kinds[kind] for kind in (NO_ACKS, DISK_ACKS, ALL_ACKS)) > 50, kinds


@pytest.mark.parametrize(
    "wrong",
    [
        lambda raft: DISK_ACKS,
        lambda raft: ALL_ACKS if raft.commit_index == raft.log.last else NO_ACKS,
    ],
)
def test_wrongly_deferred_acks_are_detected(wrong: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "deferrable_acks", wrong)
    assert any(any(wrong_deferrals(seed, Counter())) for seed in range(2))
