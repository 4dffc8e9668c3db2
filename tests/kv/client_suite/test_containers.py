"""Hashes, lists, sets, sorted sets and streams, as both clients see them."""

from __future__ import annotations

from typing import Any

import pytest
from kv.effects import AS_PYTHON, SAMPLES, import_records, sample

from engine.kv import commands
from engine.kv.client import Store, WrongKind
from engine.kv.locks.fenced import FencedLock


def test_members_rows_and_events(store: Any, blocking_store: Store, prefix: str) -> None:
    with store.watch(prefix, prefix=True, after=store.info().revision) as watch:
        import_records(blocking_store, *[sample(prefix + kind, kind) for kind in SAMPLES])
        store.put(f"{prefix}string", "")
        expected = sorted((f"{prefix}{kind}".encode(), kind, 1) for kind in (*SAMPLES, "string"))
        events = [next(watch) for _ in expected]
    for found in events, store.prefix(prefix), store.prefix(prefix, keys_only=True):
        assert sorted((one.key, one.kind, one.version) for one in found) == expected
    assert {kind: store.members(prefix + kind) for kind in SAMPLES} == AS_PYTHON
    assert list(store.members(f"{prefix}zset")) == [b"z", b"a", b"b"]
    assert store.members(f"{prefix}missing") is None
    with pytest.raises(WrongKind, match="holds a string: read it with `get`"):
        store.members(f"{prefix}string")


def test_container_of_several_pages(store: Any, blocking_store: Store, prefix: str) -> None:
    elements = [str(-number) for number in range(commands.ROWS_MAX + 1)]
    import_records(blocking_store, sample(prefix, "list", members=elements))
    assert store.members(prefix) == [element.encode() for element in elements]


def test_requests_for_strings_name_key_and_kind(
    store: Any, blocking_store: Store, tag: str
) -> None:
    import_records(blocking_store, sample(tag, "set"))
    key, revision = tag.encode(), store.info().revision
    for request in (
        lambda: store.get(key),
        lambda: store.get(key, revision=revision),
        lambda: store.get_many(["missing", key]),
        lambda: store.append(key, "x"),
        lambda: store.cas(key, "", "x"),
        lambda: store.pipeline().get(key).execute(),
        lambda: store.txn([], [commands.append(key, b"x")]),
    ):
        with pytest.raises(
            WrongKind, match=r"holds a set: read it with `Store\.members`"
        ) as raised:
            request()
        assert (raised.value.key, raised.value.kind) == (key, "set")
    got, listed = store.txn([], [commands.get(key), commands.key_range(key, None)]).answers
    assert (got[0], listed[4][0][4]) == (commands.WRONG_KIND, 1)
    store.put(key, "replaced")
    assert store.get(key).value == b"replaced"


def test_container_does_not_hold_a_lock(blocking_store: Store, tag: str) -> None:
    import_records(blocking_store, sample(f"{tag}/hash", "hash"))
    lock = FencedLock(blocking_store, tag)
    assert lock.holder() is None
    assert lock.acquire(timeout=0)
    lock.release()
