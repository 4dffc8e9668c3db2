"""Tests of the later sharded store's lab (`shardkv1` of 2025), by name, in the simulator and on
real processes.

In the lab, the client that changes the configuration moves the shards, and a second client must
finish what the first has begun. Here such a client only writes the next configuration, and the
groups move their shards. So the tests of failing controllers cut that client off, and kill the
leader of the controller's replicas.

`test_shardkv` describes what both labs' tests have in common. In CI there are fewer groups and
rounds than in the lab.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
from labs.kv.kv_cases import Make, disable_history, put_concurrently
from labs.kv.kv_lab import ClientThreads
from labs.shards.shardkv_clients import READ_SECONDS, Records
from labs.shards.shardkv_lab import CONTROLLER, Operator, ShardLab
from support import ci_or_full

pytestmark = pytest.mark.shardkv1

SHARDS = 12
KEYS = ci_or_full(24, 60)
GROUPS = ci_or_full(5, 9)
ROUNDS = ci_or_full(1, 5)
PAUSE = 0.15
LARGE_KEYS, LARGE_BYTES = 60, 1000
RESUME_SECONDS = 2.0
"""Time in which a move ends once its group is back."""
DELETE_LIMIT = 10_000
"""Size of the log after which snapshots are taken in `delete_basic`, and by which they may grow."""


@pytest.fixture
def lab(make: Make) -> ShardLab:
    return make(GROUPS, SHARDS, controllers=3)


reliable_or_not = pytest.mark.parametrize(
    "unreliable", [False, True], ids=["reliable", "unreliable"]
)

# --- groups join and leave ------------------------------------------------------------------------


def test_init_query(lab: ShardLab) -> None:
    """All shards belong to the first group, also after the controller was killed."""
    configuration = lab.operator.query()
    assert configuration.owners == (1,) * SHARDS
    lab.restart_groups(CONTROLLER)
    assert lab.new_operator().query() == configuration


def test_static_one_shard_group(make: Make) -> None:
    """A group of three replicas serves all keys without its leader."""
    lab = make(1, SHARDS, replicas=3)
    records = Records(lab, KEYS)
    lab.kill(lab.leader(lab.members[1]))
    records.check()


def test_join_basic(lab: ShardLab) -> None:
    """Two groups have half of the keys each."""
    before, records = lab.operator.query(), Records(lab, KEYS)
    after = lab.join(2)
    assert after.number == before.number + 1
    assert after.groups.keys() == {1, 2}
    records.check_without(1)
    records.check_without(2)
    records.check()


def test_delete_basic(make: Make) -> None:
    """A group deletes what it has given away: the snapshots of two groups are hardly larger than
    that of one was. As in the lab, there is no history."""
    lab = make(2, SHARDS, snapshot_bytes=DELETE_LIMIT)
    disable_history(lab)
    for _ in range(2):  # the second time, snapshots contain all keys
        Records(lab, LARGE_KEYS, LARGE_BYTES)
    before = sum(lab.snapshots())
    lab.join(2)
    records = Records(lab, LARGE_KEYS, LARGE_BYTES)
    limit = before + DELETE_LIMIT
    lab.until(lambda: sum(lab.snapshots()) <= limit, f"snapshots of {limit} bytes")
    records.check()


def test_join_leave_basic(lab: ShardLab) -> None:
    """A group leaves, is killed, and joins again."""
    records = Records(lab, KEYS)
    lab.join(2)
    records.check_without(1)
    assert lab.leave(1).groups.keys() == {2}
    lab.kill_groups(1)
    records.check()
    lab.restart_groups(1)
    lab.join(1)
    records.check()
    records.check_without(2)


@reliable_or_not
def test_many_join_leave(lab: ShardLab, unreliable: bool) -> None:
    """All groups join one after the other, and leave."""
    records = Records(lab, KEYS)
    lab.set_unreliable(unreliable)
    for group in lab.groups[1:]:
        lab.join(group)
    records.check_without(2)
    for group in lab.groups[1:]:
        lab.leave(group)
    lab.set_unreliable(False)
    records.check()


def test_shutdown(lab: ShardLab) -> None:
    """All groups are killed and restart, also those that are not members."""
    records = Records(lab, KEYS)
    lab.join(2)
    lab.restart_groups(*lab.groups)
    records.check()


def test_progress_shutdown(lab: ShardLab) -> None:
    """Two of five groups are down, and the others serve their keys."""
    records = Records(lab, KEYS)
    lab.join(2, 3, 4, 5)
    records.check_without(2, 3)


def test_progress_join(lab: ShardLab) -> None:
    """Shards that do not move can be read while others move. The lab reads them while a fifth group
    joins and leaves; here this group waits for shards that cannot arrive."""
    records = Records(lab, KEYS)
    before = lab.join(2, 3, 4).owners
    lab.kill_groups(4)
    after = lab.operator.add(5).owners
    assert (4, 5) in zip(before, after, strict=True)
    lab.wait_until_adopted(1, 2, 3, 5)
    unmoved = [shard for shard in range(SHARDS) if before[shard] == after[shard] != 4]
    with lab.within(READ_SECONDS, "reading"):
        for _ in range(3):
            records.check(records.in_shards(unmoved))
    lab.check_unsettled(5)
    lab.restart_groups(4)
    lab.operator.settle()
    lab.leave(5)
    records.check()


@reliable_or_not
@pytest.mark.parametrize("clients", [1, 10], ids=["one", "many"])
def test_concurrent_clerks(lab: ShardLab, clients: int, unreliable: bool) -> None:
    """Clients write versions while groups join and leave. In the lab they all use one key."""
    lab.set_unreliable(unreliable)

    def change() -> None:
        for group in lab.groups[1:]:
            lab.join(group)
        for group in lab.groups[1:]:
            lab.leave(group)

    assert put_concurrently(lab, clients, change, keys=KEYS, pause=PAUSE)["ok"]


# --- clients that change the configuration fail ---------------------------------------------------


def test_join_leave_5b(lab: ShardLab) -> None:
    """Shards do not move while the group that has them is down, or the one that gets them. They
    move when it is back. The lab waits for two nanoseconds, and means seconds."""
    records = Records(lab, KEYS)
    lab.kill_groups(1)
    lab.operator.add(2)
    lab.check_unsettled(2)
    lab.restart_groups(1)
    with lab.within(RESUME_SECONDS, "the move"):
        lab.operator.settle()
    lab.kill_groups(2)
    lab.operator.leave([1])
    lab.check_unsettled(1)
    lab.restart_groups(2)
    with lab.within(RESUME_SECONDS, "the move"):
        lab.operator.settle()
    records.check()


def interrupt_change(
    lab: ShardLab, change: Callable[[Operator], object], lost: str
) -> ClientThreads:
    """Start a change in a thread, and cut its client off from the controller when it writes the
    configuration: the message that gets lost is its "request" or the "reply"."""
    operator, is_cut = lab.new_operator(), threading.Event()
    operator.create(SHARDS)  # changes nothing, but a client requests the time for its first write

    def cut() -> None:
        lab.cut_off(operator, CONTROLLER, lost)
        is_cut.set()

    operator.before_write = cut
    clerks: list[Any] = [operator]
    threads = lab.start_threads(clerks, lambda one, *_: change(one))
    lab.until(lambda: threads.failed or is_cut.is_set(), "the change")
    return threads


def test_recover_controller(lab: ShardLab) -> None:
    """The client that makes a change ends before or after the configuration is written, while a
    group is down. The groups complete a written change by themselves."""
    number = lab.join(2).number
    records = Records(lab, KEYS)
    for turn, lost in enumerate(("request", "reply") * ROUNDS):
        lab.kill_groups(1 + turn % 2)
        joins = 3 not in lab.operator.query().groups
        threads = interrupt_change(
            lab, lambda one, joins=joins: one.add(3) if joins else one.leave([3]), lost
        )
        number += lost == "reply"
        lab.until(lambda n=number: lab.operator.query().number == n, "the write")
        threads.abort()
        lab.proxy.heal()
        lab.restart_groups(1 + turn % 2)
        assert lab.operator.settle().number == number
        records.check()


@reliable_or_not
def test_concurrent_controllers(lab: ShardLab, unreliable: bool) -> None:
    """Four clients change the configuration at the same time, and each change is made once."""
    records, number = Records(lab, KEYS), lab.operator.query().number
    lab.set_unreliable(unreliable)
    rounds = 2 * ROUNDS

    def work(operator: Any, me: int, _: threading.Event) -> None:
        for _ in range(rounds):
            operator.add(me + 2)
            operator.leave([me + 2])

    clerks: list[Any] = [lab.new_operator() for _ in range(4)]
    threads = lab.start_threads(clerks, work)
    records.append(lab.keys(SHARDS))
    threads.stop()
    lab.set_unreliable(False)
    newest = lab.operator.settle()
    assert newest.number == number + 2 * rounds * len(clerks)
    assert newest.owners == (1,) * SHARDS
    records.check()


def test_partition_controller_join(lab: ShardLab) -> None:
    """A client lets a group join that is down, and is cut off. When it is connected again, its
    change has no further effect, although another client has made changes meanwhile."""
    records, number = Records(lab, KEYS), lab.operator.query().number
    lab.kill_groups(2)
    threads = interrupt_change(lab, lambda one: one.add(2), "reply")
    lab.until(lambda: 2 in lab.operator.query().groups, "the join")
    lab.restart_groups(2)
    lab.join(3)
    lab.leave(2)
    lab.proxy.heal()
    threads.stop()
    newest = lab.operator.settle()
    assert (newest.number, newest.groups.keys()) == (number + 3, {1, 3})
    records.check()


def join_and_leave(operator: Any, group: int, over: threading.Event) -> None:
    """Let a group join and leave in turn, each time after all groups have settled."""
    while not over.is_set():
        operator.add(group)
        operator.settle()
        operator.leave([group])
        operator.settle()


@pytest.mark.parametrize("clients", [0, 5], ids=["no_clerk", "clerks"])
@reliable_or_not
def test_partition_recovery(lab: ShardLab, clients: int, unreliable: bool) -> None:
    """A client that lets a group join and leave is cut off while another group is down, and the
    controller's leader is killed. A second client makes changes, and then the first one continues.
    """
    records, number = Records(lab, KEYS), lab.join(2).number
    lab.set_unreliable(unreliable)
    operators: list[Any] = []

    def recover() -> None:
        first: Any = lab.new_operator()
        operators.append(first)
        threads = lab.start_threads([first], lambda one, _, over: join_and_leave(one, 3, over))
        lab.until(lambda: threads.failed or len(first.requested) > 1, "changes")
        lab.kill_groups(1)
        lab.cut_off(first, CONTROLLER)
        leader = lab.leader(lab.members[CONTROLLER])
        lab.kill(leader)
        lab.restart_groups(1)
        lab.join(4)
        lab.leave(4)
        lab.restart(leader)
        lab.proxy.heal()
        threads.stop()

    def recover_repeatedly() -> None:
        for _ in range(ROUNDS):
            recover()

    if clients:
        put_concurrently(lab, clients, recover_repeatedly, keys=KEYS, pause=PAUSE)
    else:
        recover_repeatedly()
    lab.set_unreliable(False)
    changes = sum(len(operator.requested) for operator in operators) + 2 * ROUNDS
    assert lab.operator.query().number == number + changes
    records.check()
