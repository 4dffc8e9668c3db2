"""Subclasses and patches of the clients, as programs for earlier releases have them."""

from __future__ import annotations

import asyncio
import inspect
from typing import Any
from unittest import mock

import pytest
from kv.client_suite.deployments import Deployment, only
from support import WATCHDOG

from engine.kv import commands
from engine.kv.aio import AsyncLease, AsyncStore
from engine.kv.client import Lease, Store, operations

pytestmark = only("sharded_folder")
both_clients = pytest.mark.parametrize("base", [Store, AsyncStore])

FIRST_NAMES = [
    "append", "cas", "cas_revision", "close", "compact", "count", "delete", "delete_prefix",
    "delete_range", "get", "info", "lease", "page", "prefix", "put", "put_version", "range", "run",
    "txn", "watch",
]  # fmt: skip
ADDED_NAMES = [
    "configuration", "get_many", "is_sharded", "leases", "members", "pages", "pipeline", "put_many",
    "run_all", "run_steps", "shard_count",
]  # fmt: skip
FORMER_PRIVATE_NAMES = [
    "_by_process", "_connections", "_core", "_is_closed", "_run_all", "_run_steps", "_runner",
    "_settings", "_timeout_ns",
]  # fmt: skip


async def result_of(call: Any) -> Any:
    """Return the result of a call of either client; that of an iterator as a list."""
    if inspect.isasyncgen(call):
        return [item async for item in call]
    if inspect.isgenerator(call):
        return list(call)
    return await call if inspect.iscoroutine(call) else call


def use(deployment: Deployment, store: Any, key: str, without: str = "") -> None:
    """Call each method of a store but one, check the results, and close the store."""
    calls = {
        "put": lambda: store.put(key, "v"),
        "put_many": lambda: store.put_many({key: "v"}),
        "pipeline": lambda: store.pipeline().get(key).execute(),
        "get_many": lambda: store.get_many([key]),
        "members": lambda: store.members(f"{key}none"),
        "pages": lambda: store.pages(key, f"{key}z"),
        "prefix": lambda: store.prefix(key),
        "run_all": lambda: store.run_all([operations.get(key)]),
        "watch": lambda: store.watch(key).wait(0),
        "delete_prefix": lambda: store.delete_prefix(key),
    }

    async def main() -> None:
        results = {name: await result_of(call()) for name, call in calls.items() if name != without}
        for name in results.keys() & {"pipeline", "get_many", "prefix", "run_all"}:
            assert [row.value for row in results[name]] == [b"v"]
        assert results["delete_prefix"] == 1
        assert without == "is_sharded" or store.is_sharded is deployment.is_sharded

    try:
        asyncio.run(main())
    finally:
        store.close()


@both_clients
def test_clients_take_no_further_name_from_their_subclasses(
    base: Any, deployment: Deployment
) -> None:
    """A new public name needs `engine.kv.client.added_names`, and a private one `_engine_`."""
    store = base(deployment.cluster)
    store.close()
    leases = Lease(store, 1, 1, 1), AsyncLease(store, 1, 1)
    names = {name for one in (store, *leases) for name in dir(one)}
    names -= {"expires_at", "id", "keep_alive", "key", "revoke", "store", "ttl", "until"}
    names -= {*FIRST_NAMES, *ADDED_NAMES}
    assert not [name for name in names if not name.startswith(("__", "_engine_"))]


@both_clients
@pytest.mark.parametrize("name", ADDED_NAMES)
def test_subclass_may_use_an_added_name(
    base: Any, name: str, deployment: Deployment, tag: str
) -> None:
    def own_method(self: Any, functions: Any) -> None:
        raise AssertionError("the client has called a method of the user")

    use(
        deployment,
        type("Own", (base,), {name: own_method})(deployment.cluster, timeout=WATCHDOG),
        tag,
        name,
    )
    store = type("Own", (base,), {})(deployment.cluster, timeout=WATCHDOG)
    for attribute in (name, *FORMER_PRIVATE_NAMES):
        setattr(store, attribute, ["own"])
    use(deployment, store, tag, name)
    assert getattr(store, name) == ["own"]


@both_clients
def test_overrides_and_patches_of_added_methods_get_their_calls(
    base: Any, deployment: Deployment, tag: str
) -> None:
    seen = []

    class Tracing(base):
        def run_all(self, requests: Any) -> Any:
            seen.append("run_all")
            return super().run_all(requests)

        def pages(self, *arguments: Any, **options: Any) -> Any:
            seen.append("pages")
            return super().pages(*arguments, **options)

    use(deployment, Tracing(deployment.cluster, timeout=WATCHDOG), tag, "members")
    assert (seen.count("run_all"), seen.count("pages")) == (4, 2)
    store = base(deployment.cluster, timeout=WATCHDOG)
    with mock.patch.object(store, "run_all", wraps=store.run_all) as patched:
        use(deployment, store, tag, "members")
    assert patched.call_count == 4


@both_clients
def test_range_with_the_parameters_of_the_first_release_serves_prefix(
    base: Any, deployment: Deployment, tag: str
) -> None:
    class Own(base):
        def range(self, start: Any, end: Any, *, limit: int = 0, local: bool = False) -> Any:
            return super().range(start, end, limit=limit, local=local)

    use(deployment, Own(deployment.cluster, timeout=WATCHDOG), tag)


@both_clients
def test_overridden_run_sees_the_requests_and_results_that_it_saw_in_0_2(
    base: Any, deployment: Deployment, tag: str
) -> None:
    seen = []

    class Blocking(Store):
        def run(self, plan: Any, timeout: Any = None) -> Any:
            seen.append((plan.command[0], result := super().run(plan, timeout)))
            return result

    class Async(AsyncStore):
        async def run(self, plan: Any) -> Any:
            seen.append((plan.command[0], result := await super().run(plan)))
            return result

    async def main() -> None:
        store: Any = (Blocking if base is Store else Async)(deployment.cluster, timeout=WATCHDOG)
        await result_of(store.put(tag, "v"))
        await result_of(store.get_many([tag, f"{tag}none"]))
        await result_of(store.prefix(tag))
        await result_of(store.delete_prefix(tag))
        store.close()

    asyncio.run(main())
    gets = [commands.GET] * 2 * (base is AsyncStore)
    assert [op for op, _ in seen] == [commands.PUT, *gets, commands.RANGE, commands.DELETE_RANGE]
    assert seen[-1][1] == 1
