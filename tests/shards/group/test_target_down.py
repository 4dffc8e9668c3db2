"""Moves to a group that is down, and groups without their controller, as real processes."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from raw_redis_client import RawRedisClient
from shards.hand_started import KEYS, SHARDS, HandStartedStore, new_machine
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.kv.client.store import Store


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HandStartedStore]:
    with new_machine(tmp_path_factory.mktemp("parts")) as machine:
        store = HandStartedStore(machine)
        store.groups[3] = third = machine.new_part("three")
        third.become_group(3, store.controller_part)
        yield store


@pytest.fixture
def store(shared: HandStartedStore) -> Iterator[HandStartedStore]:
    """Return the store with all its shards in group 1, and two more groups."""
    shared.controller.join({number: part.endpoints for number, part in shared.groups.items()})
    for shard in range(SHARDS):
        shared.controller.move(shard, 1)
    shared.settle()
    yield shared
    shared.heal()
    assert shared.values() == shared.expected


def test_group_that_has_left_serves_until_its_moves_are_called_off(store: HandStartedStore) -> None:
    controller, target = store.controller, store.groups[2]
    target.stop()
    controller.leave([1, 3])
    store.wait_until_adopted(1)
    store.wait_until_adopted(3)
    # Group 3 holds nothing, and its configuration does not name the holder.
    seeds = [*target.endpoints.clients, *store.groups[3].endpoints.clients]
    with Store(seeds, timeout=WATCHDOG) as client, store.connect(3) as watcher:
        watch = watcher.watch(KEYS[0], after=client.put(KEYS[0], b"first"))
        store.expected[0] = b"second"
        client.put(KEYS[0], b"second")
        assert watch.wait(WATCHDOG).value == b"second"
    with store.connect(2, 3) as client:
        assert [found.key for found in client.range()] == sorted(KEYS)
    with RawRedisClient(store.groups[3].redis_address()) as redis:
        assert redis.call("append", KEYS[0], "!") == b":7\r\n"
    store.expected[0] += b"!"
    one = controller.call_off(0)
    assert (one.shards, one.configuration.owners) == ({0: 1}, (1, 2, 2, 2))
    rest = controller.call_off()
    assert (rest.shards, rest.handed_over) == ({1: 1, 2: 1, 3: 1}, ())
    assert [*rest.configuration.groups] == [1, 2]
    assert controller.call_off() == (rest.configuration, {}, ())
    target.start()
    store.settle()
    assert "shard 0 called off: no move from group 1 to group 2 (1 keys, " in store.groups[1].log()


def test_call_off_names_a_shard_that_does_not_move(store: HandStartedStore) -> None:
    with pytest.raises(RefusedError, match="Shard 2 is not moving: group 1 owns and serves it"):
        store.controller.call_off(2)
    with pytest.raises(UsageError, match="The shards are 0 to 3, not 4"):
        store.controller.call_off(4)


def test_move_that_was_handed_over_is_not_called_off(
    store: HandStartedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The moment of a handover is too short to stop a process in, so the report is altered."""
    report = eventually(store.groups[1].report)
    frozen = report.shards.shards[0]._replace(state="frozen", group=2)
    shards = report.shards._replace(shards=(frozen, *report.shards.shards[1:]))
    reports = {1: report._replace(shards=shards), 2: None}
    monkeypatch.setattr("engine.shards.controller.ask_groups", lambda *_, **__: reports)
    moved = store.controller.move(0, 2)
    with pytest.raises(RefusedError, match="Group 1 has handed shard 0 over"):
        store.controller.call_off(0)
    assert store.controller.call_off() == (moved, {}, (0,))


def test_shard_moves_on_to_a_third_group_and_is_logged(store: HandStartedStore) -> None:
    store.groups[2].stop()
    begins = {number: len(store.groups[number].log()) for number in (1, 3)}
    store.controller.move(1, 2)
    store.controller.move(1, 3)

    def lines(group: int) -> list[str]:
        found = re.findall("INFO shard 1 (.*)", store.groups[group].log()[begins[group] :])
        return [re.sub(r"\(1 keys, \d+ bytes\)", "(size)", line) for line in found]

    eventually(lambda: "deleted" in str(lines(1)), description="the end of the move")
    assert lines(1) == [
        "starts to move from group 1 to group 2 (size)",
        "called off: no move from group 1 to group 2 (size)",
        "starts to move from group 1 to group 3 (size)",
        "handed over from group 1 to group 3 (size)",
        "deleted in group 1: group 3 has stored it (size)",
    ]
    assert lines(3)[-1] == "taken over from group 1 by group 3 (size)"


def test_groups_start_and_serve_without_controller_and_first_group(store: HandStartedStore) -> None:
    store.controller.move(3, 2)
    store.settle()
    for part in (store.controller_part, store.groups[1], store.groups[2]):
        part.stop()
    store.groups[2].start()
    with store.connect() as client:
        assert client.put(KEYS[3], b"alone")
    store.expected[3] = b"alone"

    def error() -> str:
        with store.connect(timeout=0.5) as client:
            with pytest.raises(ConnectionFailed) as caught:
                client.get(KEYS[0])
            return str(caught.value)

    eventually(lambda: "0 of 1 replicas reachable in group 1, for shard 0." in error())
