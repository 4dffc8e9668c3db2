"""Client of a replicated class for asyncio. Concurrent commands are batched into one request, so
the overhead of sessions, retries and timeouts is paid once per batch."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from copy import copy
from time import monotonic_ns
from typing import Any

from engine.errors import ConnectionFailed, EngineError, RefusedError
from engine.kv.aio import AsyncStore
from engine.kv.client.pending_requests import PendingRequest
from engine.replicated.calls import Outcome, pack_arguments, result_of
from engine.replicated.client import (
    Cluster,
    Proxy,
    checked_cluster,
    prepare_call,
    prepare_commands,
    wire_name,
)
from engine.replicated.definition import COMMAND, ReplicatedClass, definition_of
from engine.sansio import Nanos

BATCH_COMMANDS, BATCH_BYTES = 1024, 1 << 18
NOT_SENT = "The commands before this one were not answered in time: nothing was done."

QueuedCommand = tuple[bytes, bytes, "asyncio.Future[Outcome]", Nanos]
"""Command that waits to be sent: its name, its encoded arguments, the future for its outcome, and
the time of the call."""
Queues = dict[asyncio.AbstractEventLoop, "CommandQueue"]


class CommandQueue:
    """Queue that sends the commands of one event loop in batches. It removes itself from `queues`
    when it runs empty.

    Only one request is in flight at a time. A second one could overtake the first if that is
    repeated, or carried out only in part. The queue is the `Waiter` that the store's client
    notifies when the request ends.
    """

    def __init__(self, store: AsyncStore, loop: asyncio.AbstractEventLoop, queues: Queues) -> None:
        self._store, self._loop, self._queues = store, loop, queues
        self.waiting: deque[QueuedCommand] = deque()
        self._batch: list[QueuedCommand] = []
        self._request: PendingRequest
        self._singles = 0
        """Number of commands still to be sent one per request. After a batch is refused, its
        commands are retried alone, so that only the one at fault fails."""
        self._answered_at: Nanos = 0
        """Time at which the replicas last answered a request of this queue. The timeout counts from
        then, so queued commands do not time out while those ahead of them make progress."""
        loop.call_soon(self._send)

    def _take_batch(self, overdue: Nanos) -> list[QueuedCommand]:
        """Remove and return the commands for the next request. Commands that were called before the
        time `overdue` fail with ConnectionFailed instead."""
        batch: list[QueuedCommand] = []
        waiting, size, count = self.waiting, 0, 1 if self._singles else BATCH_COMMANDS
        self._singles = max(0, self._singles - 1)
        while waiting and len(batch) < count:
            if (size := size + len(waiting[0][1])) > BATCH_BYTES and batch:
                break
            _, _, future, called_at = command = waiting.popleft()
            if future.done():  # its task is cancelled
                continue
            if called_at < overdue:
                future.set_exception(ConnectionFailed(NOT_SENT))
            else:
                batch.append(command)
        return batch

    def _send(self) -> None:
        timeout, now = self._store._engine_timeout_ns, monotonic_ns()
        is_stalled = timeout is not None and 0 < self._answered_at < now - timeout
        batch = self._batch = self._take_batch(now - timeout if timeout and is_stalled else 0)
        if not batch:
            del self._queues[self._loop]
            return
        self._answered_at = self._answered_at or now
        if timeout is not None:
            timeout = max(0, timeout + max(self._answered_at, batch[-1][3]) - now)
        names, arguments, _, _ = zip(*batch, strict=True)
        self._plan = prepare_commands(names, arguments)
        try:
            self._request = self._store._engine_connections.current().submit(
                self._plan, timeout, self
            )
        except Exception as error:
            self._fail(error)
            self._loop.call_soon(self._send)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def done(self) -> bool:
        """Return whether the store's client should abandon the current request, because callers
        have cancelled its commands. Before the request is first sent, one cancelled command is
        enough; afterwards, all must be cancelled."""
        cancelled = [future.done() for _, _, future, _ in self._batch]
        return all(cancelled) if self._request.send_count else any(cancelled)

    def set_result(self, _: None) -> None:
        """Handle the end of the current request: pass each outcome to its command's future, and put
        the commands that were not run back at the front of the queue."""
        request, batch, count = self._request, self._batch, 0
        if self._loop.is_closed():
            del self._queues[self._loop]
            return
        if request.error is not None:
            count = self._fail(request.error)
        elif request.answer:
            self._answered_at = monotonic_ns()
            try:
                _, outcomes = self._plan.decode(request.answer, request.send_count)
            except EngineError as error:
                if isinstance(error, RefusedError) and len(batch) > 1:
                    self._singles = len(batch)
                else:
                    count = self._fail(error)
            else:
                count = len(outcomes)
                for command, outcome in zip(batch, outcomes, strict=False):
                    if not command[2].done():
                        command[2].set_result(outcome)
        self.waiting.extendleft(reversed(batch[count:]))
        self._loop.call_soon(self._send)  # after the tasks that continue with further commands

    def _fail(self, error: Exception) -> int:
        """Raise `error` in the callers of all commands in the current request, and return the
        number of these commands."""
        for _, _, future, _ in self._batch:
            if not future.done():
                future.set_exception(copy(error))
        return len(self._batch)


def connect_async(
    cls: type,
    cluster: Cluster,
    *,
    timeout: float | None = 10.0,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
) -> Any:
    """Return an asyncio client of a replicated class. It is like that of `connect`, but its methods
    are coroutines.

    Commands of one client and event loop are batched into shared requests. They run in the order in
    which they were called, even across a change of leader. If a command's task is cancelled, the
    command is not sent any more; if it was sent already, its outcome is unknown.
    """
    definition = definition_of(cls)
    store = AsyncStore(checked_cluster(cluster), timeout=timeout, token=token, via=via)
    return Proxy(definition, _Caller(definition, store).call, store.close)


class _Caller:
    """Sends the calls of one asyncio client. A copy made by `pickle` starts without the queued
    commands."""

    def __init__(self, definition: ReplicatedClass, store: AsyncStore) -> None:
        self._definition, self._store, self._queues = definition, store, Queues()
        commands = [name for name, kind in definition.methods.items() if kind == COMMAND]
        self._commands = {name: wire_name(definition, name) for name in commands}

    def __reduce__(self) -> tuple[object, ...]:
        return _Caller, (self._definition, self._store)

    async def call(self, method: str, /, *arguments: Any, **keywords: Any) -> Any:
        definition, queues = self._definition, self._queues
        data = pack_arguments(definition, method, arguments, keywords)
        if name := self._commands.get(method):
            loop = asyncio.get_running_loop()
            if (queue := queues.get(loop)) is None:
                queue = queues[loop] = CommandQueue(self._store, loop, queues)
            future = loop.create_future()
            queue.waiting.append((name, data, future, monotonic_ns()))
            outcome = await future
        else:
            _, (outcome,) = await self._store.run(prepare_call(definition, method, data))
        return result_of(definition, method, outcome)


async def in_thread(function: Callable[[], object]) -> None:
    """Run a blocking function in a thread, so that the event loop keeps running."""
    await asyncio.to_thread(function)
