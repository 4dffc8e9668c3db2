"""Deletion of more keys than one request or one log entry may delete."""

from __future__ import annotations

import json
from typing import Any

from kv.client_suite.deployments import Deployment
from support import engine

from engine.kv import commands
from engine.kv.client import Store
from engine.kv.client.operations import txn

MANY = commands.ROWS_MAX + 1


def fill(store: Store, tag: str, count: int, lease: int = 0) -> None:
    puts = [commands.put(f"{tag}{n}".encode(), b"", lease) for n in range(count)]
    size = commands.TXN_OPS_MAX
    store.run_all([txn([], puts[first : first + size]) for first in range(0, count, size)])


def count(store: Store, prefix: str) -> int:
    return store.count(prefix, commands.prefix_end(prefix.encode()))


def test_prefix_of_any_size_is_deleted(store: Any, blocking_store: Store, tag: str) -> None:
    fill(blocking_store, f"{tag}a", MANY)
    store.put(f"{tag}b", "stays")
    assert store.delete_prefix(f"{tag}a") == MANY
    assert [found.value for found in blocking_store.prefix(tag)] == [b"stays"]


def test_command_reports_parts(deployment: Deployment, blocking_store: Store, tag: str) -> None:
    fill(blocking_store, tag, MANY)
    ran = engine("kv", "delete", tag, "--prefix", "--json", "--cluster", deployment.cluster)
    assert json.loads(ran.out) == {"deleted": MANY, "parts": 2, "error": None}
    assert "in 2 parts" in ran.err
    assert count(blocking_store, tag) == 0


def test_keys_are_gone_when_revoke_returns(store: Any, blocking_store: Store, tag: str) -> None:
    lease = store.lease(600)
    fill(blocking_store, tag, 3000, lease.id)
    lease.revoke()
    assert count(blocking_store, tag) == 0
