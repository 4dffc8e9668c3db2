"""Tests of a sharded store that the `diskv` lab repeats from the one before it, by name, on real
processes.

Groups of three replicas exchange shards. Where the lab waits for so many seconds, these tests
wait until groups have settled or clients have made progress. The lab never kills a replica of the
controller; here its leader loses its disk in most tests. Every history must be linearizable.
"""

from __future__ import annotations

import random
import threading
from pathlib import Path
from typing import Any

import pytest
from labs.kv.kv_cases import check_order, unique_text
from labs.kv.kv_lab import Clerk
from labs.shards.diskv_lab import SHARDS, DiskLab
from labs.shards.shardkv_clients import Records
from support import ci_or_full, first_seed

pytestmark = [pytest.mark.processes, pytest.mark.diskv, pytest.mark.real_timeouts]

GROUPS = ci_or_full(2, 3)
CLIENTS = 11
MOVES = ci_or_full(1, 3)
"""Number of shards that each client moves."""
PAUSE = ci_or_full(0.2, 0.0)
"""Pause of clients after two requests, in seconds."""


@pytest.fixture
def lab(checked: Any, tmp_path: Path) -> DiskLab:
    return checked(DiskLab(tmp_path, first_seed(), GROUPS))


def join_and_leave(lab: DiskLab, records: Records) -> None:
    """Let all groups join, and all except for the last one leave. All keys survive each change."""
    for group in lab.groups[1:]:
        lab.operator.add(group)
        records.append()
    for group in lab.groups[:-1]:
        lab.operator.leave([group])
        records.append()


def check_half(lab: DiskLab, records: Records, old: int, new: int) -> None:
    """Let a group join, which takes half of the shards from the only other one. Clients that cannot
    reach the old group read exactly this half. The lab accepts a third to two thirds."""
    owners = lab.join(new).owners
    assert owners.count(old) == owners.count(new) == SHARDS // 2, owners
    clerks = [lab.clerk() for _ in range(SHARDS)]
    for clerk in clerks:
        lab.cut_off(clerk, old)
    threads = records.start_readers(clerks)
    records.check_readers(threads, [old])
    lab.proxy.heal()
    threads.stop()


def test_basic(lab: DiskLab) -> None:
    """Ten keys survive each join and leave."""
    records = Records(lab, SHARDS)
    lab.replace_controller()
    join_and_leave(lab, records)


def test_move(lab: DiskLab) -> None:
    """A new group serves half of the keys without the old one."""
    check_half(lab, Records(lab, SHARDS), 1, 2)


def test_limp(lab: DiskLab) -> None:
    """Both with a dead replica in each group and in the controller. Beyond the lab, these replicas
    return without their disks."""
    records = Records(lab, SHARDS)
    dead = [members[-1] for members in lab.members.values()]
    lab.lose_disk(*dead)
    join_and_leave(lab, records)
    check_half(lab, records, GROUPS, 1)
    lab.restart(*dead)
    for group in lab.members:
        lab.wait_until_recovered(group)
    records.check()


def move_at_random(lab: DiskLab) -> None:
    """Let clients append to a key each and read it, while as many others move random shards to
    random groups."""
    lab.join(*lab.groups)
    keys = lab.keys(CLIENTS)

    def append(clerk: Clerk, me: int, over: threading.Event) -> None:
        number = 0
        while not over.is_set():
            clerk.append(keys[me], unique_text(me, number))
            number += 1
            check_order(clerk.get(keys[me]), me, range(number))
            over.wait(PAUSE)

    def move(operator: Any, me: int, _: threading.Event) -> None:
        rng = random.Random(me)
        for _ in range(MOVES):
            operator.move(rng.randrange(SHARDS), rng.choice(lab.groups))

    clients = lab.start_clients(CLIENTS, append)
    movers = lab.start_threads([lab.new_operator() for _ in range(CLIENTS)], move)
    lab.replace_controller()
    movers.stop()
    lab.operator.settle()
    clients.stop()


def test_concurrent(lab: DiskLab) -> None:
    """Eleven clients append, read and move shards."""
    move_at_random(lab)


def test_concurrent_unreliable(lab: DiskLab) -> None:
    """The same while a tenth of all messages is lost."""
    lab.set_unreliable(True)
    move_at_random(lab)
