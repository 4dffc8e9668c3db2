"""Locks among other keys, their arguments, and what programs do with the objects."""

from __future__ import annotations

import copy
import pickle
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kv.locks.test_lease_times import VirtualStore

from engine.errors import UsageError
from engine.kv.client import operations
from engine.kv.client.store import Compacted, Event
from engine.kv.locks import lock_queue
from engine.kv.locks.fenced import FencedLock, LockLost, NotAcquired
from engine.kv.locks.signals import StoppedBySignal

LONG = 3600
SUFFIXES = st.builds(
    lambda zeros, rest: "0" * zeros + rest, st.integers(0, 16), st.text("0127af/-g", max_size=3)
)


@settings(max_examples=40)
@example({"0004"}, 1 << 50, 1)
@given(st.sets(SUFFIXES, max_size=20), st.sampled_from([0, 0xFE, 1 << 50]), st.integers(1, 3))
def test_holder_is_found_among_any_keys(suffixes: set[str], lease: int, page_keys: int) -> None:
    store = VirtualStore()
    store.run(operations.lease_grant(LONG, lease))
    for suffix in suffixes:
        store.run(operations.put(f"a/{suffix}", "data"))
    for _ in range(0x30):  # so that the keys of the lock overwrite none of these
        store.run(operations.lease_revoke(store.run(operations.lease_grant(LONG))[0]))
    with mock.patch.object(lock_queue, "PAGE_KEYS", page_keys):
        first, second = [FencedLock(store, "a", ttl=LONG, value="me") for _ in range(2)]
        assert first.holder() is None
        token = first.acquire(0)
        with pytest.raises(NotAcquired, match=f"held by 'me' with token {token}"):
            second.acquire(0)
        first.release()
        assert second.acquire(0) > token


@pytest.mark.parametrize("form", ["%d", "%07d", "7%x"])
def test_lock_does_not_read_all_data_under_its_name(form: str, monkeypatch) -> None:
    monkeypatch.setattr(lock_queue, "PAGE_KEYS", 10)
    store = VirtualStore()
    for number in range(500):
        store.run(operations.put("users/" + form % number, "data"))
    with mock.patch.object(store, "run", wraps=store.run) as requests:
        FencedLock(store, "users", ttl=LONG).acquire(0)
    assert requests.call_count <= 4


def test_overwritten_key_is_a_lost_lock() -> None:
    lock = FencedLock(store := VirtualStore(), "a", ttl=LONG)
    lock.acquire()
    store.run(operations.put(lock.holder().key, "data"))
    for call in (lock.keep_alive, lock.release):
        with pytest.raises(LockLost, match="deleted or overwritten"):
            call()


@pytest.mark.parametrize(
    "wrong", [{"name": None}, {"name": b"a"}, {"name": "\udc80"}, {"ttl": "1"}, {"on_lost": 1}]
)
def test_wrong_argument_is_refused_at_the_call(wrong: dict[str, object]) -> None:
    with pytest.raises(UsageError, match=f"`{next(iter(wrong))}` must be"):
        FencedLock(VirtualStore(), **{"name": "a"} | wrong)


@pytest.mark.parametrize("name", [Path("a/b"), 7])
def test_name_may_be_a_path_or_a_number(name: object) -> None:
    token = FencedLock(store := VirtualStore(), name, ttl=LONG).acquire()
    assert FencedLock(store, str(name)).holder().created == token


@pytest.mark.parametrize(
    "value",
    [
        LockLost("a"),
        NotAcquired("a"),
        StoppedBySignal(15),
        Compacted(3),
        Event(1, b"k", 0, b"", 1, 1),
    ],
    ids=repr,
)
def test_errors_and_events_survive_pickle_and_copy(value: object) -> None:
    for twin in (pickle.loads(pickle.dumps(value)), copy.copy(value), copy.deepcopy(value)):
        assert (repr(twin), getattr(twin, "__dict__", 0)) == (
            repr(value),
            getattr(value, "__dict__", 0),
        )
