"""Redis traffic in the simulations of the store. `test_kv` and `test_shards` find its mutants."""

import pytest
from support import ci_or_full, first_seed
from testing.simulations.seed_checks import (
    check_equal_traces,
    check_events,
    check_no_spinning,
    check_seeds,
)

from engine.testing.simulations.kv.simulation import SIMULATION as KV
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulations.redis.model import RedisModel
from engine.testing.simulations.redis.workload import REDIS_SEEDS, has_redis_traffic
from engine.testing.simulations.shards.simulation import SIMULATION as SHARDS
from engine.verify.history import Operation
from engine.verify.linearizable import find_nonlinearizable_key

REACHED = {
    "replies": 50_000,
    "elements popped": 3000,
    "elements returned": 500,
    "messages received": 5000,
    "scripts interrupted": 500,
    "waits timed out": 200,
    "waits cancelled": 100,
    "jobs sent again": 100,
    "entries delivered": 5000,
    "waits without a group": 200,
}
"""Least number of events in a thousand seeds: an event that never happens is not tested."""


def test_fixed_seeds_reach_all_events():
    check_events([*check_seeds(KV, (2, 6, 10, 38)), *check_seeds(SHARDS, (10,))], REACHED)


@pytest.mark.parametrize("simulation", [KV, SHARDS], ids=["kv", "shards"])
def test_seeds_violate_no_invariant(simulation):
    count = ci_or_full(ci=2, full=4) * REDIS_SEEDS
    seeds = filter(has_redis_traffic, range(first_seed(), first_seed() + count))
    assert check_seeds(simulation, seeds)


def test_key_that_expires_as_its_shard_is_frozen_is_recorded():
    assert check_seeds(SHARDS, [700602])


def test_write_that_full_disks_refuse_has_no_effect():
    assert check_seeds(KV, [110])


def test_waiting_does_not_spin():
    check_no_spinning(
        KV,
        ci_or_full(ci=(6,), full=range(2, 100, REDIS_SEEDS)),
        40,
        lambda process: isinstance(process, SimulatedNode) and process.server.has_backlog,
    )


def test_equal_seeds_give_equal_traces():
    assert check_equal_traces(SHARDS, 2, 0).counters["replies"]


@pytest.mark.parametrize(
    ("steps", "is_valid"),
    [
        ([("INCR a", ":1"), ("INCR a; INCR b", ":2 :1")], True),
        ([("INCR a", ":1"), ("INCR a", ":1")], False),
        ([("INCR a", None), ("INCR a", ":2")], True),
        ([("INCR a", None), ("INCR a", ":1")], True),
        ([("RPUSH a x y", ":2"), ("LPOP a", "$1 x"), ("BLPOP b a 0", "*2 $1 a $1 y")], True),
        ([("RPUSH a x y", ":2"), ("LPOP a", "$1 x"), ("LPOP a", "$1 x")], False),
        ([("RPUSH a x", ":1"), ("BLMOVE a b LEFT RIGHT 1", "*-1")], False),
        ([("HSET a f x", ":1"), ("RENAME a b", "+OK"), ("HGETALL b", "*0")], False),
        ([("INCR a", ":1"), ("PEXPIRE a 5", ":1"), ("INCR a", ":2"), ("GET a", "$-1")], True),
        ([("INCR a", ":1"), ("PEXPIRE a 5", ":1"), ("GET a", "$-1"), ("INCR a", ":2")], False),
        ([("INCR a", ":1"), ("PEXPIRE a 5", ":1"), ("SET a 7", "+OK"), ("GET a", "$-1")], False),
    ],
)
def test_model_judges_sequential_history(steps, is_valid):
    history = []
    for time, (text, lines) in enumerate(steps):
        commands = tuple(tuple(command.encode().split()) for command in text.split(";"))
        reply = lines and f"{lines} ".replace(" ", "\r\n").encode()
        history.append(
            Operation(time, "", "tag", commands, 2 * time, lines and 2 * time + 1, reply)
        )
    assert (find_nonlinearizable_key(history, RedisModel()) is None) is is_valid
