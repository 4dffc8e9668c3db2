"""Empty, foreign and old groups and controllers at the addresses of the right ones, as real
processes. The tests share one store, whose parts are put back after each."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest
from raw_redis_client import RawRedisClient
from shards.hand_started import KEYS, SHARDS, HandStartedStore, Machine, new_machine
from support import eventually

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.sharding import GroupEndpoints

OURS = [b"ours"] * SHARDS


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with new_machine(tmp_path_factory.mktemp("parts")) as started:
        yield started


@pytest.fixture(scope="module")
def shared(machine: Machine) -> HandStartedStore:
    return HandStartedStore(machine)


@pytest.fixture
def store(shared: HandStartedStore) -> Iterator[HandStartedStore]:
    """Return the store, which must have all its keys after the test."""
    yield shared
    shared.heal()
    assert shared.values() == OURS


def wait_for_error(store: HandStartedStore, key: bytes, words: str, *groups: int) -> None:
    """Read a key with new clients, which must fail, until the error has these words."""

    def has_words() -> bool:
        with store.connect(*groups, timeout=0.5) as client:
            with pytest.raises(ConnectionFailed) as caught:
                client.get(key)
            return words in str(caught.value)

    eventually(has_words, description=f"an error with {words!r}")


def test_wiped_group_serves_nothing(machine: Machine, store: HandStartedStore) -> None:
    real, shard = store.groups[2], store.shards_of(2)[0]
    real.stop()
    empty = machine.new_part("two")
    empty.become_group(2, store.controller_part)
    report = empty.wait_for_refusal("this is not the group that has the number 2")
    assert (report.is_admitted, report.configuration, report.shards.shards) == (False, None, ())
    eventually(lambda: "group 2 is not admitted" in store.controller_part.log())
    words = f"in group 2, for shard {shard}; the group does not serve the shard"
    wait_for_error(store, KEYS[shard], words)


def test_wiped_first_group_takes_no_shards(machine: Machine, store: HandStartedStore) -> None:
    real, mine, other = store.groups[1], store.shards_of(1)[0], store.shards_of(2)[0]
    real.stop()
    empty = machine.new_part("one")
    with pytest.raises(RefusedError, match="this is not the group that has the number 1"):
        empty.become_group(1, store.controller_part, holds_all=True)
    wait_for_error(store, KEYS[mine], f"in group 1, for shard {mine}")
    wait_for_error(store, KEYS[mine], "none belongs to a group of the sharded store", 1)
    with store.connect() as client:
        assert client.get(KEYS[other]).value == b"ours"


def test_number_is_never_used_twice(machine: Machine, store: HandStartedStore) -> None:
    controller, real = store.controller, store.groups[2]
    controller.leave([2])
    store.settle()
    real.stop()
    new = machine.new_part("three")
    new.become_group(2, store.controller_part)
    new.wait_for_refusal("this is not the group that has the number 2")
    with pytest.raises(RefusedError, match="another group has had its number"):
        controller.join({2: new.endpoints})
    with pytest.raises(RefusedError, match="it is group 2 of a store with 4 shards already"):
        new.become_group(3, store.controller_part)
    new.stop()
    controller.join({2: new.endpoints})  # it is refused when it starts
    new.start().wait_for_refusal("this is not the group that has the number 2")
    assert store.values() == OURS
    assert [controller.next_group_number(), controller.next_group_number()] == [3, 4]
    assert controller.next_group_number(at_least=9) == 9
    new.stop()
    controller.join({2: real.start().endpoints})  # the same group may join again


def test_group_of_another_store_is_not_used(machine: Machine, store: HandStartedStore) -> None:
    real, shard = store.groups[2], store.shards_of(2)[0]
    real.stop()
    foreign = HandStartedStore(machine, b"theirs", ("other", "three", "two"))
    assert foreign.shards_of(2) == store.shards_of(2)
    wait_for_error(store, KEYS[shard], "a group of another store", 1)

    def requests() -> int:
        status = foreign.groups[2].replicas.status(foreign.groups[2].name)
        return dict(status.counters)["rejected"]

    before = requests()
    with RawRedisClient(store.groups[1].redis_address()) as redis:
        redis.send(b"*2\r\n$3\r\nget\r\n$%d\r\n%b\r\n" % (len(KEYS[shard]), KEYS[shard]))
        eventually(lambda: requests() > before, description="a rejected request of the gateway")
    for one in (store, foreign):  # the same move in both stores
        one.controller.move(shard, 1)
    foreign.settle()
    assert foreign.values() == [b"theirs"] * SHARDS
    store.heal()
    store.controller.rebalance()


def test_empty_or_foreign_controller_is_not_followed(
    machine: Machine, store: HandStartedStore
) -> None:
    real, adopted = store.controller_part, store.controller.query()
    real.stop()
    empty = machine.new_part("controller")
    store.groups[1].wait_for_refusal("the shard controller is empty")
    store.controller.create(SHARDS, empty.endpoints.peers, {1: store.groups[1].endpoints})
    for number in range(adopted.number + 1):
        store.controller.join({9: GroupEndpoints((f"ipc:///{number}",), ())})
    for group in store.groups.values():
        report = group.wait_for_refusal("the shard controller belongs to another store")
        assert report.configuration == adopted
    assert store.values() == OURS


def test_old_copy_of_the_controller_is_not_followed(store: HandStartedStore) -> None:
    part, controller = store.controller_part, store.controller
    old, newest = part.folder.with_name("old"), part.folder.with_name("newest")
    part.stop()
    shutil.copytree(part.folder, old)
    part.start()
    adopted = controller.move(store.shards_of(2)[0], 1)
    store.settle()
    part.stop()
    part.folder.rename(newest)
    old.rename(part.folder)
    part.start()
    for group in store.groups.values():
        assert group.wait_for_refusal("so it is an old copy").configuration == adopted
    with pytest.raises(RefusedError, match=r"Nothing was changed.*rebuild-controller"):
        controller.leave([2])
    part.stop()
    shutil.rmtree(part.folder)
    newest.rename(part.folder)
    part.start()
    controller.rebalance()
