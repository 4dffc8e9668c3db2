"""Guarantees of the simulated network, the event queue and the fault plans."""

from __future__ import annotations

import random
from functools import partial

from engine.testing.simulator.bandwidth import HEADER_BYTES
from engine.testing.simulator.cluster import draw_plan
from engine.testing.simulator.event_queue import MILLISECOND, EventQueue
from engine.testing.simulator.network import Network, PipeFaults


def arrivals(faults: PipeFaults, *, cut: bool = False, seed: int = 0) -> list[int]:
    queue = EventQueue(seed)
    network = Network(queue, faults)
    received: list[int] = []
    for number in range(200):
        network.send("pipe", received.append, number)
    if cut:
        network.break_pipe("pipe")
        network.send("pipe", received.append, 200)
    while queue.step():
        pass
    return received


def test_pipe_without_faults_delivers_all_in_order() -> None:
    assert arrivals(PipeFaults()) == list(range(200))


def test_broken_pipe_loses_messages_in_flight() -> None:
    assert arrivals(PipeFaults(), cut=True) == [200]


def test_pipe_faults_lose_duplicate_and_reorder() -> None:
    lossy = arrivals(PipeFaults(loss=0.5))
    assert lossy == sorted(lossy)
    assert 50 < len(lossy) < 150
    assert len(arrivals(PipeFaults(duplicate=0.5))) > 250
    mixed = arrivals(PipeFaults(reorder=0.5, delay=MILLISECOND))
    assert mixed != sorted(mixed)
    assert sorted(mixed) == list(range(200))


def test_actions_at_one_time_run_in_scheduling_order() -> None:
    queue = EventQueue(0, keep=True)
    for number in (3, 1, 2):
        queue.schedule(number // 2, queue.log, "a", "b", number)
    while queue.step():
        pass
    assert [line[-1] for line in queue.lines] == ["1", "3", "2"]


def test_a_tenth_of_the_seeds_has_no_faults() -> None:
    faults = dict.fromkeys("abcdefgh", (0, 1))
    drawn = [draw_plan(random.Random(seed), {"n": (1, 2)}, faults) for seed in range(2000)]
    without_faults = sum(not any(plan[name] for name in faults) for plan in drawn)
    assert 150 < without_faults < 300
    assert {plan["n"] for plan in drawn} == {1, 2}


def test_limited_route_queues_messages_and_connections_take_turns() -> None:
    queue = EventQueue(0)
    bandwidth, left = Network(queue, PipeFaults()).bandwidth, {}
    bandwidth.limit(1_000_000)

    def transmit(name: str, route: tuple[str, str], connection: str, size: int) -> None:
        bandwidth.transmit(route, connection, size, lambda: left.update({name: queue.now}))

    transmit("large", ("a", "b"), "main", 1_000_000)
    transmit("behind", ("a", "b"), "main", 0)
    transmit("control", ("a", "b"), "control", 0)
    transmit("broken", ("a", "b"), "old", 1_000_000)
    transmit("other route", ("b", "a"), "main", 0)
    bandwidth.discard("old")
    while queue.step():
        pass
    assert list(left) == ["other route", "control", "large", "behind"]
    assert left["control"] < 5 * MILLISECOND
    assert left["behind"] == (1_000_000 + 3 * HEADER_BYTES) * 1000
    assert bandwidth.sent_bytes["a", "b"] == 2_000_000 + 4 * HEADER_BYTES


def test_healing_sends_the_queued_messages_once_and_in_order() -> None:
    queue = EventQueue(0)
    network, left = Network(queue, PipeFaults()), []
    network.bandwidth.limit(1000)
    for number in range(3):
        network.bandwidth.transmit(("a", "b"), "main", 100, partial(left.append, number))
    network.heal()
    assert left == [0, 1, 2]
    while queue.step():
        pass
    assert left == [0, 1, 2]
