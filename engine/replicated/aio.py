"""Client of a replicated class for asyncio. The commands of one event loop iteration share a
request, so sessions, retries and timeouts cost once for all of them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from engine.kv.aio import AsyncStore
from engine.replicated.calls import Outcome, pack_arguments, result_of
from engine.replicated.client import (
    Cluster,
    Proxy,
    checked_cluster,
    prepare_call,
    prepare_commands,
    wire_name,
)
from engine.replicated.definition import COMMAND, definition_of

BATCH_COMMANDS, BATCH_BYTES = 256, 1 << 16


class CommandBatch:
    """Commands that one task sends, once the tasks that are ready have added theirs."""

    def __init__(self, store: AsyncStore, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.room = BATCH_BYTES
        """Size of the arguments that may still be added; negative once it is full, or sent."""
        self._names: list[bytes] = []
        self._arguments: list[bytes] = []
        self._futures: list[asyncio.Future[Outcome]] = []
        self.task = asyncio.Task(self._send(store), loop=loop)  # a task factory may be eager

    def add(self, name: bytes, arguments: bytes) -> asyncio.Future[Outcome]:
        future = self.loop.create_future()
        self._names.append(name)
        self._arguments.append(arguments)
        self._futures.append(future)
        self.room -= len(arguments) + BATCH_BYTES // BATCH_COMMANDS
        return future

    async def _send(self, store: AsyncStore) -> None:
        self.room, done = -1, 0
        try:
            while done < len(self._futures):
                request = prepare_commands(self._names[done:], self._arguments[done:])
                _, outcomes = await store.run(request)
                for future, outcome in zip(self._futures[done:], outcomes, strict=False):
                    if not future.done():  # its task may be cancelled
                        future.set_result(outcome)
                done += len(outcomes)
        except Exception as error:
            for future in self._futures[done:]:
                if not future.done():
                    future.set_exception(error)

    def cancel(self) -> None:
        """Cancel the commands that have no outcome."""
        self.room = -1
        for future in self._futures:
            future.cancel()


class CommandSender:
    """Puts commands into batches, for any number of event loops."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store
        self._newest: CommandBatch | None = None
        self._pending: dict[asyncio.Task[None], CommandBatch] = {}

    def send(self, name: bytes, arguments: bytes) -> asyncio.Future[Outcome]:
        loop, batch = asyncio.get_running_loop(), self._newest
        if batch is None or batch.room < len(arguments) or batch.loop is not loop:
            batch = self._newest = CommandBatch(self._store, loop)
            self._pending[batch.task] = batch
            batch.task.add_done_callback(self._on_done)
        return batch.add(name, arguments)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        batch = self._pending.pop(task)
        if task.cancelled():
            batch.cancel()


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
    store = AsyncStore(checked_cluster(cluster, timeout), timeout=timeout, token=token, via=via)
    methods, sender = definition.methods, CommandSender(store)
    commands = {name: wire_name(definition, name) for name in methods if methods[name] == COMMAND}

    async def call(method: str, /, *arguments: Any, **keywords: Any) -> Any:
        data = pack_arguments(definition, method, arguments, keywords)
        if method in commands:
            outcome = await sender.send(commands[method], data)
        else:
            _, (outcome,) = await store.run(prepare_call(definition, method, data))
        return result_of(definition, method, outcome)

    return Proxy(definition, call, store.close)


async def in_thread(function: Callable[[], object]) -> None:
    """Call a function that blocks, while the event loop continues."""
    await asyncio.to_thread(function)
