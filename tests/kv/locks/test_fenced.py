"""Locks and elections on the replicated store, with real replicas and killed holders."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest
from kv.running_cluster import Cluster, three
from support import WATCHDOG, eventually

from engine.errors import RefusedError
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.locks import fenced
from engine.kv.locks.fenced import LockLost, NotAcquired

__all__ = ["three"]
pytestmark = pytest.mark.processes
CLIENTS, ROUNDS = 10, 3
TTL = 3600.0
"""No lease expires here; `test_lease_times.py` lets them expire in virtual time."""
FencedLock, Election = partial(fenced.FencedLock, ttl=TTL), partial(fenced.Election, ttl=TTL)

WORKER = """
import os, sys
from engine.kv.client import Store
from engine.kv.locks.fenced import FencedLock

folder, rounds, victim = sys.argv[1], int(sys.argv[2]), sys.argv[3]
with Store(folder, timeout=None) as store:
    for _ in range(rounds):
        with FencedLock(store, "shared", ttl=3600) as token:
            store.append("log", f"in {token};")
            if victim == "victim":
                print(token, flush=True)
                sys.stdin.read()
            found = store.get("counter")
            store.put("counter", str(int(found.value if found else 0) + 1))
            store.append("log", f"out {token};")
"""
"""Takes the lock repeatedly; a victim prints its token and keeps the lock."""


@pytest.fixture
def store(three: Cluster) -> Iterator[Store]:
    with Store(three.dir, timeout=WATCHDOG) as made:
        yield made


@pytest.fixture
def other(three: Cluster) -> Iterator[Store]:
    with Store(three.dir, timeout=WATCHDOG) as made:
        yield made


def test_holder_has_growing_token(store: Store, other: Store) -> None:
    lock = FencedLock(store, "a", value=b"me")
    assert (lock.token, lock.holder()) == (0, None)
    with lock as token:
        assert lock.token == token > 0
        found = FencedLock(other, "a").holder()
        assert found is not None
        assert (found.created, found.value) == (token, b"me")
        with pytest.raises(RefusedError, match="held here already"):
            lock.acquire()
        with pytest.raises(NotAcquired, match=f"held by 'me' with token {token}"):
            FencedLock(other, "a").acquire(0.1)
        with FencedLock(other, "b") as free:
            assert free > token
    assert (lock.token, lock.holder()) == (0, None)
    with FencedLock(other, "a") as after:
        assert after > token


def test_lock_names_are_not_prefixes(store: Store, other: Store) -> None:
    with FencedLock(store, "a"), FencedLock(other, "ab"), FencedLock(other, ""):
        pass


def test_waiter_that_times_out_leaves_no_lease(store: Store, other: Store) -> None:
    before = store.info().leases
    lock = FencedLock(other, "left")
    with FencedLock(store, "left"):
        for _ in range(3):
            with pytest.raises(NotAcquired):
                lock.acquire(0.01)
    assert store.info().leases == before
    assert lock.acquire(0) > 0
    lock.release()
    lock.release()


def test_lost_lock_does_not_hide_exception(store: Store) -> None:
    with pytest.raises(ZeroDivisionError):
        fail_after_losing(store)


def fail_after_losing(store: Store) -> None:
    with FencedLock(store, "short") as token:
        store.run(operations.lease_revoke(lease_of(store, "short", token)))
        _ = 1 // 0


def lease_of(store: Store, name: str, token: int) -> int:
    (lease,) = [one.lease for one in store.prefix(f"{name}/") if one.created == token]
    return lease


def test_lease_ended_before_joining_queue_is_reported(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = store.lease(TTL)
    lease.revoke()
    grant = operations.info()._replace(decode=lambda *_: (lease.id, 3.0))
    monkeypatch.setattr(operations, "lease_grant", lambda ttl: grant)
    with pytest.raises(LockLost, match=r"before the store responded: use a ttl of more than 3 s"):
        FencedLock(store, "tiny", ttl=3.0).acquire()


def test_waiters_acquire_in_order(three: Cluster, store: Store) -> None:
    order: list[int] = []

    def wait(number: int) -> None:
        with Store(three.dir, timeout=WATCHDOG) as own, FencedLock(own, "queue"):
            order.append(number)

    threads = []
    with FencedLock(store, "queue"):
        for number in range(4):
            threads.append(threading.Thread(target=wait, args=(number,)))
            threads[-1].start()
            eventually(
                lambda n=number: store.count("queue/", "queue0") == n + 2, description="it to wait"
            )
    for thread in threads:
        thread.join()
    assert order == [0, 1, 2, 3]


def test_killed_holder_keeps_mutual_exclusion(three: Cluster, store: Store) -> None:
    """Kill one of ten processes while it holds the lock.

    The others continue after its lease has ended, and not before; no two hold the lock at the same
    time, and tokens only grow.
    """

    def worker(rounds: int, role: str) -> subprocess.Popen[str]:
        words = [sys.executable, "-c", WORKER, three.dir, str(rounds), role]
        pipe = subprocess.PIPE
        return subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True)

    with ExitStack() as stack:
        victim = stack.enter_context(worker(1, "victim"))
        stack.callback(victim.kill)
        assert victim.stdout is not None
        held = int(victim.stdout.readline())
        others = []
        for _ in range(CLIENTS - 1):
            others.append(stack.enter_context(worker(ROUNDS, "")))
            stack.callback(others[-1].kill)
        victim.kill()
        eventually(lambda: store.count("shared/", "shared0") == CLIENTS, "all to wait")
        assert store.get("log").value == b"in %d;" % held
        store.run(operations.lease_revoke(lease_of(store, "shared", held)))
        for process in others:
            assert process.wait() == 0
    counter, log = store.get("counter"), store.get("log")
    assert counter is not None
    assert log is not None
    assert int(counter.value) == (CLIENTS - 1) * ROUNDS
    entries = re.findall(r"(in|out) (\d+);", log.value.decode())
    assert entries[0] == ("in", str(held))
    tokens = [int(token) for word, token in entries if word == "in"]
    assert len(tokens) == (CLIENTS - 1) * ROUNDS + 1
    assert tokens == sorted(set(tokens))
    expected = [("in", str(held))]
    for token in tokens[1:]:
        expected += [("in", str(token)), ("out", str(token))]
    assert entries == expected


def test_lock_survives_leader_change(three: Cluster, store: Store, other: Store) -> None:
    lock = FencedLock(store, "firm")
    lock.acquire()
    number = three.leader()
    died = three.kill(number)
    lock.keep_alive()
    with pytest.raises(NotAcquired):
        FencedLock(other, "firm").acquire(0.1)
    lock.release()
    three.wait_until_restarted(number, died)


def test_election_has_one_leader(store: Store, other: Store) -> None:
    first_candidate, second_candidate = (
        Election(store, "head", value=b"one"),
        Election(other, "head", value=b"two"),
    )
    assert first_candidate.leader() is None
    first = first_candidate.campaign()
    assert second_candidate.leader() == b"one"
    with pytest.raises(NotAcquired):
        second_candidate.campaign(0.05)
    first_candidate.resign()
    assert second_candidate.campaign() > first
    assert first_candidate.leader() == b"two"
    second_candidate.resign()
    assert second_candidate.leader() is None
