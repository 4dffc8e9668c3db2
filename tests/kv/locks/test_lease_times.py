"""Leases of locks and of `engine kv lease keep-alive` in virtual time, on a real state machine."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import islice
from types import SimpleNamespace

import pytest
from kv.machine_requests import run_request

from engine.errors import ConnectionFailed, NotFoundError, RefusedError
from engine.kv import commands as c
from engine.kv.client import operations
from engine.kv.locks import fenced_protocol, lease_renewal
from engine.kv.locks.fenced import FencedLock, LockLost, NotAcquired
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import to_nanos

TTL = 3.0
STEP = 0.125


class VirtualStore:
    """Store whose time passes only while a client waits."""

    is_sharded = False

    def __init__(self):
        self.machine, self.now, self.is_down = KvStateMachine(), 1.0, False

    def sleep(self, seconds):
        self.now += max(seconds, 0)

    def run(self, request, seconds=None):
        if self.is_down:
            raise ConnectionFailed("No leader.")
        self.machine.apply(c.pack_entry(1, to_nanos(self.now), []))  # leases expire
        return run_request(self.machine, request, to_nanos(self.now))

    def watch(self, key, after):
        def wait(seconds):
            end = self.now + seconds
            while (found := self.run(operations.get(key))) and self.now < end:
                self.sleep(STEP)
            return None if found else SimpleNamespace(deleted=True)

        return nullcontext(SimpleNamespace(wait=wait, after=after))


@pytest.fixture
def store(monkeypatch):
    store = VirtualStore()
    for module in (fenced_protocol, lease_renewal):
        monkeypatch.setattr(module, "monotonic", lambda: store.now)
    return store


def test_lock_passes_on_when_its_lease_ends_and_not_before(store):
    lock = FencedLock(store, "a", ttl=TTL)
    first = lock.acquire()
    assert lock.until == store.now + TTL
    with FencedLock(store, "a") as second:
        assert second > first
        assert lock.until <= store.now <= lock.until + STEP
    with pytest.raises(LockLost, match="has ended"):
        lock.keep_alive()
    with pytest.raises(LockLost, match="had ended before it was released"):
        lock.release()
    with pytest.raises(RefusedError, match="not held here"):
        lock.keep_alive()


def test_keep_alive_extends_a_lock(store):
    lock = FencedLock(store, "a", ttl=TTL)
    lock.acquire()
    for _ in range(5):
        with pytest.raises(NotAcquired):
            FencedLock(store, "a", ttl=TTL).acquire(TTL - 2 * STEP)
        lock.keep_alive()
    lock.release()


def test_waiter_renews_its_lease(store):
    first = FencedLock(store, "a", ttl=10 * TTL).acquire()
    with FencedLock(store, "a", ttl=TTL) as second:
        assert second > first
        assert store.now > 10 * TTL


def test_renewals_outlast_the_ttl_and_an_outage_until_the_lease_is_revoked(store):
    lease, _ = store.run(operations.lease_grant(TTL))
    signals = SimpleNamespace(wait=lambda _, seconds: store.sleep(seconds), raise_if_arrived=int)
    outcomes = lease_renewal.renewals(store, lease, signals)
    assert list(islice(outcomes, 10)) == [TTL] * 10
    assert store.now > 2 * TTL
    store.is_down = True
    assert {type(error) for error in islice(outcomes, 5)} == {ConnectionFailed}
    store.is_down = False
    assert next(outcomes) == TTL
    store.run(operations.lease_revoke(lease))
    with pytest.raises(NotFoundError, match="has ended"):
        next(outcomes)


def test_lock_without_renewals_knows_when_its_lease_may_have_ended(store):
    lock = FencedLock(store, "a", ttl=TTL)
    lock.acquire()
    store.sleep(TTL - STEP)
    lock.check_held()
    store.sleep(STEP)
    with pytest.raises(LockLost, match="not renewed in time"):
        lock.check_held()


def test_renewals_of_a_block_keep_the_lock_and_report_an_outage_before_it_ends(store):
    reported = []
    lock = FencedLock(store, "a", ttl=TTL, on_lost=lambda _: reported.append(store.now))
    token = lock.acquire()
    while store.now < 10 * TTL:
        store.sleep(lock._run(lock._renew_in_block()))
        assert lock.holder().created == token
    store.is_down = True
    while store.now < lock.until:
        store.sleep(lock._run(lock._renew_in_block()))
    assert reported == [pytest.approx(lock.until - TTL / 6, abs=STEP)]
