"""`AsyncStore` with real replicas: all operations, a thousand concurrent requests, and killed
leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from typing import Any

import pytest
from kv.running_cluster import Cluster, cluster
from support import scaled_timeout

from engine.errors import ConnectionFailed, NotFoundError, RefusedError, UsageError
from engine.kv import commands as c
from engine.kv.aio import AsyncStore
from engine.kv.client.operations import CompareFailed, VersionUnknown
from engine.kv.client.watch import Event
from engine.kv.state.event_history import Compacted

pytestmark = pytest.mark.processes
UNUSED_ADDRESS = "ipc:///nowhere/at/all"


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("a")) as started:
        yield started


def run(scenario: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine in its own event loop, with a timeout."""

    async def bounded() -> None:
        await asyncio.wait_for(scenario, scaled_timeout(60))

    asyncio.run(bounded())


async def put_until_definite(store: AsyncStore, key: str, value: str, version: int) -> int:
    """Repeat a put until its result is definite. A slow response makes the result unknown."""
    while True:
        with suppress(VersionUnknown):
            return await store.put_version(key, value, version)


def test_keys(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir) as store:
            first = await store.put("k", "v")
            assert await store.append(b"k", b"w") == first + 1
            found = await store.get("k")
            assert found is not None
            assert found == (b"k", b"vw", first, first + 1, 2, 0)
            local = await store.get("k", local=True)
            assert local is None or local.created == first
            assert await store.get("none") is None
            assert not await store.cas("k", "v", "x")
            assert await store.cas("k", "vw", "x")
            assert not await store.cas("k", None, "y")
            assert await store.cas_revision("k", first + 2, "y")
            with suppress(VersionUnknown):
                assert await store.put_version("versioned", "1", 0) == 1
            assert (await store.get("versioned")).version == 1
            with pytest.raises(CompareFailed):
                await put_until_definite(store, "versioned", "1", 0)
            with pytest.raises(NotFoundError):
                await put_until_definite(store, "other", "1", 5)
            done = await store.txn([c.compare(b"k", c.VALUE, c.EQUAL, b"y")], [c.get(b"k")])
            assert (done.succeeded, done.answers[0][2]) == (True, b"y")
            assert await store.delete("k")
            assert not await store.delete("k")
            assert await store.delete_range("v", "w") == 1

    run(scenario())


def test_thousand_concurrent_requests_all_succeed(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir, timeout=scaled_timeout(30)) as store:
            before = (await store.info()).revision
            puts = [store.put(f"many/{number:04}", b"%d" % number) for number in range(1000)]
            revisions = await asyncio.gather(*puts)
            assert sorted(revisions) == list(range(before + 1, before + 1001))
            gets = await asyncio.gather(*[store.get(f"many/{n:04}") for n in range(1000)])
            assert [item and item.value for item in gets] == [b"%d" % n for n in range(1000)]
            assert await store.count("many/", "many0") == 1000
            found = [item.key async for item in store.prefix("many/")]
            assert found == [b"many/%04d" % number for number in range(1000)]
            matching_events = [
                item.key async for item in store.range("many/0500", "many/0600", limit=7)
            ]
            assert matching_events == [b"many/%04d" % number for number in range(500, 507)]
            sessions = (await store.info()).sessions
            await asyncio.gather(*[store.append("many/0000", "+") for _ in range(1000)])
            assert (await store.info()).sessions == sessions, "sessions are reused"
            grown = await store.get("many/0000")
            assert grown is not None
            assert grown.value == b"0" + b"+" * 1000
            assert await store.delete_prefix("many/") == 1000

    run(scenario())


def test_leases(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir) as store:
            async with await store.lease(60) as lease:
                await store.put("leased", "v", lease=lease.id)
                assert 30 < await lease.keep_alive() <= 60
            assert await store.get("leased") is None
            with pytest.raises(NotFoundError):
                await lease.keep_alive()
            short_lease = await store.lease(2.0)
            after = await store.put("leased", "v", lease=short_lease.id)
            async for event in store.watch("leased", after=after):
                assert event.deleted
                break

    run(scenario())


def test_watch_continues_after_leader_is_killed(three: Cluster) -> None:
    """Two watches receive all their events once and in order."""

    async def scenario() -> None:
        async with AsyncStore(three.dir, timeout=scaled_timeout(30)) as store:
            before = await store.put("w/begin", "")
            watches = [
                asyncio.create_task(take_events(store.watch("w/", prefix=True, after=before), 300)),
                asyncio.create_task(take_events(store.watch("w/7", after=before), 30)),
            ]
            killed_pid = 0
            number = await asyncio.to_thread(three.leader)
            revisions = []
            for count in range(300):
                if count == 100:
                    killed_pid = await asyncio.to_thread(three.kill, number)
                revisions.append(await store.put(f"w/{count % 10}", b"%d" % count))
            all_events, matching_events = await asyncio.gather(*watches)
            assert [event.revision for event in all_events] == revisions
            assert [event.value for event in all_events] == [b"%d" % count for count in range(300)]
            assert [event.revision for event in matching_events] == revisions[7::10]
            await asyncio.to_thread(three.wait_until_restarted, number, killed_pid)

    run(scenario())


