"""Tests of the shard controller's lab (2021 and 2024) and of `shardcfg` (2025), by name, on real
processes; and tests of lost messages and of replicas that are killed during changes.

All tests use the same three replicas, and each begins with configuration 0. `check_changes` at the
end of each test is stricter than the lab, whose checks for minimal transfers look at groups that do
not exist. It compares all configurations of all replicas.

`MUTANTS` lists bugs that certain tests must detect.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from operator import ne
from time import monotonic
from typing import Any

import pytest
from labs.kv.kv_mutants import CLERK_BUGS
from labs.kv.kv_process_lab import ClientThreads
from labs.shards.shardctrler_lab import (
    SECONDS,
    SHARDS,
    ControllerClerk,
    ControllerLab,
    check_groups,
)
from support import check_speed, ci_or_full, eventually

from engine.errors import EngineError, OutcomeUnknown
from engine.kv.client.store import Store
from engine.kv.sharding import NO_GROUP, ShardConfiguration
from engine.shards.controller import ShardController
from engine.testing.chaos.nemesis import MESSAGE_FAULTS
from engine.testing.simulator.message_faults import MessageFaults
from engine.testing.simulator.mutation import Patch, apply_patches

pytestmark = [pytest.mark.processes, pytest.mark.shardctrler]

CLIENTS = 10
GROUPS = range(11, 16)
"""Groups of the tests of minimal transfers."""
LEADER_SECONDS = 5.0
"""Limit for the election of a new leader; checked by a soak."""
NO_RESPONSES = MessageFaults(reply_loss=1.0)


@pytest.fixture(scope="module")
def replicas(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControllerLab]:
    with ControllerLab(tmp_path_factory.mktemp("controller"), seed=8) as lab:
        yield lab


@pytest.fixture
def lab(replicas: ControllerLab) -> Iterator[ControllerLab]:
    """Return the replicas with nothing but configuration 0."""
    replicas.begin_test()
    yield replicas
    replicas.end_test()


# --- Basic ----------------------------------------------------------------------------------------


def join_and_leave(clerk: ControllerClerk) -> list[ShardConfiguration]:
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


def test_basic_leave_join(lab: ControllerLab) -> None:
    made = join_and_leave(lab.clerk())
    assert lab.history() == made
    lab.check_changes()


def test_shardcfg_basic(lab: ControllerLab) -> None:
    """The same with the twelve shards of the later lab."""
    lab.begin_test(shards=12)
    join_and_leave(lab.clerk())
    lab.check_changes()


def test_historical_queries(lab: ControllerLab) -> None:
    """Every configuration is still there while any replica is down. Here replicas are killed, and
    their own copies are compared after the restart."""
    clerk = lab.clerk()
    made = join_and_leave(clerk)
    for replica in range(lab.servers):
        lab.kill(replica)
        assert [clerk.query(number) for number in range(len(made))] == made
        assert clerk.query() == clerk.query(len(made)) == made[-1]
        lab.restart(replica)
        assert lab.history() == made


def test_move(lab: ControllerLab) -> None:
    """A move assigns one shard and makes a new configuration, unless the group has the shard."""
    clerk = lab.clerk()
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
    lab.check_changes()


def test_concurrent_leave_join(lab: ControllerLab) -> None:
    def work(clerk: ControllerClerk, me: int, _: threading.Event) -> None:
        group = 100 + 10 * me
        clerk.add(group + 1000)
        clerk.add(group)
        clerk.leave([group + 1000])

    lab.start_clients(CLIENTS, work).stop(SECONDS)
    check_groups(lab.history()[-1], *range(100, 200, 10))
    lab.check_changes()


def test_minimal_transfers_after_joins(lab: ControllerLab) -> None:
    """`check_changes` requires the fewest moves, all of them to the new group."""
    clerk = lab.clerk()
    for group in GROUPS:
        clerk.add(group)
    lab.check_changes()


def test_minimal_transfers_after_leaves(lab: ControllerLab) -> None:
    """`check_changes` requires that only shards of the group that leaves move."""
    clerk = lab.clerk()
    clerk.add(*GROUPS)
    for group in GROUPS:
        clerk.leave([group])
    lab.check_changes()


# --- Multi ----------------------------------------------------------------------------------------


def test_multi_group_join_leave(lab: ControllerLab) -> None:
    clerk = lab.clerk()
    check_groups(clerk.add(1, 2), 1, 2)
    check_groups(clerk.add(3), 1, 2, 3)
    check_groups(clerk.leave([1, 3]), 2)
    check_groups(clerk.leave([2]))
    lab.check_changes()


def test_concurrent_multi_leave_join(lab: ControllerLab) -> None:
    def work(clerk: ControllerClerk, me: int, _: threading.Event) -> None:
        group = 1000 + me
        clerk.add(group, group + 1000, group + 2000)
        clerk.leave([group + 1000, group + 2000])

    lab.start_clients(CLIENTS, work).stop(SECONDS)
    check_groups(lab.history()[-1], *range(1000, 1000 + CLIENTS))
    lab.check_changes()


def test_minimal_transfers_after_multijoins(lab: ControllerLab) -> None:
    """Five groups join three others at once."""
    clerk = lab.clerk()
    clerk.add(1, 2, 3)
    clerk.add(*GROUPS)
    lab.check_changes()


def test_minimal_transfers_after_multileaves(lab: ControllerLab) -> None:
    """Five of eight groups leave at once."""
    clerk = lab.clerk()
    clerk.add(1, 2, 3, *GROUPS)
    clerk.leave(GROUPS)
    lab.check_changes()


def test_same_config_on_servers(lab: ControllerLab) -> None:
    """A new leader has the same configuration, and so has the old one after its restart. The lab
    does not wait for a new leader."""
    clerk = lab.clerk()
    newest = clerk.add(1, 2, 3)
    leader = lab.leader(seconds=SECONDS)
    lab.kill(leader)
    killed_at = monotonic()
    lab.leader(seconds=SECONDS)
    check_speed(monotonic() - killed_at, LEADER_SECONDS, "the election")
    assert clerk.query() == newest
    lab.restart(leader)
    lab.check_changes()


def test_minimal_again(lab: ControllerLab) -> None:
    """The lab allows four moves for both changes; here the first takes three."""
    clerk = lab.clerk()
    clerk.add(1)
    before = clerk.add(2)
    joined = clerk.add(3)
    assert sum(map(ne, before.owners, joined.owners)) == 3
    left = clerk.leave([1])
    assert all(old in (1, new) for old, new in zip(joined.owners, left.owners, strict=True))
    lab.check_changes()


# --- failures during changes ----------------------------------------------------------------------


def test_conflicting_changes(lab: ControllerLab) -> None:
    """A change that was computed from an old configuration is computed again."""
    first, second = lab.clerk(), lab.clerk()
    first.before_write = lambda: second.add(2)
    check_groups(first.add(1), 1, 2)
    first.before_write = lambda: second.leave([2])
    check_groups(first.add(3), 1, 3)
    lab.check_changes()


def start_without_responses(
    lab: ControllerLab, clerk: ControllerClerk, change: Callable[[], object]
) -> ClientThreads:
    """Start a change in a thread, and return when it has taken effect. Its client receives no
    response from then on."""
    observer = lab.clerk()
    number = observer.query().number
    clerk.create(SHARDS)  # changes nothing, but before its first write a client requests the time
    clerk.before_write = lambda: lab.proxy.set_message_faults(clerk.name, "*", NO_RESPONSES)
    threads = lab.start_threads([clerk], lambda *_: change())
    eventually(lambda: observer.query().number > number, description="the change")
    return threads


def test_lost_responses(lab: ControllerLab) -> None:
    """A client that retries a change receives the response to the first request."""
    clerk = lab.clerk()
    changes: tuple[Callable[[], ShardConfiguration], ...] = (
        lambda: clerk.add(1, 2),
        lambda: clerk.move(0, 3 - clerk.query().owners[0]),
        lambda: clerk.leave([1]),
    )
    for number, change in enumerate(changes, 1):
        threads = start_without_responses(lab, clerk, change)
        lab.set_unreliable(False)
        assert threads.stop(SECONDS)[0].number == number
    lab.check_changes()


def test_repeated_join_after_unknown_outcome(lab: ControllerLab) -> None:
    clerk = lab.clerk()
    threads = start_without_responses(lab, clerk, lambda: clerk.add(1))
    clerk.time_out_request()
    with pytest.raises(OutcomeUnknown):
        threads.stop(SECONDS)
    lab.set_unreliable(False)
    assert clerk.add(1).number == 1
    lab.check_changes()


def test_unreliable_network(lab: ControllerLab) -> None:
    """Messages of clients and replicas are lost, delayed and duplicated."""

    def join(clerk: ControllerClerk, me: int, _: threading.Event) -> None:
        clerk.add(me + 1, me + 11)
        clerk.leave([me + 11])

    def move(clerk: ControllerClerk, me: int, _: threading.Event) -> None:
        owner = clerk.query().owners[me]
        for step in range(1, 4):
            clerk.move(me, (owner - 1 + step) % clients + 1)

    clients = 3
    lab.proxy.set_message_faults("*", "*", MESSAGE_FAULTS)
    threads = lab.start_clients(clients, join)
    threads.stop(SECONDS)
    lab.start_threads(threads.clerks, move).stop(SECONDS)
    lab.set_unreliable(False)
    lab.check_changes()


def test_replicas_killed_during_changes(lab: ControllerLab) -> None:
    """Kill the leader, a follower, and all replicas at once, while groups join and leave."""

    def work(clerk: ControllerClerk, me: int, over: threading.Event) -> None:
        while not over.is_set():
            clerk.add(me + 1)
            clerk.leave([me + 1])

    threads = lab.start_clients(3, work)

    def count_changes() -> int:
        return sum(len(clerk.requested) for clerk in threads.clerks)

    def await_changes() -> None:
        """Wait for one change more than there are clients, so that one began after this call."""
        target = count_changes() + len(threads.clerks) + 1
        eventually(lambda: threads.failed or count_changes() >= target, description="changes")

    def kill(*replicas: int) -> None:
        lab.kill(*replicas)
        if len(replicas) < lab.servers:
            await_changes()
        lab.restart(*replicas)
        await_changes()

    await_changes()
    for _ in range(ci_or_full(1, 5)):
        kill(lab.leader(seconds=SECONDS))
        kill((lab.leader(seconds=SECONDS) + 1) % lab.servers)
        kill(*range(lab.servers))
    threads.stop(SECONDS)
    lab.check_changes()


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
def test_planted_bug_is_caught(lab: ControllerLab, name: str) -> None:
    test, message, patches = MUTANTS[name]
    with apply_patches(patches), pytest.raises((AssertionError, EngineError), match=message):
        test(lab)
