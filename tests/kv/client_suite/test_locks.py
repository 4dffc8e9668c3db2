"""Locks for asyncio, alone and together with the blocking ones and `engine kv lock`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic

import pytest
from kv.client_suite.deployments import Deployment
from kv.client_suite.test_forks import run_program
from support import WATCHDOG, engine

from engine.errors import RefusedError
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations
from engine.kv.locks import fenced_aio
from engine.kv.locks.fenced import FencedLock, LockLost, NotAcquired
from engine.kv.locks.fenced_aio import AsyncElection, AsyncFencedLock

Scenario = Callable[[AsyncStore], Awaitable[None]]
LONG = 3600.0


def run(deployment: Deployment, scenario: Scenario) -> None:
    async def main() -> None:
        async with AsyncStore(deployment.cluster, timeout=WATCHDOG) as store:
            await asyncio.wait_for(scenario(store), WATCHDOG)

    asyncio.run(main())


async def queue_length(store: AsyncStore, name: str) -> int:
    return await store.count(f"{name}/", f"{name}0")


def test_all_kinds_of_locks_exclude_each_other(
    deployment: Deployment, blocking_store: Store, prefix: str
) -> None:
    async def scenario(store: AsyncStore) -> None:
        lock = AsyncElection(store, prefix, ttl=LONG, value="task")
        with FencedLock(blocking_store, prefix, ttl=LONG, value="thread") as first:
            assert await lock.leader() == b"thread"
            with pytest.raises(NotAcquired, match=f"held by 'thread' with token {first}"):
                await lock.campaign(0.01)
            waiting = asyncio.create_task(lock.campaign())
        assert await waiting == lock.token > first
        with pytest.raises(RefusedError, match="held here already"):
            await lock.acquire()
        with pytest.raises(NotAcquired, match="held by 'task'"):
            FencedLock(blocking_store, prefix).acquire(0)
        ran = engine("kv", "lock", prefix, "--wait", "0", "--cluster", deployment.cluster)
        assert (ran.code, f"with token {lock.token}" in ran.err) == (5, True)
        await lock.resign()
        assert (lock.token, await lock.holder()) == (0, None)

    run(deployment, scenario)


def test_tasks_hold_the_lock_one_after_the_other(deployment: Deployment, prefix: str) -> None:
    tokens: list[int] = []

    async def contend(store: AsyncStore) -> None:
        async with AsyncFencedLock(store, prefix, ttl=LONG) as token:
            tokens.append(token)
            await store.get(prefix)
            tokens.append(token)

    async def scenario(store: AsyncStore) -> None:
        await asyncio.gather(*[contend(store) for _ in range(10)])

    run(deployment, scenario)
    assert (tokens, len(set(tokens))) == (sorted(tokens), 10)


@pytest.mark.parametrize("is_held", [False, True])
def test_acquire_that_is_cancelled_at_any_step_leaves_nothing(
    deployment: Deployment, tag: str, is_held: bool
) -> None:
    async def scenario(store: AsyncStore) -> None:
        holder, lock = AsyncFencedLock(store, tag, ttl=LONG), AsyncFencedLock(store, tag, ttl=LONG)
        if is_held:
            await holder.acquire()
        for round_trips in range(6):
            acquiring = asyncio.create_task(lock.acquire())
            for _ in range(round_trips):
                await store.put(f"{tag}.pace", "")
            if not acquiring.cancel():
                await lock.release()
            await asyncio.wait([acquiring])
            while await queue_length(store, tag) > is_held:  # a slow store needs a moment more
                pass
            assert lock.token == 0
        await holder.release()
        assert await lock.acquire(0)
        releasing = asyncio.create_task(lock.release())
        await asyncio.sleep(0)
        releasing.cancel()
        async with holder as token:
            assert token

    run(deployment, scenario)


@pytest.mark.parametrize("deployment", ["sharded_folder"], indirect=True)
@pytest.mark.processes
def test_block_is_cancelled_when_its_lock_is_lost(
    deployment: Deployment, tag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fenced_aio, "RENEW_BELOW_SHARE", 1 - 0.05 / LONG)

    async def hold(store: AsyncStore, lock: AsyncFencedLock) -> None:
        async with lock, lock.renewing():
            first_end = lock.until
            while lock.until == first_end:
                found = await lock.holder()
            await store.run(operations.in_shard_of(tag, operations.lease_revoke(found.lease)))
            await asyncio.Event().wait()

    async def scenario(store: AsyncStore) -> None:
        lock = AsyncFencedLock(store, tag, ttl=LONG)
        with pytest.raises(LockLost, match="has ended"):
            await hold(store, lock)
        assert (lock.token, asyncio.current_task().cancelling()) == (0, 0)

    run(deployment, scenario)


@pytest.mark.parametrize("deployment", ["sharded_folder"], indirect=True)
@pytest.mark.processes
def test_block_is_cancelled_while_the_store_is_silent(deployment: Deployment, tag: str) -> None:
    async def scenario(store: AsyncStore) -> None:
        lock = AsyncFencedLock(store, tag, ttl=LONG)
        await lock.acquire()
        with pytest.raises(TimeoutError, match="its own"):
            async with lock.renewing():
                raise TimeoutError("its own")
        lock.ttl, lock._held_claim().expires_at = 0.3, monotonic() + 0.3  # time has passed
        with deployment.stopped(), pytest.raises(LockLost, match="could not be kept"):
            async with lock.renewing():
                await asyncio.Event().wait()
        await lock.abandon()

    run(deployment, scenario)


EXITING_CHILD = """
import asyncio, os, sys
from engine.kv.aio import AsyncStore
from engine.kv.locks.fenced_aio import AsyncFencedLock

async def main(cluster, name):
    async with AsyncStore(cluster, timeout=None) as store:
        async with AsyncFencedLock(store, name, ttl=3600):
            waiting = asyncio.create_task(AsyncFencedLock(store, name, ttl=3600).acquire())
            while await store.count(f"{name}/", f"{name}0") < 2:
                pass
            if not (child := os.fork()):
                sys.exit()
            os.waitpid(child, 0)
            print(await store.count(f"{name}/", f"{name}0"))
        await waiting

asyncio.run(main(*sys.argv[1:]))
"""


def test_child_that_exits_leaves_holder_and_waiter_alone(deployment: Deployment, tag: str) -> None:
    """The child leaves the parent's blocks, and `asyncio.run` cancels its copies of the tasks."""
    assert run_program(EXITING_CHILD, deployment.cluster, tag) == "2\n"
