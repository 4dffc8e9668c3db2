"""What only the asyncio client has to get right: event loops, forks, cancellation and many
watches."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from kv.client_suite.adapter import LoopThread
from kv.client_suite.deployments import Deployment
from kv.client_suite.test_forks import in_children
from support import WATCHDOG, ci_or_full

from engine.errors import ConnectionFailed, OutcomeUnknown, RefusedError, UsageError
from engine.kv.aio import AsyncStore, AsyncWatchStream
from engine.kv.locks.fenced_aio import AsyncFencedLock

pytestmark = [pytest.mark.processes, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]
on_folders = pytest.mark.parametrize(
    "deployment", ["plain_folder", "sharded_folder"], indirect=True
)


@pytest.fixture
def store(deployment: Deployment) -> Iterator[AsyncStore]:
    """Return a store that was created outside any event loop."""
    made = AsyncStore(deployment.cluster, timeout=WATCHDOG)
    yield made
    made.close()


async def new_watch(store: AsyncStore, key: str) -> AsyncWatchStream:
    watch = store.watch(key)
    await watch.started()
    return watch


# --- event loops and processes --------------------------------------------------------------------


def test_store_and_watch_continue_in_the_next_loop(store: AsyncStore, tag: str) -> None:
    with pytest.raises(UsageError, match=r"call store\.watch in a coroutine"):
        store.watch(tag)
    watch = asyncio.run(new_watch(store, tag))
    for value in (b"1", b"2"):
        asyncio.run(store.put(tag, value))
        assert asyncio.run(store.get(tag)).value == value
        assert asyncio.run(watch.wait(WATCHDOG)).value == value
    store.close()
    with pytest.raises(ConnectionFailed, match="was closed"):
        asyncio.run(store.get(tag))


def test_loops_of_several_threads_get_their_own_answers(store: AsyncStore, tag: str) -> None:
    async def count(key: str) -> bytes:
        await asyncio.gather(*[store.append(key, key[-1]) for _ in range(20)])
        return (await store.get(key)).value

    with ThreadPoolExecutor(4) as pool:
        values = list(pool.map(lambda number: asyncio.run(count(f"{tag}{number}")), range(10)))
    assert values == [b"%d" % number * 20 for number in range(10)]


def test_other_loop_is_refused_a_watch_but_may_close_the_store(store: AsyncStore, tag: str) -> None:
    with LoopThread() as loop, ThreadPoolExecutor(1) as pool:
        watch = loop.call(new_watch, store, tag)
        waiting = pool.submit(watch.wait, WATCHDOG)
        with pytest.raises(UsageError, match="belongs to another event loop"):
            asyncio.run(watch.wrapped.wait(0))
        store.close()
        with pytest.raises(ConnectionFailed, match="was closed"):
            waiting.result()


def test_children_do_not_take_over_an_idle_connection(store: AsyncStore, tag: str) -> None:
    for _ in range(2):
        asyncio.run(store.put(tag, ""))
    in_children(lambda number: asyncio.run(store.append(tag, str(number))))
    asyncio.run(store.append(tag, "3"))
    assert sorted(asyncio.run(store.get(tag)).value) == sorted(b"0123")


def test_forked_children_write_and_leave_the_parent_alone(store: AsyncStore, tag: str) -> None:
    lock = AsyncFencedLock(store, tag, ttl=3600)

    async def child(number: int, watch: AsyncWatchStream, lease: Any) -> None:
        await store.append(tag, str(number))
        with pytest.raises(UsageError, match="belongs to the parent process"):
            await watch.wait(0)
        with pytest.raises(RefusedError, match="held by the parent process"):
            await lock.release()
        assert lock.token == 0
        for inherited in (watch, lock, lease, store):
            await inherited.__aexit__(None, None, None)

    async def parent() -> None:
        async with await store.lease(3600) as lease, lock as token, store.watch(tag) as watch:
            await store.put(tag, "")
            assert in_children(lambda n: asyncio.run(child(n, watch, lease))) == [None] * 3
            events = [await watch.wait(WATCHDOG) for _ in range(4)]
            assert sorted(events[-1].value) == sorted(b"012")
            assert await lease.keep_alive()
            assert (await lock.holder()).created == token

    asyncio.run(parent())


@on_folders
def test_close_does_not_call_a_sent_write_undone(
    deployment: Deployment, store: AsyncStore, tag: str
) -> None:
    async def scenario() -> None:
        for _ in range(2):  # then the shard has a connection and a session
            await store.put(tag, "")
        with deployment.stopped():
            writing = asyncio.create_task(store.put(tag, "sent"))
            await asyncio.wait([writing], timeout=0.01)
            store.close()
        with pytest.raises(OutcomeUnknown, match="may have been carried out"):
            await writing

    asyncio.run(scenario())


# --- watches --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_prefix", [False, True])
def test_watch_has_a_write_that_follows_without_await(
    store: AsyncStore, tag: str, is_prefix: bool
) -> None:
    """The first round is also the first use of the store. Earlier writes in the same iteration put
    the frame of writes ahead of that of reads."""

    async def watch_and_write(value: bytes) -> None:
        watch = store.watch(tag + value.decode(), prefix=is_prefix)
        await store.put(tag + value.decode(), value)
        assert (await watch.wait(WATCHDOG)).value == value

    async def scenario() -> None:
        for value in (b"a", b"b", b"c", b"d"):
            await asyncio.gather(store.put(f"{tag}.earlier", ""), watch_and_write(value))

    asyncio.run(scenario())


def test_cancelled_waits_lose_no_event(store: AsyncStore, tag: str) -> None:
    async def write() -> None:
        for number in range(40):
            await store.put(tag, str(number))

    async def scenario() -> None:
        watch, values = store.watch(tag), []
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)
        writing = asyncio.create_task(write())
        async with asyncio.timeout(WATCHDOG):
            while len(values) < 40:
                reading = asyncio.ensure_future(anext(watch))
                await asyncio.sleep(0)
                if not reading.cancel():
                    values.append(int(reading.result().value))
        await writing
        assert values == list(range(40))

    asyncio.run(scenario())


def test_watch_that_cannot_start_raises() -> None:
    async def scenario() -> None:
        async with AsyncStore("ipc:///nowhere/at/all", timeout=0.05) as store:
            with pytest.raises(ConnectionFailed, match="0 of 1 replicas reachable"):
                await anext(store.watch("k"))

    asyncio.run(scenario())


@on_folders
def test_dropped_watch_is_cancelled(store: AsyncStore, tag: str) -> None:
    async def scenario() -> None:
        await store.put(tag, "")
        async for _ in store.watch(tag, after=(await store.put(tag, "")) - 1):
            break
        await store.get(tag)
        core = store._engine_connections.current().core
        assert not any(
            one.watch_registry.has_watches for one in (core.plain, *core._cores.values())
        )

    asyncio.run(scenario())


@on_folders
def test_idle_watches_add_no_work_to_a_request(store: AsyncStore, prefix: str) -> None:
    async def lines_of_a_get() -> int:
        """Return the number of Python lines that the cheapest of some gets runs."""
        counts: list[int] = []

        def count(*_: Any) -> Any:
            counts[-1] += 1
            return count

        before = sys.gettrace()
        for _ in range(20):
            counts.append(0)
            sys.settrace(count)
            try:
                await store.get(prefix)
            finally:
                sys.settrace(before)
        return min(counts)

    async def scenario() -> None:
        alone, count = await lines_of_a_get(), ci_or_full(3500, 10_000)
        watches = [store.watch(f"{prefix}{number}") for number in range(count)]
        tasks = [asyncio.ensure_future(anext(watch)) for watch in watches]
        await store.put(f"{prefix}{count - 1}", "last")
        assert (await tasks.pop()).value == b"last"
        # An answer that is not there at once costs some hundred lines of the event loop. Work for
        # each watch would cost at least one line for each.
        assert await lines_of_a_get() < alone + count / 2
        await store.put(f"{prefix}0", "first")
        assert (await tasks[0]).value == b"first"
        assert sum(task.done() for task in tasks) == 1

    asyncio.run(asyncio.wait_for(scenario(), WATCHDOG))
