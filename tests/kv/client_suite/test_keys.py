"""Reads, writes, transactions and their errors."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from kv.client_suite.deployments import DEPLOYMENTS, Deployment, only
from support import WATCHDOG

from engine.errors import (
    ConnectionFailed,
    NotFoundError,
    OutcomeUnknown,
    RefusedError,
    UsageError,
)
from engine.kv import commands as c
from engine.kv.client import CompareFailed, Store, VersionUnknown, operations


def put_until_definite(store: Store, key: str, version: int) -> int:
    """Repeat a put until its result is definite. A slow response makes the result unknown."""
    while True:
        with suppress(VersionUnknown):
            return store.put_version(key, "", version)


@only(*DEPLOYMENTS)
def test_put_append_and_delete(store: Store, prefix: str) -> None:
    key = prefix.encode()
    assert store.get(key) is None
    first = store.put(prefix, "v")
    second = store.append(key, b"w")
    assert second > first
    assert store.get(key) == (key, b"vw", first, second, 2, 0)
    local = store.get(key, local=True)
    assert local is None or local.created == first
    assert store.get(key, revision=first).value == b"v"
    assert store.delete(key)
    assert not store.delete(key)


def test_conditional_writes(store: Store, prefix: str) -> None:
    assert store.cas(prefix, None, "a")
    assert not store.cas(prefix, None, "b")
    assert not store.cas(prefix, "b", "c")
    assert store.cas(prefix, "a", "d")
    revision = store.get(prefix).modified
    assert not store.cas_revision(prefix, revision - 1, "e")
    assert store.cas_revision(prefix, revision, "f")
    with suppress(VersionUnknown):
        assert store.put_version(prefix, "g", 3) == 4
    with pytest.raises(CompareFailed):
        put_until_definite(store, prefix, 3)
    with pytest.raises(NotFoundError):
        put_until_definite(store, f"{prefix}missing", 5)
    assert store.get(prefix).value == b"g"


def test_transaction_runs_one_branch(store: Store, tag: str) -> None:
    a, b = f"{tag}a".encode(), f"{tag}b".encode()
    store.put(a, "1")
    arguments = [c.compare(a, c.VALUE, c.EQUAL, b"1")], [c.delete(a), c.put(b, b"2")], [c.get(b)]
    assert store.txn(*arguments).succeeded
    assert [found and found.value for found in store.get_many([a, b])] == [None, b"2"]
    again = store.txn(*arguments)
    assert (again.succeeded, again.answers[0][2]) == (False, b"2")


@only(*DEPLOYMENTS)
def test_transaction_across_shards_is_refused_whole(
    store: Store, deployment: Deployment, prefix: str
) -> None:
    writes = [c.put(f"{prefix}{n}".encode(), b"") for n in range(30)]
    with pytest.raises(UsageError) if deployment.is_sharded else nullcontext():
        store.txn([], writes)
    assert len(list(store.prefix(prefix))) == (0 if deployment.is_sharded else 30)


@only(*DEPLOYMENTS)
def test_ranges(store: Store, prefix: str) -> None:
    keys = [f"{prefix}{n:02}".encode() for n in range(12)]
    for key in keys:
        store.put(key, key)
    revision = store.info().revision

    def listed(**options: Any) -> list[bytes]:
        return [found.key for found in store.prefix(prefix, **options)]

    assert listed() == keys
    assert listed(reverse=True, limit=3) == keys[:-4:-1]
    assert listed(after=keys[8]) == keys[9:]
    assert {found.value for found in store.prefix(prefix, keys_only=True)} == {b""}
    assert [found.value for found in store.range(keys[2], keys[5])] == keys[2:5]
    assert [found.value for found in store.get_many(keys)] == keys
    assert store.count(keys[0], keys[7]) == 7
    assert store.delete_range(keys[0], keys[4]) == 4
    assert store.delete_prefix(prefix) == 8
    assert (listed(), listed(revision=revision)) == ([], keys)


def test_range_of_several_pages_returns_all_keys(store: Store, tag: str) -> None:
    keys, value = [f"{tag}{n:02}".encode() for n in range(13)], bytes(100_000)
    for key in keys:
        store.put(key, value)
    assert len(list(store.pages(keys[0], keys[-1] + b"\0"))) > 1
    for limit in (0, 12, 13, 14):
        found = [one.key for one in store.prefix(tag, limit=limit) if one.value == value]
        assert found == keys[: limit or None]
    assert store.delete_prefix(tag) == len(keys)


def test_invalid_arguments_are_refused(store: Store, prefix: str) -> None:
    for value in (3, None, [b"v"], "\ud800"):
        with pytest.raises(UsageError):
            store.put(prefix, value)
    for call in (
        lambda: store.cas_revision(prefix, -1, "v"),
        lambda: store.cas_revision(prefix, 1 << 63, "v"),
        lambda: store.put(prefix, "v", lease=-2),
        lambda: store.page(prefix, None, limit=-1),
        lambda: store.get_many(prefix),
        lambda: store.compact(-1),
        lambda: store.lease(0),
        lambda: store.txn([c.compare(b"k", 9, 0, 0)], []),
    ):
        with pytest.raises(UsageError):
            call()
    for size in (2 << 20, 17 << 20):
        with pytest.raises(RefusedError, match="is too"):
            store.put(prefix, bytes(size))
    assert store.get(prefix) is None


@only(*DEPLOYMENTS)
def test_timeouts_tell_whether_a_write_may_be_done(
    connect: Callable[..., Store], deployment: Deployment, prefix: str
) -> None:
    used, unused = connect(timeout=0.2), connect(timeout=0.2)
    for _ in range(2):  # then the client needs no further response before it sends one
        used.run(operations.put(prefix, ""), WATCHDOG)
    with deployment.stopped():
        with pytest.raises(OutcomeUnknown):
            used.put(prefix, "")
        with pytest.raises(ConnectionFailed, match="nothing was done"):
            unused.put(prefix, "")


@only("plain_folder")
def test_unknown_cluster_is_refused(connect: Callable[..., Store]) -> None:
    with pytest.raises(UsageError):
        connect("")
    with pytest.raises(NotFoundError, match="has no store"):
        connect("/no/such/folder")
