"""Everyday use of leases and watches."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import islice

import pytest
from support import eventually

from engine.errors import ConnectionFailed, NotFoundError, RefusedError
from engine.kv import commands as c
from engine.kv.client import Compacted, Store


def test_end_of_a_lease_deletes_its_keys(store: Store, prefix: str) -> None:
    with store.lease(600) as lease:
        for number in range(8):
            store.put(f"{prefix}{number}", "", lease=lease.id)
        assert 300 < lease.keep_alive() <= 600
        assert [one.keys for one in store.leases() if one.id == lease.id] == [8]
    assert not list(store.prefix(prefix))
    with pytest.raises(NotFoundError):
        lease.keep_alive()
    with pytest.raises(NotFoundError):
        store.put(prefix, "", lease=lease.id)


def test_key_with_a_ttl_expires(store: Store, prefix: str) -> None:
    # The put is refused if its lease ends first.
    with store.watch(prefix) as watch, suppress(RefusedError):
        store.put(prefix, "", ttl=0.2)
        assert [event.deleted for event in islice(watch, 2)] == [False, True]
    assert store.get(prefix) is None


def test_watch_of_a_prefix_continues_at_its_position(store: Store, prefix: str) -> None:
    keys = [f"{prefix}{number}".encode() for number in range(10)]
    with store.watch(prefix, prefix=True) as watch:
        for key in keys:
            store.put(key, key)
        store.put(prefix[:-1], "outside")
        events = list(islice(watch, 4))
    with store.watch(prefix, prefix=True, after=watch.after) as again:
        events += islice(again, 6)
        assert again.wait(0) is None
    assert sorted((event.key, event.value) for event in events) == [(key, key) for key in keys]


def test_position_within_a_transaction_repeats_all_its_events(store: Store, tag: str) -> None:
    with store.watch(tag, prefix=True) as watch:
        store.txn([], [c.put(f"{tag}{number}".encode(), b"") for number in range(3)])
        first = next(watch)
    with store.watch(tag, prefix=True, after=watch.after) as again:
        assert next(again) == first


def test_watch_of_compacted_revisions_raises(store: Store, prefix: str) -> None:
    revision = store.put(prefix, "1")
    store.put(prefix, "2")
    store.put(prefix, "3")
    store.compact(store.info().revision)

    def is_refused() -> bool:
        try:
            with store.watch(prefix, after=revision) as watch:
                assert next(watch).value == b"2"  # from a follower that has not compacted yet
        except Compacted:
            return True
        return False

    eventually(is_refused)


def test_closed_client_refuses_calls(connect: Callable[..., Store], prefix: str) -> None:
    store = connect()
    lease, watch = store.lease(600), store.watch(prefix)
    store.close()
    store.close()
    for call in (store.info, lease.keep_alive, lambda: next(watch)):
        with pytest.raises(ConnectionFailed, match="was closed"):
            call()
    watch.close()
