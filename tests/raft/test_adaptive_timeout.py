"""Adaptive election timeouts: a delayed but live leader stays in office on a busy computer."""

from __future__ import annotations

import random
from typing import Any

from raft.staged_group import staged_group
from support import ci_or_full

from engine.raft.adaptive_timeout import EXTENSION_MAX, HALF_LIFE, SAFETY, AdaptiveTimeout
from engine.raft.config import LAN_TIMEOUTS, MILLISECOND
from engine.sansio import SECOND
from engine.testing.simulator.mutation import Patch, apply_patches

BUSY_SECONDS = ci_or_full(ci=60, full=600)


def test_timeout_without_delays_is_the_configured_one() -> None:
    delays = AdaptiveTimeout(LAN_TIMEOUTS)
    for number in range(100):
        delays.record_silence(LAN_TIMEOUTS.heartbeat + number % 30 * MILLISECOND, number * SECOND)
        for timeout in (LAN_TIMEOUTS.election_min, LAN_TIMEOUTS.election_max):
            assert delays.extend(timeout, number * SECOND, 5 * MILLISECOND) == timeout


def test_measured_delay_extends_timeout_until_it_decays() -> None:
    delays, delay = AdaptiveTimeout(LAN_TIMEOUTS), 100 * MILLISECOND
    delays.record_silence(LAN_TIMEOUTS.heartbeat + delay, SECOND)
    at_once = delays.extend(LAN_TIMEOUTS.election_min, SECOND, 0)
    assert at_once == LAN_TIMEOUTS.heartbeat + SAFETY * delay > LAN_TIMEOUTS.election_min
    delays.record_silence(LAN_TIMEOUTS.heartbeat + delay // 10, SECOND)
    assert delays.extend(LAN_TIMEOUTS.election_min, SECOND, 0) == at_once
    later = SECOND + 2 * HALF_LIFE
    assert delays.extend(LAN_TIMEOUTS.election_min, later, 0) == LAN_TIMEOUTS.election_min


def test_timeout_extension_is_limited() -> None:
    delays = AdaptiveTimeout(LAN_TIMEOUTS)
    delays.record_silence(3600 * SECOND, SECOND)
    longest = delays.extend(LAN_TIMEOUTS.election_max, SECOND, 3600 * SECOND)
    limit = EXTENSION_MAX * LAN_TIMEOUTS.election_max
    assert 0.99 * limit < longest <= limit


def test_slow_disk_extends_timeout() -> None:
    delays, shortest = AdaptiveTimeout(LAN_TIMEOUTS), LAN_TIMEOUTS.election_min
    assert delays.extend(shortest, SECOND, 100 * MILLISECOND) > shortest


def terms_on_a_busy_machine(seed: int) -> int:
    """Run a group whose processes are paused repeatedly, for up to a third of a second, and return
    the number of terms that had a leader."""
    cluster = staged_group(seed, LAN_TIMEOUTS, checked=False)
    rng, timeline = random.Random(seed), cluster.queue

    def hold_up() -> None:
        node, duration = rng.choice(cluster.nodes()), rng.expovariate(1 / 60) * MILLISECOND
        node.pause(int(duration) % (SECOND // 3))
        timeline.schedule(rng.randrange(100 * MILLISECOND), hold_up)

    timeline.schedule(SECOND, hold_up)
    while timeline.now < BUSY_SECONDS * SECOND:
        assert timeline.step()
    return len(cluster.checker.leaders)


def _unchanged(_: Any) -> Any:
    return lambda self, timeout, now, disk: timeout


def test_leader_on_busy_machine_stays_elected() -> None:
    seeds = range(3)
    terms = [terms_on_a_busy_machine(seed) for seed in seeds]
    assert max(terms) <= 2, terms
    with apply_patches((Patch(AdaptiveTimeout, "extend", _unchanged),)):
        assert min(terms_on_a_busy_machine(seed) for seed in seeds) >= 4
