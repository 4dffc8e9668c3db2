"""`--timing fixed`, on which other tests rely: a leader stays until the test replaces it."""

from __future__ import annotations

import pytest
from fixed_leader import FIXED_TIMING, FixedLeaderStore
from raft_group import RaftGroup
from raft_partitions import isolate, term, under_load
from support import WATCHDOG, eventually

pytestmark = pytest.mark.processes


def test_leader_stays_until_it_is_replaced(tmp_path):
    with RaftGroup(tmp_path, 3, flags=FIXED_TIMING, trace=True) as group, under_load(group) as load:
        old, before = group.fix_leader(), term(group)
        others = [name for name in group.names if name != old]
        isolate(group, old)
        until = group.await_status(old).up_ms + 1500  # more than any other timeout
        eventually(lambda: group.await_status(old).up_ms > until)
        assert (group.fix_leader([old]), term(group)) == (old, before)
        assert {group.await_status(name).leader for name in group.names} == {group.ids[old]}
        assert group.fix_leader(others, wanted=others[1]) == others[1]
        assert group.fix_leader([old]) == old, "it cannot know of the new leader"
        group.proxy.heal()
        assert group.fix_leader() == others[1]
        before = term(group)
        assert (group.fix_leader(wanted=old), term(group)) == (old, before + 1)
        group.kill(old)
        group.await_leader(others)  # without a fired timer
        load.await_more(10)


def test_leaders_of_a_sharded_store_are_chosen():
    with FixedLeaderStore(groups=1) as store:
        client = store.client(timeout=WATCHDOG)
        for group in (0, 1):
            old = store.leader(group)
            store.pause(old)
            assert store.leader(group) != old
            store.heal()
            assert store.elect(old) == store.leader(group) == old
            client.put("key", str(group))
        assert client.get("key").value == b"1"
