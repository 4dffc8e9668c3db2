"""Sharded store on real processes: locks and watches while shards move, parts that are down, and
replicas that are replaced. One store with one replica in each group serves all tests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from pathlib import Path

import pytest
from kv.client_suite.test_forks import in_children
from shards.memory_groups import keys_of
from shards.running_store import connect_controller, move_shard, start
from store_checks import stopped_and_checked
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv.admin.cluster_control import stop_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client.store import Store
from engine.kv.locks.fenced import FencedLock, tagged_prefix
from engine.kv.sharding import shard_of
from engine.shards.deployments.local_store import controllers_folder, endpoints_of, group_folder

pytestmark = pytest.mark.processes

SHARDS = 4
KEYS = [keys_of(shard, SHARDS, 1)[0] for shard in range(SHARDS)]
TTL = 3600


@pytest.fixture(scope="module")
def old_lock(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, FencedLock]]:
    """Return the folder of a store, and a lock that is held since before it was sharded."""
    with stopped_and_checked(tmp_path_factory.mktemp("shards") / "store") as folder:
        assert engine("kv", "up", "--dir", folder, "--replicas", "1", "--detach").code == 0
        with Store(folder, timeout=WATCHDOG) as client:
            lock = FencedLock(client, "old", ttl=TTL)
            lock.acquire()
            start(Path(folder), "--groups", "2", "--replicas", "1", "--shards", "4", "--yes")
            yield folder, lock


@pytest.fixture
def folder(old_lock: tuple[str, FencedLock]) -> str:
    return old_lock[0]


@pytest.fixture
def client(folder: str) -> Iterator[Store]:
    with Store(folder, timeout=WATCHDOG) as store:
        yield store


def move_to_other_group(folder: str, shard: int) -> None:
    with connect_controller(folder) as controller:
        owner = controller.query().owners[shard]
    move_shard(folder, shard, 2 if owner == 1 else 1)


def check_handover(held: FencedLock, client: Store) -> None:
    """Check that a lock is acquired only after its release, with a greater token."""
    token, second = held.token, FencedLock(client, held.name, ttl=TTL)
    with pytest.raises(RefusedError):
        second.acquire(timeout=0)
    held.release()
    assert second.acquire(WATCHDOG) > token
    second.release()


def test_lock_stays_held_when_the_store_is_sharded(
    old_lock: tuple[str, FencedLock], client: Store
) -> None:
    check_handover(old_lock[1], client)


@pytest.mark.parametrize("name", ["backup", "{user}.profile", "}"])
def test_lock_stays_held_when_its_shard_moves(folder: str, client: Store, name: str) -> None:
    prefix = tagged_prefix(name)
    (shard,) = {shard_of(prefix + key, SHARDS) for key in KEYS}
    lock = FencedLock(client, name, ttl=TTL)
    lock.acquire()
    move_to_other_group(folder, shard)
    check_handover(lock, client)


def test_watch_resumes_at_one_token(folder: str, client: Store) -> None:
    """The command and `AsyncStore` take turns, and a shard moves after each turn."""

    def watch_by_command(after: int) -> tuple[bytes, int]:
        flags = "--prefix", "--json", "--limit", "1", "--after", str(after)
        line = json.loads(engine("kv", "watch", "key", *flags, "--cluster", folder).out)
        return line["key"].encode(), int(line["after"])

    async def watch_by_client(after: int) -> tuple[bytes, int]:
        async with (
            AsyncStore(folder, timeout=WATCHDOG) as store,
            aclosing(store.watch("key", prefix=True, after=after)) as events,
        ):
            return (await anext(events)).key, events.after

    after, seen = client.info().revision, []
    for key in KEYS:
        client.put(key, "watched")
    for turn in range(SHARDS):
        key, after = watch_by_command(after) if turn % 2 else asyncio.run(watch_by_client(after))
        seen.append(key)
        move_to_other_group(folder, turn)
    assert sorted(seen) == sorted(KEYS)


def test_group_serves_without_the_controller_and_the_first_group(folder: str) -> None:
    move_shard(folder, 0, 2)
    try:
        stop_cluster(controllers_folder(folder))
        stop_cluster(folder)
        with Store(folder, timeout=WATCHDOG) as client:
            assert client.put(KEYS[0], "served") > 0
        status = json.loads(engine("shards", "status", "--json", "--cluster", folder).out)
        assert (status["controller_answers"], status["shards"][0]["owner"]) == (False, 2)
        assert "The shard controller in" in engine("shards", "join", "--cluster", folder).err
    finally:
        start(Path(folder))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_further_connections_of_a_client_need_not_reach_its_first_endpoints(folder: str) -> None:
    move_shard(folder, 0, 2)
    with Store(list(endpoints_of(folder).clients), timeout=WATCHDOG) as client:
        eventually(lambda: client.put(KEYS[0], "") and client.configuration.owners[0] == 2)
        try:
            stop_cluster(folder)
            with client.watch(KEYS[0]) as watch:
                assert in_children(lambda _: client.put(KEYS[0], ""), 1) == [next(watch).revision]
        finally:
            start(Path(folder))


def test_replicas_are_replaced(folder: str, client: Store) -> None:
    """A connected client finds the new replica, and a new group finds the new controller."""
    move_shard(folder, 0, 2)
    move_shard(folder, 1, 1)
    for key in KEYS:
        client.put(key, key)
    for part in (group_folder(folder, 2), controllers_folder(folder)):
        ran = engine("kv", "member", "replace", "1", "--cluster", part)
        assert ran.code == 0, ran.err
    assert client.get(KEYS[0]).value == KEYS[0]
    assert engine("shards", "join", "--replicas", "1", "--cluster", folder).code == 0
    move_shard(folder, 0, 3)
    assert [client.get(key).value for key in KEYS] == KEYS


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_threads_and_children_share_a_client_of_the_controller(folder: str) -> None:
    with connect_controller(folder) as controller, ThreadPoolExecutor(4) as pool:
        numbers = list(pool.map(lambda _: controller.next_group_number(), range(4)))
        numbers += in_children(lambda _: controller.next_group_number())
    assert sorted(numbers) == list(range(min(numbers), min(numbers) + 7))
