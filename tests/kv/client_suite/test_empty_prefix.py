"""Deleting every key must be asked for explicitly: an empty prefix is refused."""

from __future__ import annotations

from typing import Any

import pytest
from kv.client_suite.deployments import Deployment
from support import engine

from engine.errors import UsageError
from engine.kv import commands
from engine.kv.client import Store, operations


def test_only_delete_all_deletes_every_key(store: Any) -> None:
    store.put_many({"": "", "a": "", "b": ""})
    for call in (
        lambda: store.delete_prefix(""),
        lambda: store.delete_range("", b""),
        lambda: store.txn([], [commands.delete_range("", commands.prefix_end(""))]),
        lambda: store.run(operations.delete_range(b"", b"")),
    ):
        with pytest.raises(UsageError, match="would delete every key: use `delete_all`"):
            call()
    assert store.delete_range("", "a") == 1
    assert (store.delete_all(), store.count()) == (2, 0)


def test_only_the_flag_all_deletes_every_key(deployment: Deployment, blocking_store: Store) -> None:
    def delete(*words: str) -> Any:
        return engine("kv", "delete", *words, "--cluster", deployment.cluster)

    blocking_store.put_many({"a": "", "b": "", "c": ""})
    for words in (["", "--prefix"], ["--prefix"], [], ["a", "--all"], ["--all", "--prefix"]):
        assert (delete(*words).code, blocking_store.count()) == (2, 3)
    assert "use --all" in delete("", "--prefix").err
    assert [delete("--all").out for _ in range(2)] == ["3\n", "0\n"]
