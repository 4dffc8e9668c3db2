"""Requests that are cancelled or fail, and their neighbours on the same connection."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from kv.client_suite.deployments import Deployment
from kv.client_suite.test_threads import interrupt, signal_handler
from support import WATCHDOG

from engine.errors import ConnectionFailed, OutcomeUnknown, UsageError
from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, core, operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.messages import WRITE, ClientRequest, ClientRequests
from engine.wire.reconnecting_dialer import ReconnectingDialer

Write = Callable[[AsyncStore, str], Awaitable[Any]]
WRITES: dict[str, Write] = {
    "put": lambda store, key: store.put(key, "new"),
    "put_many": lambda store, key: store.put_many({f"{key}1": "new", f"{key}2": "new"}),
    "pipeline": lambda store, key: store.pipeline().delete(key).put(f"{key}1", "new").execute(),
    "all_shards": lambda store, key: store.delete_prefix(key),
}
any_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())


class Network:
    """Counts the messages with requests, and loses them while `is_lossy` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_lossy, self.sent = False, 0
        original = ReconnectingDialer.send

        def send(dialer: ReconnectingDialer, message: object) -> bool:
            if isinstance(message, ClientRequest | ClientRequests):
                self.sent += 1
                if self.is_lossy:
                    return True
            return original(dialer, message)

        monkeypatch.setattr(ReconnectingDialer, "send", send)


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    return Network(monkeypatch)


