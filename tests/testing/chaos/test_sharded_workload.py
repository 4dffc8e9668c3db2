"""Workload of a sharded store: each key set is in one shard, and each shard has its own checks."""

from __future__ import annotations

import random
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

from engine.kernels.request_frames import slot_of
from engine.kv.client.shard_operations import find_shard
from engine.kv.sharding import shard_of
from engine.testing.chaos.generator import (
    SET_TYPES,
    KeySet,
    choose_operation,
    delete_whole_set,
    read_whole_set,
)
from engine.testing.chaos.invariants import Violation, WatchChecker
from engine.testing.chaos.runner import probe_keys
from engine.testing.chaos.workload import UNKNOWN_WRITES_MAX, SharedState
from engine.verify.history import Operation

SHARDS = 4


@pytest.mark.parametrize("set_type", SET_TYPES)
def test_operations_of_a_set_are_in_one_shard(set_type: str) -> None:
    """Otherwise a transaction would be refused, and a range would be read at several revisions."""
    rng, shards = random.Random(1), set()
    for number in range(40):
        key_set = KeySet(f"{set_type[0]}{number}", set_type, SHARDS)
        shards.add(key_set.shard)
        assert len({slot_of(key_set.key(name)) for name in ("a", "b")}) == 1
        requests = [choose_operation(key_set, rng, lambda: "<c.1>").request for _ in range(20)]
        requests += [read_whole_set(key_set).request, delete_whole_set(key_set)]
        for request in requests:
            if request.key is None:
                assert find_shard(request.command, SHARDS) == key_set.shard
            else:
                assert shard_of(request.key, SHARDS) == key_set.shard
    assert shards == set(range(SHARDS))


@pytest.mark.parametrize("shards", [1, 2, SHARDS, 64])
def test_every_shard_is_probed(shards: int) -> None:
    assert sorted(shard_of(key.encode(), shards) for key in probe_keys(shards)) == [*range(shards)]


def test_sets_of_a_shard_that_is_down_end_while_they_can_be_checked() -> None:
    nemesis: Any = SimpleNamespace(partitioned=False)
    shared, rng = SharedState(1, Event(), nemesis, SHARDS), random.Random(1)
    for number in range(200):
        key_set = shared.begin_operation(0, rng)
        shared.record_unknown(key_set, Operation("c", "delete", key_set.name, "a", number), [])
        shared.end_operation(key_set)
    assert {len(one.history) for one in shared.retired_sets} == {UNKNOWN_WRITES_MAX + 1}


def test_each_shard_has_its_own_revisions() -> None:
    nemesis: Any = SimpleNamespace(partitioned=False)
    shared = SharedState(1, Event(), nemesis, SHARDS)
    checkers = [WatchChecker() for _ in range(SHARDS)]
    for shard, checker in enumerate(checkers):
        shared.watch_checkers[shard].append(checker)
    sets = {one.shard: one for one in [KeySet(f"r{n}", "registers", SHARDS) for n in range(40)]}
    for shard, key_set in sets.items():
        revision = 10 * shard + 1
        operation: Any = SimpleNamespace(tokens=["<c.1>"], writes={"a": "<c.1>"})
        entry = Operation("c", "put", key_set.name, ("a", "<c.1>"), 1, 2, (revision, 1))
        shared.record_response(key_set, entry, operation, revision)
    assert shared.latest_revisions == shared.acknowledged_revisions == [1, 11, 21, 31]
    for shard, checker in enumerate(checkers):
        checker.on_event(10 * shard + 1, sets[shard].key("a").decode(), "<c.1>")
        checker.finish()
    shared.record_response(sets[2], entry, operation, 40)
    checkers[1].finish()
    with pytest.raises(Violation, match="missed the event"):
        checkers[2].finish()