async def take_events(events: Any, count: int) -> list[Event]:
    found: list[Event] = []
    async for event in events:
        found.append(event)
        if len(found) == count:
            break
    return found


def test_appends_during_leader_failure_are_applied_once(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir, timeout=scaled_timeout(30)) as store:
            number = await asyncio.to_thread(three.leader)
            parts = [b"%03d;" % part for part in range(200)]
            tasks = [asyncio.create_task(store.append("pieces", item)) for item in parts[:100]]
            killed_pid = await asyncio.to_thread(three.kill, number)
            tasks += [asyncio.create_task(store.append("pieces", item)) for item in parts[100:]]
            await asyncio.gather(*tasks)
            found = await store.get("pieces")
            assert found is not None
            assert sorted(found.value.split(b";")[:-1]) == [item[:-1] for item in parts]
            await asyncio.to_thread(three.wait_until_restarted, number, killed_pid)

    run(scenario())


def test_watch_from_compacted_revision_raises_compacted(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir) as store:
            await store.put("c", "1")
            revision = await store.put("c", "2")
            assert await store.compact(revision) == revision
            with pytest.raises(Compacted, match=f"up to revision {revision} "):
                await take_events(store.watch("c", after=revision - 1), 1)

    run(scenario())


@pytest.mark.parametrize("value", [3, None, bytearray(b"v"), "\ud800"])
def test_invalid_arguments_raise_usage_error(three: Cluster, value: Any) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir) as store:
            for tasks in (
                lambda: store.put("k", value),
                lambda: store.cas_revision("k", -1, "v"),
                lambda: store.cas_revision("k", 1 << 63, "v"),
                lambda: store.put("k", "v", lease=-2),
                lambda: store.page("k", None, limit=-1),
                lambda: store.compact(-1),
                lambda: store.lease(0),
                lambda: store.txn([c.compare(b"k", 9, 0, 0)], []),
            ):
                with pytest.raises(UsageError):
                    await tasks()
            with pytest.raises(RefusedError, match="is too"):
                await store.put("k", bytes(2 << 20))
            with pytest.raises(RefusedError, match="is too"):
                await store.put("k", bytes(17 << 20))

    run(scenario())


def test_unreachable_cluster_raises_connection_failed() -> None:
    """The event loop and a pending watch continue meanwhile."""

    async def scenario() -> None:
        async with AsyncStore(UNUSED_ADDRESS, timeout=0.3) as store:
            watching = asyncio.create_task(take_events(store.watch("k", after=0), 1))
            with pytest.raises(ConnectionFailed, match="0 of 1 replicas reachable: nothing was"):
                await store.put("k", "v")
            with pytest.raises(ConnectionFailed):
                await store.get("k")
            assert not watching.done()
            watching.cancel()
            with pytest.raises(asyncio.CancelledError):
                await watching

    run(scenario())


def test_close_fails_pending_requests_and_watches(three: Cluster) -> None:
    async def scenario() -> None:
        store = AsyncStore(three.dir)
        after = (await store.info()).revision
        watching = asyncio.create_task(take_events(store.watch("never", after=after), 1))
        writing = asyncio.create_task(store.put("k", "v"))
        await asyncio.sleep(0)
        store.close()
        store.close()
        for task in (watching, writing):
            with pytest.raises(ConnectionFailed, match="was closed"):
                await task
        with pytest.raises(ConnectionFailed, match="was closed"):
            await store.get("k")
        with pytest.raises(ConnectionFailed, match="was closed"):
            await take_events(store.watch("k", after=after), 1)

    run(scenario())


def test_cancelled_request_does_not_affect_others(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir) as store:
            tasks = [asyncio.create_task(store.append("cut", "x")) for _ in range(20)]
            await asyncio.sleep(0)
            for task in tasks[::2]:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            assert sum(isinstance(item, int) for item in results) == 10
            found = await store.get("cut")
            assert found is not None
            assert 10 <= len(found.value) <= 20

    run(scenario())


def test_unknown_cluster_is_refused() -> None:
    async def scenario() -> None:
        with pytest.raises(UsageError):
            AsyncStore("")
        with pytest.raises(NotFoundError, match="has no cluster"):
            AsyncStore("/no/such/folder")

    run(scenario())


def test_range_of_several_pages_returns_all_keys(three: Cluster) -> None:
    keys = [f"page/{number:02}".encode() for number in range(25)]
    value = bytes(100_000)

    async def listed(store: AsyncStore, limit: int = 0) -> list[bytes]:
        return [
            item.key async for item in store.prefix("page/", limit=limit) if item.value == value
        ]

    async def scenario() -> None:
        async with AsyncStore(three.dir, timeout=scaled_timeout(30)) as store:
            for key in keys:
                await store.put(key, value)
            assert (await store.page("page/", "page0")).more, "all keys fit into one page"
            assert await listed(store) == keys
            assert await listed(store, 24) == keys[:24]
            assert await listed(store, 25) == await listed(store, 26) == keys
            assert await asyncio.gather(listed(store), listed(store)) == [keys, keys]
            assert await store.delete_prefix("page/") == len(keys)

    run(scenario())
