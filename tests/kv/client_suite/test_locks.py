"""Locks for asyncio, alone and together with the blocking ones and `engine kv lock`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from queue import SimpleQueue
from time import monotonic
from typing import Any

import pytest
from kv.client_suite.adapter import Blocking
from kv.client_suite.deployments import Deployment, only
from kv.client_suite.test_forks import run_program
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations
from engine.kv.locks import fenced_protocol, lock_queue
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


class RowCounter:
    """Store that records the number of keys in the answer to each read of a range."""

    def __init__(self, store: Any) -> None:
        self._store, self.rows = store, []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def run(self, request: Any, seconds: float | None = None) -> Any:
        def decode(answer: Any, attempts: int) -> Any:
            if request.command[0] == commands.RANGE:
                self.rows.append(len(answer[4]))
            return request.decode(answer, attempts)

        return self._store.run(request._replace(decode=decode), seconds)


def test_crowd_of_tasks_reads_one_key_for_each_waiter(deployment: Deployment, tag: str) -> None:
    async def contend(store: Any) -> None:
        async with AsyncFencedLock(store, tag, ttl=LONG):
            pass

    async def scenario(store: AsyncStore) -> None:
        counter = RowCounter(store)
        await asyncio.gather(*[contend(counter) for _ in range(100)])
        assert 0 < sum(counter.rows) <= 100 * lock_queue.NEIGHBOUR_KEYS

    run(deployment, scenario)


def test_queue_of_threads_reads_one_key_for_each_waiter(blocking_store: Store, tag: str) -> None:
    counter = RowCounter(blocking_store)

    def contend() -> None:
        with FencedLock(counter, tag, ttl=LONG):
            pass

    with ThreadPoolExecutor(20) as pool, FencedLock(blocking_store, tag, ttl=LONG):
        waiters = []
        for _ in range(20):
            waiters.append(pool.submit(contend))
            eventually(lambda: blocking_store.count(f"{tag}/", f"{tag}0") > len(waiters))
    assert [waiter.result() for waiter in waiters] == [None] * 20
    assert counter.rows == [1] * 20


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
    monkeypatch.setattr(fenced_protocol, "RENEW_BELOW_SHARE", 1 - 0.05 / LONG)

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
            assert os.waitpid(child, 0)[1] == 0
            print(await store.count(f"{name}/", f"{name}0"))
        await waiting

async def run():
    try:
        await main(*sys.argv[1:])
    except SystemExit:
        os._exit(0)  # in a child, asyncio.run would never return

asyncio.run(run())
"""


def test_child_that_exits_leaves_holder_and_waiter_alone(deployment: Deployment, tag: str) -> None:
    """The child leaves the parent's blocks. asyncio runs none of the parent's tasks there."""
    assert run_program(EXITING_CHILD, deployment.cluster, tag) == "2\n"


# --- the keys of a lock ---------------------------------------------------------------------------


def new_lock(store: Any, name: str, **options: Any) -> Any:
    """Return a lock of either client, with blocking methods."""
    if isinstance(store, Blocking):
        return store.loop.call(AsyncFencedLock, store, name, ttl=LONG, **options)
    return FencedLock(store, name, ttl=LONG, **options)


@pytest.mark.parametrize("has_tag", [False, True])
def test_lock_counts_only_its_own_keys(store: Any, prefix: str, has_tag: bool) -> None:
    name = f"{{{prefix}}}" if has_tag else prefix[:-1]
    for start in (f"{name}/", f"{{{name}}}/"):
        store.put(f"{start}1", "Ada")
        store.put(f"{start}{0:016x}", "has no lease")
        store.put(f"{start}{1 << 40:016x}", "has another lease", ttl=LONG)
    lock = new_lock(store, name, value="me")
    with new_lock(store, f"{name}/0") as nested:
        assert lock.holder() is None
        with lock as token:
            assert (lock.holder().value, lock.holder().created) == (b"me", token)
            with pytest.raises(NotAcquired, match="held by 'me'"):
                new_lock(store, name).acquire(0)
        assert new_lock(store, f"{name}/0").holder().created == nested


# --- renewals -------------------------------------------------------------------------------------


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fenced_protocol, "RENEW_BELOW_SHARE", 1 - 0.02 / LONG)


def await_renewal(lock: Any) -> None:
    end = lock.until
    eventually(lambda: lock.until > end)


@pytest.mark.usefixtures("frequent_renewals")
def test_lock_is_renewed_in_its_block_and_nowhere_else(store: Any, tag: str) -> None:
    plain, manual = new_lock(store, f"{tag}a"), new_lock(store, f"{tag}b", auto_renew=False)
    with plain:
        pass
    plain.acquire()
    with manual, (lock := new_lock(store, f"{tag}d")):
        ends = plain.until, manual.until
        for _ in range(3):
            await_renewal(lock)
        lock.release()
        lock.acquire()
        await_renewal(lock)
        lock.check_held()
        assert (plain.until, manual.until) == ends
    plain.release()
    eventually(lambda: "lock" not in [thread.name for thread in threading.enumerate()])


@pytest.mark.usefixtures("frequent_renewals")
@pytest.mark.parametrize("why", ["has ended", "was deleted"])
def test_loss_is_reported_during_the_block(store: Any, tag: str, why: str) -> None:
    losses: SimpleQueue[LockLost] = SimpleQueue()
    lock = new_lock(store, tag, on_lost=losses.put)
    lock.__enter__()
    if why == "was deleted":
        store.delete_prefix(f"{tag}/")
    else:
        store.run(operations.in_shard_of(tag, operations.lease_revoke(lock.holder().lease)))
    assert isinstance(losses.get(timeout=WATCHDOG), LockLost)
    with pytest.raises(LockLost, match=f"{why}|was deleted"):
        lock.check_held()
    with pytest.raises(LockLost):
        lock.__exit__(None, None, None)
    assert losses.empty()


@only("plain_folder")
def test_blocking_lock_reports_a_silent_store_and_goes_on_renewing(
    deployment: Deployment, blocking_store: Store, tag: str
) -> None:
    lost = threading.Event()
    lock = FencedLock(blocking_store, tag, ttl=LONG, on_lost=lambda _: lost.set())
    lock.acquire()
    lock.ttl, lock._held_claim().expires_at = 0.3, monotonic() + 0.3  # time has passed
    with ExitStack() as block:
        with deployment.stopped():
            block.enter_context(lock.renewing())
            assert lost.wait(WATCHDOG)
        await_renewal(lock)
        with pytest.raises(LockLost, match="could not be kept"):
            block.close()
    lock.release()


FORK_IN_BLOCK = """
import os, sys
from engine.kv.client import Store
from engine.kv.locks import fenced_protocol
from engine.kv.locks.fenced import FencedLock
from engine.waiting import wait_until

fenced_protocol.RENEW_BELOW_SHARE = 1 - 0.02 / 3600
lock = FencedLock(Store(sys.argv[1], timeout=None), sys.argv[2], ttl=3600)

def await_renewal():
    end = lock.until
    assert wait_until(lambda: lock.until > end, 3600)

with lock:
    if child := os.fork():
        await_renewal()
    else:
        assert lock.token == 0
        with lock:
            await_renewal()
print(os.waitpid(child, 0)[1] if child else "", end="")
"""


@only("plain_folder")
def test_forked_child_renews_only_its_own_hold(deployment: Deployment, tag: str) -> None:
    assert run_program(FORK_IN_BLOCK, deployment.cluster, tag) == "0"
