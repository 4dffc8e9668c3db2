"""Results, errors and clients that pass between processes."""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import pytest
from kv.client_suite.adapter import Blocking
from kv.client_suite.deployments import only
from support import COPIERS, WATCHDOG, run

from engine.kv import commands
from engine.kv.client import CompareFailed, KeyValue, Store
from engine.kv.client.kinds import with_kind
from engine.kv.containers import KIND_NAMES, KIND_SHIFT


def test_results_survive_pickle_and_copy(store: Any, tag: str) -> None:
    with store.lease(4096, key=tag) as lease, store.watch(tag) as watch:
        store.put(tag, "value", lease=lease.id)
        results = [
            store.get(tag),
            store.page(tag, None),
            store.txn([], [commands.get(tag), commands.key_range(tag, None)]),
            store.info(),
            next(iter(store.leases())),
            watch.wait(WATCHDOG),
        ]
    for copier in COPIERS:
        assert repr(copier(results)) == repr(results)
        assert [repr(copier(result)) for result in results] == [*map(repr, results)]


def test_row_of_a_container_keeps_its_kind() -> None:
    row = KeyValue(*with_kind((b"key", b"", 1, 1, 1 << KIND_SHIFT | 1, 0), 1, 4))
    assert {copier(row).kind for copier in COPIERS} == {KIND_NAMES[1]}


def test_copy_of_a_lease_renews_it_with_a_copy_of_the_store(store: Any, tag: str) -> None:
    with store.lease(4096, key=tag) as lease:
        for copier in COPIERS[1:3]:
            copied = copier(getattr(lease, "wrapped", lease))
            usable = Blocking(copied, store.loop) if isinstance(store, Blocking) else copied
            assert usable.keep_alive() == 4096
            copied.store.close()


def claim(store: Store, key: str, version: int) -> KeyValue | None:
    with store:
        store.put_version(key, "claimed", version)
        return store.get(key)


@only("plain_folder")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_process_pools_take_a_store_and_return_results_and_errors(
    blocking_store: Store, tag: str
) -> None:
    task, context = partial(claim, blocking_store, tag), multiprocessing.get_context("fork")
    with context.Pool(1) as pool:
        assert pool.apply_async(task, [0]).get(WATCHDOG) == blocking_store.get(tag)
        with pytest.raises(CompareFailed, match="it has version 1") as failure:
            pool.apply_async(task, [5]).get(WATCHDOG)
    with ProcessPoolExecutor(1, context) as executor:
        error: Any = executor.submit(task, 5).exception(WATCHDOG)
        assert executor.submit(task, 1).result(WATCHDOG).version == 2
    assert vars(error) == vars(failure.value)
    assert error.version == 1


DROPPED_IN_A_CYCLE = """
import asyncio, gc, sys, weakref
from engine.kv.aio import AsyncStore
from engine.kv.client import Store

class App:
    def __init__(self, store):
        self.store, self.itself = store, self

async def use_async():
    await App(AsyncStore(sys.argv[1], timeout=None)).store.get("key")

app = App(Store(sys.argv[1], timeout=None))
app.store.get("key")
dropped = weakref.ref(app.store)
del app
asyncio.run(use_async())
gc.collect()
print(dropped())
"""


@only("plain_folder")
def test_unclosed_clients_in_a_cycle_do_not_hang_the_garbage_collector(deployment: Any) -> None:
    ran = run([sys.executable, "-c", DROPPED_IN_A_CYCLE, deployment.cluster])
    assert (ran.code, ran.out) == (0, "None\n"), ran.err
