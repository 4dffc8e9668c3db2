"""Tests of the `diskv` lab (2015) of replicas that are killed or lose their disks, by name, on real
processes. `test_diskv_groups` has the tests that the lab repeats from the one before it.

One group has all shards. Where the lab waits for so many seconds, these tests wait until all
replicas vote and have all entries, until disks are small, or until clients have made progress.
Every history must be linearizable. Docstrings state other requirements beyond the lab.

`MUTANTS` lists bugs that certain tests must detect.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from labs.kv.kv_cases import check_order, unique_text
from labs.kv.kv_lab import Clerk, ClientThreads
from labs.shards.diskv_lab import DiskLab, Values, lose_each_disk
from labs.shards.shardkv_clients import check_value
from labs.shards.shardkv_lab import CONTROLLER
from support import ci_or_full, first_seed

from engine.errors import ConnectionFailed
from engine.raft.membership import JOINING
from engine.replica.disk_recovery import MAJORITY_LOST

pytestmark = [pytest.mark.processes, pytest.mark.diskv, pytest.mark.real_timeouts]

KEY = "k1"
LARGE_BYTES = 1000
DISK_BYTES_MAX = 20_000
"""Disk budget of three replicas together, without the values that were appended."""
APPENDERS = 5


@pytest.fixture
def lab(checked: Any, tmp_path: Path) -> DiskLab:
    return checked(DiskLab(tmp_path, first_seed()))


@pytest.fixture
def larger(checked: Any, tmp_path: Path) -> DiskLab:
    return checked(DiskLab(tmp_path, first_seed(), replicas=5))


# --- killed replicas ------------------------------------------------------------------------------


def test_basic_persistence(lab: DiskLab) -> None:
    """All replicas are killed, also those of the controller. A client that reads meanwhile gets a
    response when they are back."""
    values = Values(lab)
    values.append(KEY)
    values.append(KEY)
    lab.kill(*range(lab.servers))
    threads = lab.start_threads([lab.clerk()], lambda clerk, *_: clerk.get(KEY))
    lab.restart(*lab.members[CONTROLLER])
    assert not threads.results, f"{threads.results} was read without a replica"
    lab.restart_groups(1)
    assert threads.stop() == {0: values.values[KEY]}
    values.append(KEY)
    values.check()


def test_one_restart(lab: DiskLab) -> None:
    """Each replica is killed and restarted, and misses writes."""
    values = Values(lab)
    for at in lab.members[1]:
        values.append("k1")
        values.put("k2")
        lab.kill(at)
        values.check()
        values.append("k1")
        values.put("k2")
        lab.restart(at)
        lab.wait_until_recovered()
        values.check()


# --- disk use -------------------------------------------------------------------------------------


def check_disks(lab: DiskLab, values: Values, limit: int) -> None:
    """Check that the group's files have at most `limit` bytes while it is idle, while all replicas
    are killed, and after their restart."""
    for _ in range(2):
        lab.wait_until_equal()
        lab.until(lambda: lab.is_small(limit), f"{limit} bytes instead of more")
        lab.kill_groups(1)
        assert lab.stored_bytes() <= limit, f"killed replicas store {lab.stored_bytes()} bytes"
        lab.restart_groups(1)
        values.check()


def test_disk_use(lab: DiskLab) -> None:
    """A value of 1000 bytes is overwritten many times."""
    values = Values(lab)
    values.put("k1")
    for _ in range(ci_or_full(40, 100) + lab.rng.randrange(20)):
        values.put("k2", LARGE_BYTES)
        values.append("k3", 1)
        values.clerk.get("k4")
    check_disks(lab, values, DISK_BYTES_MAX)


def test_append_use(lab: DiskLab) -> None:
    """1000 bytes are appended to a value many times. Each replica may store them once."""
    values, appends = Values(lab), ci_or_full(40, 100) + lab.rng.randrange(20)
    values.put("k1")
    for _ in range(appends):
        values.put("k2", LARGE_BYTES)
        values.append("k3", LARGE_BYTES)
        values.clerk.get("k4")
    check_disks(lab, values, DISK_BYTES_MAX + 3 * appends * LARGE_BYTES)


# --- lost disks -----------------------------------------------------------------------------------


def test_one_lost_disk(lab: DiskLab) -> None:
    """Each of three replicas loses its disk, so at the end all data has been copied. Beyond the
    lab, each can then be killed, because the others are complete."""
    values = Values(lab)
    for _ in range(7 + lab.rng.randrange(7)):
        values.append("k1")
        values.put("k2")
    lose_each_disk(lab, values, lab.members[1])
    for at in lab.members[1]:
        lab.kill(at)
        values.append("k1")
        values.check()
        lab.restart(at)


def test_one_lost_one_down(larger: DiskLab) -> None:
    """One of five replicas is down while the others lose their disks in turn. Beyond the lab, so
    does the leader of the controller."""
    lab, values = larger, Values(larger)
    values.append("k1")
    first, *others = lab.members[1]
    lab.kill(first)
    lab.replace_controller()
    lose_each_disk(lab, values, others)
    lab.restart(first)
    lab.wait_until_recovered()
    values.put("k2")
    values.check()


def test_concurrent_crash(lab: DiskLab) -> None:
    """Clients append to one key while replicas are killed, first with their disks and then without.
    Each append is present once and in order, also after another restart of each replica."""
    counts = [0] * APPENDERS

    def append(clerk: Clerk, me: int, over: threading.Event) -> None:
        while not over.is_set():
            clerk.append(KEY, unique_text(me, counts[me]))
            counts[me] += 1
            over.wait(0.2)

    threads = lab.start_clients(APPENDERS, append)

    def await_appends() -> None:
        targets = [count + 1 for count in counts]
        lab.until(lambda: threads.failed or all(map(int.__ge__, counts, targets)), "appends")

    members = lab.members[1]
    for end, at in product((lab.kill, lab.lose_disk), members[: ci_or_full(1, 3)]):
        await_appends()
        end(at)
        await_appends()
        lab.restart(at)
        lab.wait_until_recovered()
    threads.stop()
    clerk = lab.clerk()
    value = clerk.get(KEY)
    for me, count in enumerate(counts):
        check_order(value, me, range(count))
    for at in members:
        lab.restart(at)
        check_value(clerk, KEY, value)


def test_simultaneous(lab: DiskLab) -> None:
    """Replicas are killed while an append is executed on an unreliable network, at random moments.
    Every second one loses its disk. Each append is present once and in order."""
    lab.set_unreliable(True)
    clerk, observer, value = lab.clerk(), lab.clerk(), ""
    for number in range(ci_or_full(4, 50)):
        text, at = unique_text(0, number), lab.members[1][number % 3]
        threads = lab.start_threads([clerk], lambda one, *_, text=text: one.append(KEY, text))
        lab.run_for(0.2 * lab.rng.random())
        (lab.lose_disk if number % 2 else lab.kill)(at)
        found = observer.get(KEY)
        assert found in (value, value + text), f"{found!r} is not {value!r}, maybe with {text!r}"
        lab.restart(at)
        threads.stop()
        value += text
        check_value(observer, KEY, value)
        lab.wait_until_recovered()


def await_requests(
    lab: DiskLab, links: Sequence[tuple[int, int]], threads: ClientThreads, number: int = 15
) -> None:
    """Wait until so many more requests were sent on each of these links between replicas, or until
    a client has a response."""
    names = [(lab.names[source], lab.names[destination]) for source, destination in links]

    def sent() -> list[int]:
        return [lab.proxy.total(*link).requests for link in names]

    targets = [requests + number for requests in sent()]
    lab.until(lambda: threads.results or all(map(int.__ge__, sent(), targets)), "requests")


def test_rejoin_mix1(larger: DiskLab) -> None:
    """Of five replicas, one has missed writes, two have lost their disks, and the others are down.
    The first three serve nothing, although they are a majority. The lab observes them for three
    seconds; here they must have exchanged requests."""
    lab, values = larger, Values(larger)
    values.append(KEY)
    old, *lost = lab.members[1][:3]
    complete = lab.members[1][3:]
    lab.kill(old)
    values.append(KEY)
    values.append(KEY)
    lab.lose_disk(*lost)
    lab.kill(*complete)
    lab.restart(old, *lost)
    threads = lab.start_threads([lab.clerk()], lambda clerk, *_: clerk.get(KEY))
    await_requests(lab, [*product([old], lost), *product(lost, [old])], threads)
    assert not threads.results, f"{threads.results} was read from incomplete replicas"
    lab.restart(*complete)
    assert threads.stop() == {0: values.values[KEY]}
    values.append(KEY)
    lab.wait_until_recovered()
    values.check()


def test_rejoin_mix3(larger: DiskLab) -> None:
    """Of five replicas, two have missed more than a hundred appends, and another one has lost its
    disk. It must not vote for one of these two. Then two clients append at the same time."""
    lab, values = larger, Values(larger)
    values.append(KEY)
    first, *old = lab.members[1][:3]
    lab.kill(*old)
    for _ in range(100 + lab.rng.randrange(7)):
        values.append(KEY)
    lab.lose_disk(first)
    lab.restart(*old, first)
    texts = [unique_text(me, 0) for me in range(2)]
    threads = lab.start_clients(2, lambda clerk, me, _: clerk.append(KEY, texts[me]))
    threads.stop()
    value = values.values[KEY]
    found = values.clerk.get(KEY)
    assert found in (value + "".join(texts), value + "".join(reversed(texts))), f"{found!r}"


# --- beyond the lab -------------------------------------------------------------------------------


def test_majority_lost(lab: DiskLab) -> None:
    """Two of three replicas lose their disks. The group says so, and serves neither an empty store
    nor one without the latest writes. When the disks are found again, it has all data."""
    values = Values(lab)
    values.append(KEY)
    lost = lab.members[1][1:]
    lab.lose_disk(*lost)
    lab.restart(*lost)
    clerk = lab.clerk(1.0)

    def is_refused() -> bool:
        try:
            found = clerk.get(KEY)
        except ConnectionFailed as error:
            return MAJORITY_LOST in str(error)
        raise AssertionError(f"{found!r} was read from a minority")

    try:
        lab.until(is_refused, "the reason")
    finally:
        lab.return_disk(*lost)
    values.check()


def test_disk_found_after_replacement(lab: DiskLab) -> None:
    """A replica starts without its disk and is replaced. Then it starts with that disk again, as
    after a failed mount. It becomes a member again, so the group tolerates another failure."""
    values = Values(lab)
    at, other, _ = lab.members[1]
    lose_each_disk(lab, values, [at])
    lab.return_disk(at)
    lab.wait_until_recovered()
    lab.kill(other)
    values.append(KEY)
    values.check()


def test_data_before_vote(lab: DiskLab) -> None:
    """A replica that has lost its disk does not vote as long as it cannot get the data."""
    values = Values(lab)
    values.append(KEY)
    at, *others = lab.members[1]
    for other in others:
        lab.proxy.cut(lab.names[other], lab.names[at], "request")
    lab.lose_disk(at)
    lab.restart(at)
    lab.until(lambda: lab.role_of(at), "the replacement")
    for _ in range(5):
        values.append(KEY)
    role = lab.role_of(at)
    assert role == JOINING, f"{lab.names[at]} is a {role} without data"
    lab.proxy.heal()
    lab.wait_until_recovered()
    values.check()


# --- planted bugs ---------------------------------------------------------------------------------

MUTANTS: dict[str, tuple[Callable[[DiskLab], None], int, str]] = {
    "old_member_id": (test_one_lost_disk, 3, "do not know how they voted"),
    "ignored_restart": (test_rejoin_mix1, 5, "read from incomplete replicas"),
    "voter_without_data": (test_data_before_vote, 3, "is a voter without data"),
}
"""The test that must detect each bug of `diskv_server`, the number of replicas that it needs, and a
part of the message with which it fails."""


@pytest.mark.parametrize("bug", MUTANTS)
def test_planted_bug_is_caught(bug: str, tmp_path: Path) -> None:
    test, replicas, message = MUTANTS[bug]
    flags = "--plant", bug
    with (
        DiskLab(tmp_path, 1, replicas=replicas, controllers=1, flags=flags) as lab,
        pytest.raises(AssertionError, match=message),
    ):
        test(lab)
