"""Identities in a sharded store of 0.2 whose parts are upgraded one after the other."""

from __future__ import annotations

import pytest
from releases.installation import CURRENT
from shards.hand_started import SHARDS, HandStartedStore, new_machine

from engine.kv.client.store import Store
from engine.shards.registry import REGISTRY_KEY


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)], ids=["controller first", "groups first"])
def test_shards_move_between_releases_and_numbers_stay_taken(installation, tmp_path, order):
    installation.install(CURRENT)  # for the fault proxy, whose client is this process
    with new_machine(tmp_path) as machine:
        installation.install("0.2")
        store = HandStartedStore(machine, has_identities=False)
        with Store(store.controller_part.endpoints.clients) as keys:
            keys.delete(REGISTRY_KEY)  # the `create` of 0.2 writes none
        parts = {0: store.controller_part, **store.groups}
        installation.install(CURRENT)
        for number in order:
            parts[number].stop()
            parts[number].start()
            for group in (1, 2):
                store.controller.move(0, group)
                store.settle()
            assert store.values() == [b"ours"] * SHARDS
        store.has_identities = True
        store.settle()
        parts[2].stop()
        empty = machine.new_part("two")
        empty.become_group(2, parts[0])
        assert not empty.wait_for_refusal("this is not the group").shards.shards
