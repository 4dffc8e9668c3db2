"""Tests of the sharded store's lab (2021 and 2024), by name, in the simulator and on real
processes.

Most tests use three groups with one replica each. Those in which single replicas or all groups are
killed use three groups with three replicas each, and three replicas of the controller. Where the
lab waits for so many seconds, these tests wait until groups have settled or clients have made
progress, and the simulator checks that this took no longer. Beyond the lab, each test looks up
which group owns a key, replicas of the controller are killed too, and every history must be
linearizable.

`MUTANTS` lists bugs that certain tests must detect.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from labs.kv.kv_cases import Make, check_order, check_sizes, disable_history, unique_text
from labs.kv.kv_lab import Clerk
from labs.shards.shard_simulated_lab import check_bug_is_caught
from labs.shards.shardkv_clients import UNRELIABLE_SECONDS, Appenders, Records
from labs.shards.shardkv_lab import CONTROLLER, SEGMENT_BYTES, ShardLab
from support import ci_or_full, in_soak

from engine.sansio import SECOND
from engine.shards.group.follower import ControllerFollower
from engine.shards.group.group_state import REFUSED, GroupState
from engine.shards.group.request_handler import ShardRequestHandler
from engine.testing.simulations.shards.mutants import MUTANTS as SIMULATION_BUGS
from engine.testing.simulator.message_faults import MessageFaults
from engine.testing.simulator.mutation import MutantTable

pytestmark = pytest.mark.shardkv

GROUPS = 3
SHARDS = 10
LIMIT = 1000
"""The lab's maxraftstate, in tests that do not require a smaller one."""
SHORT_LIMIT = 100
MOVE_SECONDS = 1.0
"""Time that the lab allows for shards to move."""
PAUSE = ci_or_full(0.1, 0.02)
"""Pause of clients after each request, in seconds."""
SLOW_REPLIES = MessageFaults(reply_delay=(SECOND // 10, SECOND // 10))
LARGE_BYTES = 1000
DELETE_BYTES_MAX = 117_000 // 3
"""The lab's limit for one replica in each group, where all shards of the groups are counted."""
SEGMENTS_BYTES_MAX = 5 * SEGMENT_BYTES
"""Size of a short log, with prepared segments."""


def replicated(make: Make, snapshot_bytes: int = 0) -> ShardLab:
    return make(GROUPS, SHARDS, replicas=3, controllers=3, snapshot_bytes=snapshot_bytes)


# --- static and moving shards ---------------------------------------------------------------------


def test_static_shards(make: Make) -> None:
    """Without one of two groups, half of the keys can be read."""
    lab = make(GROUPS, SHARDS)
    lab.join(2)
    records = Records(lab, SHARDS)
    records.check_without(2)
    records.check()


def test_rejection(make: Make) -> None:
    """A group refuses requests for shards that it has given away, so clients that reach only this
    group wait."""
    lab = make(GROUPS, SHARDS)
    records = Records(lab, SHARDS)
    clerks = [lab.clerk() for _ in range(SHARDS)]
    for clerk in clerks:
        clerk.get("k")  # it learns that group 1 has all shards
        lab.cut_off(clerk, 2)
    lab.join(2)
    threads = records.start_readers(clerks)
    records.check_readers(threads, [2])
    lab.proxy.heal()
    threads.stop()


def test_join_leave(make: Make) -> None:
    """All keys move to a second group, which serves them without the first. Without a limit, no
    replica takes a snapshot."""
    lab = make(GROUPS, SHARDS)
    records = Records(lab, SHARDS)
    lab.operator.add(2)
    records.append()
    lab.operator.leave([1])
    records.append()
    with lab.within(MOVE_SECONDS, "the move"):
        lab.operator.settle()
    check_sizes(lab, 0)
    lab.kill_groups(1)
    records.check()


def test_snapshot(make: Make) -> None:
    """Three groups exchange shards, and restart from their snapshots."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=LIMIT)
    records = Records(lab, 30)
    lab.operator.add(2)
    lab.operator.add(3)
    lab.operator.leave([1])
    records.append()
    lab.operator.leave([2])
    with lab.within(MOVE_SECONDS, "the move"):
        lab.join(1)
    for _ in range(3):  # a log contains the entries since the snapshot before the last one
        records.append()
    check_sizes(lab, LIMIT)
    lab.restart_groups(*lab.groups)
    records.check()


def test_retry_across_move(make: Make) -> None:
    """An append is executed, its response is lost, and the shard moves to another group. The client
    retries there, and the append is not executed again. In the lab this may occur by chance."""
    lab = make(GROUPS, SHARDS)
    clerk, other, key = lab.clerk(), lab.clerk(), lab.keys(1)[0]
    clerk.get(key)  # it learns that the store is sharded
    clerk.append(key, unique_text(0, 0))
    lab.proxy.cut(clerk.name, "*", "reply")
    threads = lab.start_threads([clerk], lambda one, *_: one.append(key, unique_text(0, 1)))
    lab.until(lambda: unique_text(0, 1) in other.get(key), "the append")
    lab.operator.add(2)
    lab.leave(1)
    assert not threads.results
    lab.proxy.heal()
    threads.stop()
    check_order(other.get(key), 0, [0, 1])


def test_writes_during_move(make: Make) -> None:
    """Clients append to shards that are copied over slow links, and nothing is lost. In the lab
    this may occur by chance."""
    lab = make(GROUPS, SHARDS)
    lab.proxy.set_message_faults("*", "*", SLOW_REPLIES)
    load = Appenders(lab, PAUSE)
    lab.join(2)
    load.finish()


def test_exchange(make: Make) -> None:
    """Two groups give each other a shard at the same time, so neither may wait for the other. In
    the lab this may occur by chance."""
    lab = make(GROUPS, SHARDS)
    owners = lab.join(2).owners
    records = Records(lab, SHARDS)
    lab.kill_groups(1, 2)
    lab.operator.move(owners.index(1), 2)
    lab.operator.move(owners.index(2), 1)
    lab.restart_groups(1, 2)
    lab.operator.settle()
    records.check()


# --- unreliable networks --------------------------------------------------------------------------


def test_unreliable1(make: Make) -> None:
    """Keys move between three groups, while messages of groups, clients and the controller are
    lost."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=SHORT_LIMIT)
    lab.set_unreliable(True)
    records = Records(lab, SHARDS)
    lab.operator.add(2)
    lab.operator.add(3)
    lab.operator.leave([1])
    for _ in range(2):
        records.append()
    lab.operator.add(1)
    lab.operator.leave([2])
    for _ in range(2):
        records.check()


def change_groups(lab: ShardLab, await_progress: Callable[[], object]) -> None:
    """Let groups join and leave, in the order of the lab's tests of unreliable networks."""
    for joining, leaving in ((2, 0), (3, 0), (0, 1), (0, 2), (1, 0), (2, 0)):
        await_progress()
        if joining:
            lab.operator.add(joining)
        else:
            lab.operator.leave([leaving])
    await_progress()


def test_unreliable2(make: Make) -> None:
    """Clients append while groups join and leave."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=SHORT_LIMIT)
    lab.set_unreliable(True)
    load = Appenders(lab, PAUSE)
    change_groups(lab, load.await_more)
    lab.set_unreliable(False)
    load.finish()


def test_unreliable3(make: Make) -> None:
    """The same with random keys. Half of the requests are appends, one of twenty is a put."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=SHORT_LIMIT)
    lab.set_unreliable(True)
    keys, counts = lab.keys(SHARDS), [0] * SHARDS

    def work(clerk: Clerk, me: int, over: threading.Event) -> None:
        rng = random.Random(me)
        while not over.is_set():
            key, chance, text = rng.choice(keys), rng.random(), unique_text(me, counts[me])
            if chance < 0.5:
                clerk.append(key, text)
            elif chance < 0.55:
                clerk.put(key, text)
            else:
                clerk.get(key)
            counts[me] += 1
            over.wait(PAUSE)

    threads = lab.start_clients(SHARDS, work)

    def await_progress() -> None:
        target = sum(counts) + 3 * SHARDS
        lab.until(lambda: threads.failed or sum(counts) >= target, "requests")

    change_groups(lab, await_progress)
    threads.stop()


# --- challenges -----------------------------------------------------------------------------------


def test_challenge2_unaffected(make: Make) -> None:
    """A group serves the shards that it has while it waits for others, which cannot arrive."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=SHORT_LIMIT)
    lab.set_unreliable(True)
    owners = lab.join(2).owners
    records = Records(lab, SHARDS)
    lab.kill_groups(1)
    lab.operator.leave([1])
    lab.wait_until_adopted(2)
    own = records.in_shards([shard for shard, owner in enumerate(owners) if owner == 2])
    assert len(own) == SHARDS // 2
    for key in own:
        with lab.within(UNRELIABLE_SECONDS, "the use of a key"):
            records.append([key])
    records.check(own)
    lab.check_unsettled(2)
    lab.restart_groups(1)
    records.check()


def test_challenge2_partial(make: Make) -> None:
    """A group serves each shard as soon as it has arrived, although others cannot arrive."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=SHORT_LIMIT)
    lab.set_unreliable(True)
    owners = lab.join(2, 3).owners
    records = Records(lab, SHARDS)
    lab.kill_groups(1)
    lab.operator.leave([1, 3])
    available = records.in_shards([shard for shard, owner in enumerate(owners) if owner != 1])
    assert len(available) > owners.count(2)
    for key in available:
        with lab.within(UNRELIABLE_SECONDS, "the use of a key"):
            records.append([key])
    records.check(available)
    lab.check_unsettled(2)
    lab.restart_groups(1)
    records.check()


def test_challenge1_delete(make: Make) -> None:
    """Groups delete the shards that they have given away, from their disks too, where each replica
    has its last two snapshots. Like the lab's store, this one keeps no history."""
    lab = make(GROUPS, SHARDS, snapshot_bytes=1)
    disable_history(lab)
    records = Records(lab, 30, LARGE_BYTES)
    for _ in range(2):
        for joining, leaving in ((2, 1), (1, 2)):
            with lab.within(1.5 * MOVE_SECONDS, "the move"):
                lab.operator.add(joining)
                lab.leave(leaving)
            records.check(lab.keys(3))
    lab.join(2)
    lab.join(3)
    for _ in range(3):  # each write is followed by a snapshot
        records.append()
    limit = 2 * DELETE_BYTES_MAX + GROUPS * SEGMENTS_BYTES_MAX
    with lab.within(MOVE_SECONDS, "the deletion"):
        lab.until(lambda: lab.stored_bytes() <= limit, f"files of {limit} bytes")


# --- groups that are killed while clients use them ------------------------------------------------


def test_concurrent2(make: Make) -> None:
    """Clients append while groups join and leave, and two groups restart, without snapshots."""
    lab = replicated(make)
    change = lab.operator
    change.add(2)
    change.add(3)
    load = Appenders(lab, PAUSE)
    for joining, leaving in ([], [1, 3]), ([1, 3], [2]), ([2], [1, 3]):
        for group in joining:
            change.add(group)
        for group in leaving:
            change.leave([group])
        load.await_more()
    lab.kill_groups(2, 3)
    lab.restart_groups(2, 3)
    load.await_more()
    load.finish()
    check_sizes(lab, 0)


def test_miss_change(make: Make) -> None:
    """Replicas of groups and of the controller that were down follow all changes that they
    missed."""
    lab = replicated(make, LIMIT)
    change = lab.operator
    records = Records(lab, SHARDS)
    change.add(2)
    first, second = [[members[at] for members in lab.members.values()] for at in (0, 1)]
    lab.kill(*first)
    change.add(3)
    change.leave([2])
    change.leave([1])
    records.append()
    change.add(2)
    records.append()
    lab.restart(*first)
    records.append()
    lab.wait_until_equal()
    lab.kill(*second)
    change.add(1)
    change.leave([3])
    records.append()
    lab.restart(*second)
    records.check()


def test_concurrent1(make: Make) -> None:
    """Clients append while groups join and leave. All groups and the controller's leader are
    killed, and one group leaves before they are back."""
    lab = replicated(make, SHORT_LIMIT)
    change = lab.operator
    load = Appenders(lab, PAUSE)
    for step in (lambda: change.add(2), lambda: change.add(3), lambda: change.leave([1])):
        load.await_more()
        step()
    leader = lab.leader(lab.members[CONTROLLER])
    lab.kill(leader)
    lab.kill_groups(*lab.groups)
    change.leave([3])
    lab.restart_groups(*lab.groups)
    change.add(1)
    change.leave([2])
    lab.restart(leader)
    load.await_more()
    change.add(2)
    load.await_more()
    load.finish()


def test_concurrent3(make: Make) -> None:
    """Clients append while groups join and leave, and all groups restart at random times."""
    lab = replicated(make, SHORT_LIMIT)
    change = lab.operator
    load = Appenders(lab, PAUSE)
    for _ in range(ci_or_full(1, 5)):
        change.add(3)
        change.add(2)
        load.await_more(lab.rng.randrange(4))
        lab.restart_groups(*lab.groups)
        load.await_more(lab.rng.randrange(4))
        change.leave([2])
        change.leave([3])
        load.await_more(lab.rng.randrange(4))
    load.finish()


# --- planted bugs ---------------------------------------------------------------------------------

BUGS = MutantTable(SIMULATION_BUGS)


@BUGS.patch(GroupState, "read_frames")
def waits_for_all_shards(original: Any, self: GroupState, frames: list, bytes_max: int) -> Any:
    """Answer no reads while any shard is arriving."""
    return [REFUSED] * len(frames) if self.arriving else original(self, frames, bytes_max)


@BUGS.patch(ControllerFollower, "poll")
def controller_polled_rarely(original: Any, self: ControllerFollower, now: int) -> None:
    """Ask for the next configuration only every two seconds."""
    if now >= self.poll_at:
        original(self, now)
        self.poll_at = now + 2 * SECOND


@BUGS.patch(ShardRequestHandler, "snapshot_chunks")
def given_shards_stay_on_disk(original: Any, self: ShardRequestHandler) -> Any:
    """Keep the first snapshot of each configuration."""
    chunks, state = list(original(self)), self.group_state
    with suppress(FileExistsError):
        self._node.disk.create(f"old-{state and state.configuration.number}").write(0, chunks)
    return iter(chunks)


MUTANTS = [
    ("keys_of_other_groups_missing", test_rejection, "is '' instead of"),
    ("keys_of_other_groups_missing", test_static_shards, "is '' instead of"),
    ("duplicate_requests_lost_in_move", test_retry_across_move, r"\[0, 1, 1\] is not \[0, 1\]"),
    ("last_entries_not_copied", test_writes_during_move, "3: shard|is not"),
    ("groups_wait_for_each_other", test_exchange, "groups that have settled"),
    ("waits_for_all_shards", test_challenge2_unaffected, "replicas reachable|No answer"),
    ("waits_for_all_shards", test_challenge2_partial, "replicas reachable|No answer"),
    ("controller_polled_rarely", test_join_leave, "the move took"),
    ("given_shards_stay_on_disk", test_challenge1_delete, "files of"),
]
"""Bugs, a test that must detect each, and a pattern of the message with which it fails."""


@pytest.mark.parametrize(("bug", "test", "message"), MUTANTS, ids=[one[0] for one in MUTANTS])
@in_soak
def test_planted_bug_is_caught(bug: str, test: Any, message: str) -> None:
    check_bug_is_caught(test, message, BUGS[bug])
