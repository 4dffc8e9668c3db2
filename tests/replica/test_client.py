"""Client calls that search for the leader among several servers."""

from __future__ import annotations

from itertools import permutations

import pytest

from engine.replica.client import LeaderCache, LeaderCall
from engine.replica.client_messages import Count, GetCount, Rejected, Submit
from engine.sansio import SECOND, LinkChanged, Received, peer

SERVERS = tuple(f"ipc:///s{number}" for number in range(6))


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(("dead", "leader"), [*permutations(range(6), 2)])
def test_leader_listed_after_dead_server_is_found(dead, leader, is_connected):
    """Rejections name the leader by its ID, which the client can only map after contact with it."""
    call = LeaderCall(LeaderCache(SERVERS), GetCount(1), 10 * SECOND)
    live = [address for index, address in enumerate(SERVERS) if index != dead]
    now, contacted = 0, set()
    call.step(now, [LinkChanged(peer(one), True) for one in (SERVERS if is_connected else live)])
    for _ in range(70 if is_connected else 30):
        sends = [send for send in call.ready().sends if send.link.principal in live]
        events = []
        for send in sends:
            index = SERVERS.index(send.link.principal)
            contacted.add(index)
            if index == leader:
                answer = Count(100 + index, 1, 7, 0)
            else:
                answer = Rejected(100 + index, (1,), "does not lead", 100 + leader, False)
            events.append(Received(send.link, answer))
        now += SECOND // 20
        call.step(now, events)
        if call.outcome is not None:
            break
    assert call.outcome is not None, f"only {sorted(contacted)} were contacted"
    assert call.outcome.answer == Count(100 + leader, 1, 7, 0)


def test_only_the_next_command_goes_past_a_silent_server():
    cache = LeaderCache(SERVERS)
    cache.connected.update(SERVERS)
    for number in range(2):
        call = LeaderCall(cache, Submit(number, b"x"), 5 * SECOND)
        for second in range(6):
            call.step((6 * number + second) * SECOND, [])
        assert [send.link.principal for send in call.ready().sends] == [SERVERS[number]]
