"""A `Store` that threads and signal handlers share."""

from __future__ import annotations

import gc
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any

import psutil
import pytest
from kv.client_suite.deployments import SHARDS, Deployment, only
from support import WATCHDOG, ci_or_full, eventually

from engine.errors import ConnectionFailed, OutcomeUnknown, RefusedError
from engine.kv.client import Store, operations
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.routing_core import RoutingCore
from engine.kv.locks.fenced import FencedLock
from engine.wire.reconnecting_dialer import ReconnectingDialer

THREADS = 8


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    """Return threads that a failed test does not wait for: closing its store ends them."""
    pool = ThreadPoolExecutor(THREADS)
    yield pool
    pool.shutdown(wait=False)


@pytest.fixture
def store(blocking_store: Store, tag: str) -> Store:
    """Return a store whose two connections send a write to the shard of `tag` at once."""
    for _ in range(2):
        blocking_store.delete(tag)
        with blocking_store._engine_connections.current()._direct_lock:
            blocking_store.delete(tag)
    return blocking_store


@pytest.fixture
def wait_until_sent(store: Store, monkeypatch: pytest.MonkeyPatch) -> Callable[[int], object]:
    """Return a function that waits until so many requests are sent and not answered."""
    requests: list[PendingRequest] = []
    submit = RoutingCore.submit

    def record(*arguments: Any, **options: Any) -> PendingRequest:
        requests.append(request := submit(*arguments, **options))
        return request

    monkeypatch.setattr(RoutingCore, "submit", record)
    return lambda count: eventually(
        lambda: sum(one.send_count > 0 and not one.done for one in requests) == count
    )


