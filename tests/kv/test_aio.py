"""`AsyncStore` with real replicas: a thousand concurrent requests, cancelled tasks, and killed
leaders. Its operations are tested in `tests/kv/client_suite`."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest
from kv.running_cluster import Cluster, three
from support import WATCHDOG

from engine.errors import ConnectionFailed
from engine.kv.aio import AsyncStore
from engine.kv.client.watches.watch import Event

__all__ = ["three"]
pytestmark = pytest.mark.processes
UNUSED_ADDRESS = "ipc:///nowhere/at/all"


def run(scenario: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine in its own event loop, with a timeout."""

    async def bounded() -> None:
        await asyncio.wait_for(scenario, WATCHDOG)

    asyncio.run(bounded())


def test_thousand_concurrent_requests_all_succeed(three: Cluster) -> None:
    async def scenario() -> None:
        async with AsyncStore(three.dir, timeout=WATCHDOG) as store:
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


def test_watch_continues_after_leader_is_killed(three: Cluster) -> None:
    """Two watches receive all their events once and in order."""

    async def scenario() -> None:
        async with AsyncStore(three.dir, timeout=WATCHDOG) as store:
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
        async with AsyncStore(three.dir, timeout=WATCHDOG) as store:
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
        async with AsyncStore(three.dir, timeout=WATCHDOG) as store:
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
