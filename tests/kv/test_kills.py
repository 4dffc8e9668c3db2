"""A store on real processes keeps its acknowledged writes when replicas are killed."""

from __future__ import annotations

import pytest

from engine.testing import TemporaryStore

pytestmark = pytest.mark.processes


def test_writes_survive_kills_of_the_leader_and_of_all_replicas() -> None:
    with TemporaryStore() as store, store.client(timeout=None) as client:
        client.append("trail", b"a")
        store.kill_leader()
        client.append("trail", b"b")
        store.kill(*store.replicas())
        store.heal()
        client.append("trail", b"c")
        assert client.get("trail").value == b"abc"
