"""Puts with a ttl."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from support import eventually

from engine.errors import NotFoundError
from engine.kv.client import operations

DAY = 86_400


def test_put_is_one_write_that_leaves_no_lease(store, blocking_store, prefix):
    before = {lease.id for lease in store.leases()}
    keys = [f"{prefix}{number}" for number in range(5)]
    for key in 4 * keys:
        assert store.put(key, "v", ttl=DAY) == blocking_store.get(key).modified
    added = [lease for lease in store.leases() if lease.id not in before]
    assert {lease.id for lease in added} == {store.get(key).lease for key in keys}
    assert {(lease.ttl, lease.keys) for lease in added} == {(DAY, 1)}
    store.put(keys[0], "for ever")
    for key in keys[1:]:
        store.delete(key)
    assert {lease.id for lease in store.leases()} <= before


def test_lease_of_the_key_can_be_used_like_any_other(store, tag):
    store.put(f"{tag}a", "v", ttl=DAY)
    lease = store.get(f"{tag}a").lease
    assert store.run(operations.lease_keep_alive(lease)) == DAY
    store.put(f"{tag}b", "v", lease=lease)
    store.delete_prefix(tag)
    store.put(f"{tag}moved", "v", lease=lease)
    assert store.run(operations.lease_time_to_live(lease))[2] == 1
    store.put(f"{tag}moved", "new", ttl=DAY)
    assert store.run(operations.lease_revoke(lease)) == 0
    assert store.get(f"{tag}moved").value == b"new"
    with pytest.raises(NotFoundError):
        store.run(operations.lease_keep_alive(lease))


def test_keys_that_expire_together_vanish_together(store, blocking_store, tag):
    """The log deletes them in many entries, and `get_many` reads them in many frames."""
    keys = [f"{tag}{number}" for number in range(8000)]
    lease = store.lease(DAY, key=tag)
    blocking_store.put_many(dict.fromkeys(keys, "v"), lease=lease.id)
    with ThreadPoolExecutor() as pool:
        revoked = pool.submit(lease.revoke)
        eventually(lambda: blocking_store.get(keys[0]) is None)
        assert blocking_store.get_many(keys[-1500:]) == [None] * 1500
        assert list(blocking_store.prefix(tag)) == []
        assert blocking_store.cas(keys[-1], None, "new")
        revoked.result()