@contextmanager
def signal_handler(handler: Callable[[], object]) -> Iterator[Callable[[], None]]:
    """Yield a function that sends a signal with this handler to the process."""
    before = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        yield partial(os.kill, os.getpid(), signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


def interrupt() -> None:
    raise KeyboardInterrupt


def wait_for_watchers(store: Store, count: int) -> None:
    """Wait until so many threads wait for events."""
    eventually(lambda: len(store._engine_connections.current().thread()._calls) == count)


def test_each_thread_gets_its_own_answers(
    blocking_store: Store, pool: ThreadPoolExecutor, prefix: str
) -> None:
    rounds = ci_or_full(15, 500)

    def work(number: int) -> None:
        key = f"{prefix}{number}"
        for count in range(rounds):
            revision = blocking_store.put(key, f"{key} {count}")
            found, same = blocking_store.get(key), blocking_store.get_many([key, prefix])[0]
            assert (found.value, found.modified) == (f"{key} {count}".encode(), revision)
            assert found == same
            blocking_store.append(prefix, str(number))

    list(pool.map(work, range(THREADS)))
    assert sorted(blocking_store.get(prefix).value) == sorted(b"01234567" * rounds)


def test_requests_of_all_threads_are_in_flight_together(
    store: Store, deployment: Deployment, pool: Any, wait_until_sent: Any, tag: str
) -> None:
    with deployment.stopped():
        writes = [pool.submit(store.append, tag, "x") for _ in range(THREADS)]
        wait_until_sent(THREADS)
        with pytest.raises(ConnectionFailed, match="was not answered"):
            store.run(operations.get(tag), timeout=0.01)  # it has a deadline of its own
    assert len({write.result() for write in writes}) == THREADS
    assert store.get(tag).value == b"x" * THREADS


def test_threads_that_wait_for_a_watch_or_a_lock_hold_up_no_other(
    store: Store, pool: ThreadPoolExecutor, prefix: str
) -> None:
    holder, waiter = FencedLock(store, prefix, ttl=600), FencedLock(store, prefix, ttl=600)
    token = pool.submit(holder.acquire).result()
    with pool.submit(store.watch, f"{prefix}key").result() as watch:
        event, next_token = pool.submit(next, watch), pool.submit(waiter.acquire)
        wait_for_watchers(store, 2)
        assert store.put(f"{prefix}key", "") == event.result().revision
    holder.keep_alive()
    assert not next_token.done()
    holder.release()
    assert next_token.result() > token
    waiter.release()


def test_threads_that_share_a_lock_object_never_hold_it_together(
    store: Store, pool: ThreadPoolExecutor, prefix: str
) -> None:
    lock, gate = FencedLock(store, prefix, ttl=600), threading.Barrier(THREADS)

    def acquire(_: int) -> int:
        gate.wait()
        try:
            return lock.acquire(timeout=0)
        except RefusedError:
            return 0

    (token,) = filter(None, pool.map(acquire, range(THREADS)))
    assert lock.holder().created == lock.token == token
    lock.release()
    assert lock.holder() is None


def test_lease_is_renewed_and_revoked_by_other_threads(store: Store, pool: Any, tag: str) -> None:
    lease = store.lease(600)
    store.put(tag, "", lease=lease.id)
    assert all(pool.map(lambda _: lease.keep_alive(), range(THREADS)))
    pool.submit(lease.revoke).result()
    assert store.get(tag) is None


def test_each_event_of_a_shared_watch_goes_to_one_thread(
    store: Store, pool: ThreadPoolExecutor, tag: str
) -> None:
    seen: list[int] = []
    with store.watch(tag) as watch:
        readers = [pool.submit(seen.extend, (one.revision for one in watch)) for _ in range(3)]
        revisions = [store.put(tag, "") for _ in range(40)]
        eventually(lambda: len(seen) >= len(revisions))
    assert [reader.result() for reader in readers] == [None] * 3  # closing ends their loops
    assert (sorted(seen), watch.after) == (revisions, revisions[-1])


def test_close_ends_the_calls_of_other_threads(
    store: Store, deployment: Deployment, pool: Any, wait_until_sent: Any, tag: str
) -> None:
    watch = store.watch(tag)
    with deployment.stopped():
        writes = [pool.submit(store.put, tag, "") for _ in range(2)]
        wait_until_sent(2)
        others = [pool.submit(store.get, tag), pool.submit(next, watch)]
        wait_until_sent(3)
        store.close()
        for call in writes + others:
            expected = OutcomeUnknown if call in writes else ConnectionFailed
            with pytest.raises(expected, match="was closed"):
                call.result()
    for call in (store.info, partial(store.watch, tag, after=0), partial(watch.wait, 0)):
        with pytest.raises(ConnectionFailed, match="was closed"):
            call()


@pytest.mark.parametrize("before", [0, 2], ids=["direct", "shared"])
def test_ctrl_c_ends_only_the_call_of_the_main_thread(
    store: Store, deployment: Deployment, pool: Any, wait_until_sent: Any, tag: str, before: int
) -> None:
    def add_writes_and_interrupt() -> None:
        wait_until_sent(before + 1)
        writes.extend(pool.submit(store.append, tag, "x") for _ in range(4 - before))
        wait_until_sent(5)
        send_signal()

    with signal_handler(interrupt) as send_signal, deployment.stopped():
        writes = [pool.submit(store.append, tag, "x") for _ in range(before)]
        wait_until_sent(before)
        pool.submit(add_writes_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.put(f"{tag}main", "")
        wait_until_sent(4)  # the interrupted write is not sent again
    assert all(write.result() for write in writes)
    assert store.get(tag).value == b"xxxx"


def test_ctrl_c_while_a_connection_opens_leaves_the_store_usable(
    blocking_store: Store, tag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    welcome = ReconnectingDialer._on_welcome

    def lose_the_link_event(dialer: ReconnectingDialer, *arguments: Any) -> None:
        welcome(dialer, *arguments)
        dialer._events.clear()
        interrupt()

    with monkeypatch.context() as patch:
        patch.setattr(ReconnectingDialer, "_on_welcome", lose_the_link_event)
        with pytest.raises(KeyboardInterrupt):
            blocking_store.get(tag)
    assert blocking_store.put(tag, "")


def test_ctrl_c_in_a_watch_loses_no_event(store: Store, pool: Any, tag: str) -> None:
    with signal_handler(interrupt) as send_signal, store.watch(tag) as watch:
        pool.submit(lambda: (wait_for_watchers(store, 1), send_signal()))
        with pytest.raises(KeyboardInterrupt):
            next(watch)
        revisions = [store.put(tag, "") for _ in range(3)]
        assert [event.revision for event in islice(watch, 3)] == revisions


def test_signal_handler_uses_the_store_and_waits_for_threads_that_do(
    store: Store, pool: ThreadPoolExecutor, tag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle() -> None:
        with store.watch(f"{tag}other") as watch:
            revision = pool.submit(store.put, f"{tag}other", "other").result(WATCHDOG)
            assert next(watch).revision == revision
        handled.append(store.get(f"{tag}other").value)

    def signal_in_mid_step(core: RoutingCore, *arguments: Any) -> None:
        monkeypatch.undo()
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGUSR1)
        core.step(*arguments)

    handled: list[bytes] = []
    store.put(tag, "own")
    core = store._engine_connections.current().direct.core
    monkeypatch.setattr(core, "step", partial(signal_in_mid_step, core))
    with signal_handler(handle):
        assert store.get(tag).value == b"own"
    assert handled == [b"other"]


def test_signal_handler_closes_the_store_during_a_request(
    store: Store, deployment: Deployment, pool: Any, wait_until_sent: Any, tag: str
) -> None:
    with signal_handler(store.close) as send_signal, deployment.stopped():
        pool.submit(lambda: (wait_until_sent(1), send_signal()))
        with pytest.raises(ConnectionFailed, match="was closed"):
            store.get(tag)


def test_unexpected_exception_in_the_shared_connection_leaves_the_store_usable(
    store: Store, tag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch = store.watch(tag)
    monkeypatch.setattr(
        store._engine_connections.current().thread().connection, "step", lambda: 1 / 0
    )
    with pytest.raises(ConnectionFailed, match="ZeroDivisionError"):
        next(watch)
    with store.watch(tag, after=watch.after) as again:
        assert store.put(tag, "") == next(again).revision


@only("sharded_file")
def test_short_lived_threads_leave_no_sockets_and_no_sessions(
    deployment: Deployment, blocking_store: Store, tag: str
) -> None:
    def resources() -> tuple[int, int]:
        return psutil.Process().num_fds(), threading.active_count()

    sessions, waves = blocking_store.info().sessions, ci_or_full(40, 1250)
    gc.collect()
    before = resources()
    with Store(deployment.cluster, timeout=WATCHDOG) as store:
        for _ in range(waves):
            threads = [threading.Thread(target=store.append, args=(tag, "x")) for _ in range(8)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        assert resources()[0] - before[0] < 100
        assert len(store.get(tag).value) == 8 * waves
        assert store.info().sessions - sessions <= 8 + SHARDS
    eventually(lambda: all(now <= then for now, then in zip(resources(), before, strict=True)))


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@only("plain_folder")
def test_store_that_is_dropped_ends_its_thread(deployment: Deployment, tag: str) -> None:
    before = set(threading.enumerate())
    watch = Store(deployment.cluster, timeout=WATCHDOG).watch(tag)
    gc.collect()
    assert watch.wait(0) is None  # the watch keeps its connection open
    threads = set(threading.enumerate()) - before
    assert "store" in [thread.name for thread in threads]
    del watch
    gc.collect()
    eventually(lambda: not any(thread.is_alive() for thread in threads))