def run(deployment: Deployment, scenario: Callable[[AsyncStore], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(WATCHDOG), AsyncStore(deployment.cluster, timeout=None) as store:
            await scenario(store)

    asyncio.run(main())


async def started(call: Awaitable[Any]) -> asyncio.Future[Any]:
    """Return a task that has submitted its request, before the step that would send it."""
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    return task


async def check_unchanged(store: AsyncStore, key: str) -> None:
    for _ in range(3):  # a deletion in all shards takes two round trips
        await store.delete_prefix(f"{key}none")
    assert [(row.key, row.value) async for row in store.prefix(key)] == [(key.encode(), b"old")]


@any_write
def test_write_that_is_cancelled_during_an_outage_is_never_sent(
    deployment: Deployment, blocking_store: Store, tag: str, write: Write
) -> None:
    async def scenario(store: AsyncStore) -> None:
        with deployment.stopped(), pytest.raises(TimeoutError):
            await asyncio.wait_for(write(store, tag), 0.01)
        await check_unchanged(store, tag)

    blocking_store.put(tag, "old")
    run(deployment, scenario)


@any_write
def test_write_that_is_cancelled_just_before_its_step_is_never_sent(
    deployment: Deployment, tag: str, write: Write
) -> None:
    async def scenario(store: AsyncStore) -> None:
        await store.put(tag, "old")
        (await started(write(store, tag))).cancel()
        await check_unchanged(store, tag)

    run(deployment, scenario)


@any_write
def test_lost_write_is_not_sent_again_after_its_cancellation(
    deployment: Deployment, network: Network, tag: str, write: Write
) -> None:
    async def scenario(store: AsyncStore) -> None:
        await store.put(tag, "old")
        await check_unchanged(store, tag)
        network.is_lossy, before = True, network.sent
        cancelled, other = await asyncio.gather(
            started(write(store, tag)), started(store.put(f"other{tag}", ""))
        )
        while network.sent == before:
            await asyncio.sleep(0)
        cancelled.cancel()
        network.is_lossy = False
        await other
        await check_unchanged(store, tag)

    run(deployment, scenario)


def test_cancelled_writes_return_their_sessions_and_later_writes_count_once(
    deployment: Deployment, network: Network, tag: str
) -> None:
    async def scenario(store: AsyncStore) -> None:
        await store.put(tag, "")
        sessions = (await store.info()).sessions
        for _ in range(10):
            before, task = network.sent, await started(store.put(f"{tag}cancelled", ""))
            while network.sent == before:
                await asyncio.sleep(0)
            task.cancel()
            await store.append(tag, "x")
        assert (await store.get(tag)).value == b"x" * 10
        assert (await store.info()).sessions <= sessions

    run(deployment, scenario)


def test_cancelled_writes_do_not_pile_up_during_an_outage(deployment: Deployment, tag: str) -> None:
    async def scenario(store: AsyncStore) -> None:
        with deployment.stopped():
            for _ in range(20):
                (await started(store.put(tag, ""))).cancel()
            await asyncio.sleep(0)
            assert store._engine_connections.current().core.plain._unsent == []

    run(deployment, scenario)


def test_write_of_a_closed_loop_is_not_sent_by_the_next_one(
    deployment: Deployment, blocking_store: Store, tag: str
) -> None:
    blocking_store.put(tag, "old")
    store, loop = AsyncStore(deployment.cluster, timeout=WATCHDOG), asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # it reports the pending task
    with deployment.stopped():
        loop.run_until_complete(started(store.put(tag, "new")))
        loop.close()
    asyncio.run(check_unchanged(store, tag))
    store.close()


def test_interrupted_write_is_not_sent_again_by_the_shared_connection(
    blocking_store: Store, network: Network, monkeypatch: pytest.MonkeyPatch, tag: str
) -> None:
    connections, raised = blocking_store._engine_connections.current(), threading.Event()
    thread = connections.thread()
    wait = thread._wait

    def wait_or_interrupt(deadline: int | None) -> None:
        if network.is_lossy and network.sent > before:
            send_signal()
            raised.wait(WATCHDOG)
            network.is_lossy = False
        else:
            wait(deadline)

    with connections._direct_lock, signal_handler(interrupt) as send_signal:
        blocking_store.put(tag, "old")
        monkeypatch.setattr(core.ClientCore, "_avoid", lambda *_: None)  # retry at the leader
        with monkeypatch.context() as patch:
            patch.setattr(core.ClientCore, "_retry_timeout", lambda *_: 0)  # retry at every step
            patch.setattr(thread, "_wait", wait_or_interrupt)
            before, network.is_lossy = network.sent, True
            with pytest.raises(KeyboardInterrupt):
                blocking_store.put(tag, "new")
        raised.set()
        blocking_store.delete(f"{tag}none")
        assert blocking_store.get(tag).value == b"old"


def test_write_that_timed_out_is_not_sent_again(
    store: Any, network: Network, blocking_store: Store, tag: str
) -> None:
    store.put(tag, "old")
    network.is_lossy = True
    with pytest.raises((OutcomeUnknown, ConnectionFailed)):
        store.run(operations.put(tag, "new"), 0.01)
    network.is_lossy = False
    store.delete(f"{tag}none")
    assert blocking_store.get(tag).value == b"old"


# --- errors of one request ------------------------------------------------------------------------


def by_hand(*command: Any) -> PreparedRequest:
    return PreparedRequest(WRITE, command, True, lambda answer, _: answer)


def test_faulty_request_ends_no_other_request_or_watch(store: Any, tag: str) -> None:
    put = operations.put(tag, "faulty")
    with store.watch(tag) as watch:
        for plan in (
            by_hand(commands.PUT, "text", b"", 0),
            by_hand(commands.PUT, b"key", object(), 0),
            by_hand(commands.TXN, (), (5,), ()),
            by_hand(99, 1 << 70),
            by_hand(),
            put._replace(command=(commands.PUT, b"key")),
            put._replace(key=5),
            put._replace(mode=7),
        ):
            with pytest.raises(UsageError):
                store.run(plan)
            with pytest.raises(UsageError):
                store.run_all([put, plan])
        with pytest.raises(ZeroDivisionError):
            store.run(operations.get(tag)._replace(decode=lambda *_: 1 / 0))
        assert store.run(by_hand(commands.PUT, tag.encode(), b"good", 0))[0] == commands.OK
        assert watch.wait(WATCHDOG).value == b"good"


def test_failing_callback_ends_no_request(deployment: Deployment, tag: str) -> None:
    class Failing:
        def done(self) -> bool:
            return False

        def set_result(self, _: None) -> None:
            raise ZeroDivisionError

    async def scenario(store: AsyncStore) -> None:
        reported: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, one: reported.append(one))
        await store.get(tag)
        store._engine_connections.current().submit(operations.get(tag), None, Failing())
        assert await store.get(tag) is None
        assert [type(one["exception"]) for one in reported] == [ZeroDivisionError]

    run(deployment, scenario)


def test_bug_in_a_step_fails_the_waiting_calls_and_the_next_call_connects_again(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, tag: str
) -> None:
    async def scenario(store: AsyncStore) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        monkeypatch.setattr(store._engine_connections.current(), "step", lambda: 1 / 0)
        with pytest.raises(ConnectionFailed, match="ZeroDivisionError"):
            await store.get(tag)
        assert await store.get(tag) is None

    run(deployment, scenario)
