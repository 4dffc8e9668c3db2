"""Tests of the shard controller's lab (2021 and 2024) and of `shardcfg` (2025), by name, in the
simulator and on real processes; and tests of lost messages and of replicas that are killed during
changes.

Each test begins with three replicas and configuration 0. `check_changes` after each is stricter
than the lab, whose checks for minimal transfers look at groups that do not exist. It compares all
configurations of all replicas.

`MUTANTS` lists bugs that certain tests must detect.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import ne
from typing import Any

import pytest
from labs.kv.kv_cases import Make
from labs.kv.kv_lab import ClientThreads
from labs.kv.kv_mutants import CLERK_BUGS
from labs.shards.shard_simulated_lab import check_bug_is_caught
from labs.shards.shardctrler_lab import check_changes, check_groups, history
from labs.shards.shardkv_lab import Operator, ShardLab
from support import ci_or_full

from engine.errors import OutcomeUnknown
from engine.kv.client.store import Store
from engine.kv.sharding import NO_GROUP, ShardConfiguration
from engine.shards.controller import ShardController
from engine.testing.chaos.nemesis import MESSAGE_FAULTS
from engine.testing.simulator.mutation import Patch

pytestmark = pytest.mark.shardctrler

SHARDS = CLIENTS = 10
GROUPS = range(11, 16)
"""Groups of the tests of minimal transfers."""
LEADER_SECONDS = 5.0
"""Limit for the election of a new leader."""


@contextmanager
def controller(make: Make, shards: int = SHARDS) -> Iterator[ShardLab]:
    """Run a controller without groups, and check its changes even if the block fails."""
    lab = make(0, shards, controllers=3)
    try:
        yield lab
    finally:
        check_changes(lab)


@pytest.fixture
def lab(make: Make) -> Iterator[ShardLab]:
    with controller(make) as started:
        yield started


def start_operators(lab: ShardLab, count: int, work: Any) -> ClientThreads:
    return lab.start_threads([lab.new_operator() for _ in range(count)], work)


# --- Basic ----------------------------------------------------------------------------------------


def join_and_leave(clerk: Operator) -> list[ShardConfiguration]:
    """Let two groups join and leave again. Return all configurations, as the client received
    them."""
    made = [clerk.query()]
    check_groups(made[0])
    for change, argument, groups in (
        (clerk.add, 1, [1]),
        (clerk.add, 2, [1, 2]),
        (clerk.leave, [1], [2]),
        (clerk.leave, [2], []),
    ):
        made.append(change(argument))
        check_groups(made[-1], *groups)
        assert clerk.query() == made[-1]
    return made


def test_basic_leave_join(lab: ShardLab) -> None:
    made = join_and_leave(lab.new_operator())
    assert history(lab) == made


def test_shardcfg_basic(make: Make) -> None:
    """The same with the twelve shards of the later lab."""
    with controller(make, 12) as lab:
        join_and_leave(lab.operator)


def test_historical_queries(lab: ShardLab) -> None:
    """Every configuration is still there while any replica is down. Here replicas are killed, and
    their own copies are compared after the restart."""
    clerk = lab.new_operator()
    made = join_and_leave(clerk)
    for replica in range(lab.servers):
        lab.kill(replica)
        assert [clerk.query(number) for number in range(len(made))] == made
        assert clerk.query() == clerk.query(len(made)) == made[-1]
        lab.restart(replica)
        assert history(lab) == made


def test_move(lab: ShardLab) -> None:
    """A move assigns one shard and makes a new configuration, unless the group has the shard."""
    clerk = lab.new_operator()
    clerk.add(503)
    now = clerk.add(504)
    for shard, before in enumerate(now.owners):
        group = 503 if shard < 5 else 504
        moved = clerk.move(shard, group)
        assert moved.number == now.number + (before != group)
        now = moved
    assert clerk.query().owners == (503,) * 5 + (504,) * 5
    clerk.leave([503])
    clerk.leave([504])


def test_concurrent_leave_join(lab: ShardLab) -> None:
    def work(clerk: Operator, me: int, _: threading.Event) -> None:
        group = 100 + 10 * me
        clerk.add(group + 1000)
        clerk.add(group)
        clerk.leave([group + 1000])

    start_operators(lab, CLIENTS, work).stop()
    check_groups(history(lab)[-1], *range(100, 200, 10))


def test_minimal_transfers_after_joins(lab: ShardLab) -> None:
    """`check_changes` requires the fewest moves, all of them to the new group."""
    clerk = lab.new_operator()
    for group in GROUPS:
        clerk.add(group)


def test_minimal_transfers_after_leaves(lab: ShardLab) -> None:
    """`check_changes` requires that only shards of the group that leaves move."""
    clerk = lab.new_operator()
    clerk.add(*GROUPS)
    for group in GROUPS:
        clerk.leave([group])


# --- Multi ----------------------------------------------------------------------------------------


def test_multi_group_join_leave(lab: ShardLab) -> None:
    clerk = lab.new_operator()
    check_groups(clerk.add(1, 2), 1, 2)
    check_groups(clerk.add(3), 1, 2, 3)
    check_groups(clerk.leave([1, 3]), 2)
    check_groups(clerk.leave([2]))


def test_concurrent_multi_leave_join(lab: ShardLab) -> None:
    def work(clerk: Operator, me: int, _: threading.Event) -> None:
        group = 1000 + me
        clerk.add(group, group + 1000, group + 2000)
        clerk.leave([group + 1000, group + 2000])

    start_operators(lab, CLIENTS, work).stop()
    check_groups(history(lab)[-1], *range(1000, 1000 + CLIENTS))


def test_minimal_transfers_after_multijoins(lab: ShardLab) -> None:
    """Five groups join three others at once."""
    clerk = lab.new_operator()
    clerk.add(1, 2, 3)
    clerk.add(*GROUPS)


def test_minimal_transfers_after_multileaves(lab: ShardLab) -> None:
    """Five of eight groups leave at once."""
    clerk = lab.new_operator()
    clerk.add(1, 2, 3, *GROUPS)
    clerk.leave(GROUPS)


def test_same_config_on_servers(lab: ShardLab) -> None:
    """A new leader has the same configuration, and so has the old one after its restart. The lab
    does not wait for a new leader."""
    clerk = lab.new_operator()
    newest = clerk.add(1, 2, 3)
    leader = lab.leader()
    lab.kill(leader)
    killed_at = lab.now()
    lab.leader()
    lab.check_time(killed_at, LEADER_SECONDS, "the election")
    assert clerk.query() == newest


def test_minimal_again(lab: ShardLab) -> None:
    """The lab allows four moves for both changes; here the first takes three."""
    clerk = lab.new_operator()
    clerk.add(1)
    before = clerk.add(2)
    joined = clerk.add(3)
    assert sum(map(ne, before.owners, joined.owners)) == 3
    left = clerk.leave([1])
    assert all(old in (1, new) for old, new in zip(joined.owners, left.owners, strict=True))


# --- failures during changes ----------------------------------------------------------------------


def test_conflicting_changes(lab: ShardLab) -> None:
    """A change that was computed from an old configuration is computed again."""
    first, second = lab.new_operator(), lab.new_operator()
    first.before_write = lambda: second.add(2)
    check_groups(first.add(1), 1, 2)
    first.before_write = lambda: second.leave([2])
    check_groups(first.add(3), 1, 3)


def start_without_responses(
    lab: ShardLab, clerk: Operator, change: Callable[[], object]
) -> ClientThreads:
    """Start a change in a thread, and return when it has taken effect. Its client receives no
    response from then on."""
    observer = lab.new_operator()
    number = observer.query().number
    clerk.create(SHARDS)  # changes nothing, but before its first write a client requests the time
    clerk.before_write = lambda: lab.proxy.cut(clerk.name, "*", "reply")
    threads = lab.start_threads([clerk], lambda *_: change())
    lab.until(lambda: observer.query().number > number, "the change")
    return threads


def test_lost_responses(lab: ShardLab) -> None:
    """A client that retries a change receives the response to the first request."""
    clerk = lab.new_operator()
    changes: tuple[Callable[[], ShardConfiguration], ...] = (
        lambda: clerk.add(1, 2),
        lambda: clerk.move(0, 3 - clerk.query().owners[0]),
        lambda: clerk.leave([1]),
    )
    for number, change in enumerate(changes, 1):
        threads = start_without_responses(lab, clerk, change)
        lab.proxy.heal()
        assert threads.stop()[0].number == number


def test_repeated_join_after_unknown_outcome(lab: ShardLab) -> None:
    clerk = lab.new_operator(3.0)
    threads = start_without_responses(lab, clerk, lambda: clerk.add(1))
    with pytest.raises(OutcomeUnknown):
        threads.stop()
    lab.proxy.heal()
    assert clerk.add(1).number == 1


def test_unreliable_network(lab: ShardLab) -> None:
    """Messages of clients and replicas are lost, delayed and duplicated."""

    def join(clerk: Operator, me: int, _: threading.Event) -> None:
        clerk.add(me + 1, me + 11)
        clerk.leave([me + 11])

    def move(clerk: Operator, me: int, _: threading.Event) -> None:
        owner = clerk.query().owners[me]
        for step in range(1, 4):
            clerk.move(me, (owner - 1 + step) % clients + 1)

    clients = 3
    lab.proxy.set_message_faults("*", "*", MESSAGE_FAULTS)
    threads = start_operators(lab, clients, join)
    threads.stop()
    lab.start_threads(threads.clerks, move).stop()


def test_replicas_killed_during_changes(lab: ShardLab) -> None:
    """Kill the leader, a follower, and all replicas at once, while groups join and leave."""

    def work(clerk: Operator, me: int, over: threading.Event) -> None:
        while not over.is_set():
            clerk.add(me + 1)
            clerk.leave([me + 1])

    threads = start_operators(lab, 3, work)

    def count_changes() -> int:
        return sum(len(clerk.requested) for clerk in threads.clerks)

    def await_changes() -> None:
        """Wait for one change more than there are clients, so that one began after this call."""
        target = count_changes() + len(threads.clerks) + 1
        lab.until(lambda: threads.failed or count_changes() >= target, "changes")

    def kill(*replicas: int) -> None:
        lab.kill(*replicas)
        if len(replicas) < lab.servers:
            await_changes()
        lab.restart(*replicas)
        await_changes()

    await_changes()
    for _ in range(ci_or_full(1, 5)):
        kill(lab.leader())
        kill((lab.leader() + 1) % lab.servers)
        kill(*range(lab.servers))
    threads.stop()


# --- planted bugs ---------------------------------------------------------------------------------


def _assign_all_anew(original: Any) -> Any:
    """Distribute the shards evenly without regard to their owners."""

    def write(self: ShardController, configuration: ShardConfiguration, revision: int) -> bool:
        shards, groups = range(len(configuration.owners)), [*configuration.groups] or [NO_GROUP]
        owners = tuple(groups[shard % len(groups)] for shard in shards)
        return bool(original(self, configuration._replace(owners=owners), revision))

    return write


def _ignore_compares(original: Any) -> Any:
    """Write a configuration even if the newest has changed."""
    return lambda self, compares, then, otherwise=(): original(self, [], then)


MUTANTS = {
    "assign_all_anew": (
        test_minimal_transfers_after_leaves,
        "moves instead of",
        (Patch(ShardController, "_write", _assign_all_anew),),
    ),
    "ignore_compares": (
        test_conflicting_changes,
        "the groups are",
        (Patch(Store, "txn", _ignore_compares),),
    ),
    "retry_with_new_sequence_number": (
        test_lost_responses,
        "Group 1 does not exist",
        CLERK_BUGS["retry_with_new_sequence_number"],
    ),
}
"""The test that must detect each bug, the message with which it fails, and the bug's patches."""


@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_caught(name: str) -> None:
    test, message, patches = MUTANTS[name]

    def run(make: Make) -> None:
        lab = make(0, SHARDS, controllers=3)
        test(lab)
        check_changes(lab)

    check_bug_is_caught(run, message, patches)
