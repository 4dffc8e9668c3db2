"""Client calls that search for the leader among several servers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count, permutations
from typing import Any

import pytest

from engine.replica.client import LeaderCache, LeaderCall, ReadAppliedCall
from engine.replica.client_messages import (
    AppliedEntries,
    Count,
    GetCount,
    GetStatus,
    ReadApplied,
    Rejected,
    Status,
    Submit,
)
from engine.rpc import Outcome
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


def reading_call() -> tuple[ReadAppliedCall, Callable[..., list[Any]]]:
    """Return a call for the entries after index 5, and a function that passes messages to it, lets
    `retry_interval` pass, and returns what the call has sent."""
    call, times = ReadAppliedCall("a", {"a"}, ReadApplied(1, 5, 9), None), count(0, SECOND // 10)

    def step(*messages: object) -> list[Any]:
        call.step(next(times), [Received(peer("a"), one) for one in messages])
        return [send.message for send in call.ready().sends]

    assert step() == [call.request]
    return call, step


def status(probe: GetStatus, applied: int) -> Status:
    return Status(*[0] * len(Status._fields))._replace(number=probe.number, applied=applied)


def test_request_for_entries_is_not_repeated_while_they_may_be_under_way():
    call, step = reading_call()
    (probe,) = step()
    for _ in range(5):
        (probe,) = step(status(probe, 5))
    probes = [probe, *step()]
    later = step(*[status(one, 6) for one in probes]) + step() + step()
    assert {type(one) for one in later} == {GetStatus}
    assert step(answer := AppliedEntries(1, 6, (), 0, 0)) == []
    assert call.outcome == Outcome(answer)


def test_request_for_entries_is_repeated_once_a_later_status_has_overtaken_them():
    call, step = reading_call()
    (first,) = step()
    (second,) = step(status(first, 6))
    (third,) = step()
    assert step(status(second, 6)) == [call.request]
    assert [type(one) for one in step(status(third, 6))] == [GetStatus]
    call.step(SECOND, [LinkChanged(peer("a"), True)])
    assert [send.message for send in call.ready().sends] == [call.request]
