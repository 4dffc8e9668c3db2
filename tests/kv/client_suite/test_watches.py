"""Watches of both clients."""

from __future__ import annotations

from typing import Any

import pytest
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed
from engine.kv.client import Store


@pytest.mark.parametrize("is_prefix", [False, True])
def test_watch_has_the_writes_after_its_creation(store: Store, tag: str, is_prefix: bool) -> None:
    store.put(tag, "before")
    watch = store.watch(tag, prefix=is_prefix)
    revision = store.put(tag, "after")
    assert next(watch)[:4] == (revision, tag.encode(), False, b"after")
    assert watch.wait(0) is None
    store.delete(tag)
    assert watch.wait(WATCHDOG).deleted


def test_closed_watch_ends(store: Store, tag: str) -> None:
    with store.watch(tag) as watch:
        store.put(tag, "unread")
    assert list(watch) == []
    with pytest.raises(ConnectionFailed, match="The watch was closed"):
        watch.wait(0)


@pytest.mark.parametrize("is_prefix", [False, True])
def test_quiet_watch_advances_with_the_store(store: Any, tag: str, is_prefix: bool) -> None:
    with store.watch(f"{tag}quiet", prefix=is_prefix) as watch:
        store.put(f"{tag}other", "")
        first = watch.after
        store.put(f"{tag}other", "")
        eventually(lambda: watch.wait(0.05) is None and watch.after != first)
        after = watch.after
    revision = store.put(f"{tag}quiet", "new")
    assert next(store.watch(f"{tag}quiet", prefix=is_prefix, after=after)).revision == revision
