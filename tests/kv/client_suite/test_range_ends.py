"""None as the end of a range is refused where it could be taken to mean "no end"."""

from __future__ import annotations

from typing import Any

import pytest

from engine.errors import UsageError
from engine.kv import commands


def test_none_is_refused(store: Any, prefix: str) -> None:
    store.put(prefix, "")
    for method in store.range, store.pages, store.count, store.delete_range:
        with pytest.raises(UsageError, match='pass b"" for a range without end'):
            method(prefix, None)
    assert store.get(prefix) is not None


def test_none_selects_one_key_in_pages_watches_and_commands(store: Any, tag: str) -> None:
    store.put_many({tag: "", f"{tag}more": ""})
    assert store.page(tag, None).total == 1
    with store.watch(tag, None):
        assert store.txn([], [commands.delete_range(tag, None)]).answers[0][2] == 1
