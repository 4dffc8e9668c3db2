"""The quota of every kind of store, as its operator and its clients see it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from kv.client_suite.deployments import Deployment
from support import engine

from engine.errors import RefusedError


def quota(deployment: Deployment, *arguments: str) -> list[dict[str, Any]]:
    """Run `engine kv quota` as an operator, and return the quota of each group."""
    cluster = deployment.cluster.removesuffix("/client")
    ran = engine("kv", "quota", "--cluster", cluster, *arguments, "--json")
    assert ran.code == 0, ran.out
    result = json.loads(ran.out)
    return [row["quota"] for row in (result["groups"] if deployment.is_sharded else [result])]


@pytest.fixture
def restored_quota(deployment: Deployment) -> Iterator[None]:
    yield
    assert {one["state"] for one in quota(deployment, "default")} == {"ok"}


@pytest.mark.usefixtures("restored_quota")
def test_full_store_serves_reads_and_deletes(
    store: Any, deployment: Deployment, prefix: str
) -> None:
    for n in range(16):
        store.put(f"{prefix}{n}", bytes(1000))
    assert {(one["bytes"], one["state"]) for one in quota(deployment, "0.5K")} == {(512, "full")}
    verb = "shards" if deployment.is_sharded else "kv"
    status = engine(verb, "status", "--cluster", deployment.cluster.removesuffix("/client"))
    assert re.search(r"quota .* of 512 B \(\d+ %, full\)", status.out)
    assert re.search(r"The quota is used up on .*: delete data, or raise it with", status.err)
    for options in ({}, {"ttl": 60}):
        with pytest.raises(RefusedError, match=r"store is full \([\d,]+ of 512 bytes are in use"):
            store.put(f"{prefix}more", "", **options)
    assert store.get(f"{prefix}0").value == bytes(1000)
    assert store.delete_prefix(prefix) == 16
