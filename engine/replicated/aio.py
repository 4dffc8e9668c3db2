"""Client of a replicated class for asyncio. All calls of one event loop iteration share a frame."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from engine.kv.aio import AsyncStore
from engine.replicated.calls import pack_arguments, result_of
from engine.replicated.client import Cluster, Proxy, prepare_call
from engine.replicated.definition import definition_of


def connect_async(
    cls: type,
    cluster: Cluster,
    *,
    timeout: float | None = 10.0,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
) -> Any:
    """Return a client as `connect` does, whose methods are coroutines. If a task is cancelled
    during a command, the outcome is unknown."""
    definition = definition_of(cls)
    store = AsyncStore(cluster, timeout=timeout, token=token, via=via)

    async def call(method: str, /, *arguments: Any, **keywords: Any) -> Any:
        data = pack_arguments(definition, method, arguments, keywords)
        _, outcome = await store.run(prepare_call(definition, method, data))
        return result_of(definition, method, outcome)

    return Proxy(definition, call, store.close)


async def in_thread(function: Callable[[], object]) -> None:
    """Call a function that blocks, while the event loop continues."""
    await asyncio.to_thread(function)
