"""Client of the store for asyncio: `AsyncStore`, with the methods of `engine.kv.client.Store`.

All requests of one event loop iteration share a frame, so a thousand concurrent tasks cost little
more than one. There is no thread: the event loop watches the sockets.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Self, Unpack

from engine.deprecation import keep_old_names
from engine.errors import ConnectionFailed, EngineError, NotFoundError, RefusedError
from engine.kv import commands
from engine.kv.client import operations, reads
from engine.kv.client.deletes import RangeDeletion
from engine.kv.client.operations import Info, KeyValue, LeaseInfo, Page, PreparedRequest, Text, Txn
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.reads import RangeOptions
from engine.kv.client.routing_core import RoutingCore
from engine.kv.client.store import resolve_store
from engine.kv.client.store_watch import StoreWatch
from engine.kv.client.watch import Event
from engine.runtime.blocking_client import connection_error, with_connection_error
from engine.runtime.environment import SocketEnvironment
from engine.sansio import SECOND, Nanos, Server


class AsyncStore:
    """Asynchronous `Store`, bound to the event loop in which it is created. An asynchronous context
    manager."""

    def __init__(
        self,
        cluster: str | Sequence[str],
        *,
        timeout: float | None = 10.0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
    ) -> None:
        endpoints, token = resolve_store(cluster, token)
        self._core = RoutingCore(endpoints, random.Random(os.urandom(16)))
        self._environment = SocketEnvironment(role="client", token=token, via=via)
        self._server = Server(self._core, self._environment)
        self._timeout_ns: Nanos | None = None if timeout is None else int(timeout * SECOND)
        self._loop = asyncio.get_running_loop()
        self._pending_requests: list[tuple[PendingRequest, asyncio.Future[None]]] = []
        self._pending_watches: list[tuple[StoreWatch, asyncio.Future[None]]] = []
        self._watched_fds: set[int] = set()
        self._step_scheduled = self._closed = False
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Pending requests and watches fail with ConnectionFailed."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for descriptor in self._watched_fds:
            self._loop.remove_reader(descriptor)
        self._environment.close()
        for _, future in (*self._pending_requests, *self._pending_watches):
            if not future.done():
                future.set_exception(ConnectionFailed("The store's connection was closed."))

    # --- keys -------------------------------------------------------------------------------------

    async def get(
        self, key: Text, *, local: bool = False, revision: int | None = None
    ) -> KeyValue | None:
        """Return a key and its value, or None if the key does not exist: see `Store.get`."""
        if revision is None:
            request = operations.get(key, local=local)
        else:
            request = reads.get_at(key, revision, local=local)
        result: KeyValue | None = await self.run(request)
        return result

    async def get_many(
        self, keys: Iterable[Text], *, local: bool = False, revision: int | None = None
    ) -> list[KeyValue | None]:
        """Return the result of `get` for each key, all of one moment: see `Store.get_many`."""
        steps = reads.get_many(keys, revision, self._core.shard_count, local=local)
        try:
            requests = next(steps)
            while True:
                requests = steps.send(await asyncio.gather(*map(self.run, requests)))
        except StopIteration as stop:
            return list(stop.value)

    async def put(self, key: Text, value: Text, *, lease: int = 0, ttl: float | None = None) -> int:
        """Write a key and return the new revision: see `Store.put`."""
        if ttl is None:
            return int(await self.run(operations.put(key, value, lease)))
        lease, _ = await self.run(operations.grant_for_put(key, value, lease, ttl))
        try:
            return int(await self.run(operations.put_with_own_lease(key, value, lease)))
        except RefusedError:
            with suppress(EngineError):  # then the lease ends with its ttl
                await self.run(operations.in_shard_of(key, operations.lease_revoke(lease)))
            raise

    async def append(self, key: Text, value: Text) -> int:
        """Append to the value of a key, which is created if missing, and return the new
        revision."""
        return int(await self.run(operations.append(key, value)))

    async def delete(self, key: Text) -> bool:
        """Delete a key and return whether it existed."""
        return bool(await self.run(operations.delete(key)))

    async def delete_range(self, start: Text, end: Text) -> int:
        """Delete all keys from `start` to before `end`: see `Store.delete_range`."""
        deletion = RangeDeletion(start, end)
        with deletion.reporting_progress():
            for request in deletion.requests():
                await self.run(request)
        return deletion.deleted

    async def delete_prefix(self, prefix: Text) -> int:
        """Delete all keys with a prefix and return their count."""
        name = operations.as_bytes(prefix)
        return await self.delete_range(name, commands.prefix_end(name))

    async def cas(self, key: Text, expected: Text | None, value: Text, *, lease: int = 0) -> bool:
        """Write a key if its value equals `expected` (None: no such key); return whether it did."""
        return bool(await self.run(operations.cas(key, expected, value, lease)))

    async def cas_revision(self, key: Text, expected: int, value: Text, *, lease: int = 0) -> bool:
        """Write a key if `expected` is its modification revision (0: no such key); return whether
        it is."""
        return bool(await self.run(operations.cas_revision(key, expected, value, lease)))

    async def put_version(self, key: Text, value: Text, version: int) -> int:
        """Write a key if `version` is its current version: see `Store.put_version`."""
        return int(await self.run(operations.put_version(key, value, version)))

    async def txn(
        self,
        compares: Sequence[commands.Command],
        then: Sequence[commands.Command],
        otherwise: Sequence[commands.Command] = (),
    ) -> Txn:
        """Run the operations `then` if all compares hold, else `otherwise`."""
        result: Txn = await self.run(operations.txn(compares, then, otherwise))
        return result

    async def page(
        self, start: Text, end: Text | None, limit: int = 0, flags: int = 0, *, local: bool = False
    ) -> Page:
        """Return one page of a range, read at a single revision."""
        result: Page = await self.run(operations.page(start, end, limit, flags, local=local))
        return result

    async def pages(
        self, start: Text = b"", end: Text = b"", **options: Unpack[RangeOptions]
    ) -> AsyncIterator[Page]:
        """Yield the pages that `range` reads: see `Store.pages`."""
        cursor = reads.RangeCursor(start, end, **options)
        while not cursor.done:
            page = await self.run(cursor.request())
            cursor.advance(page)
            yield page

    async def range(
        self,
        start: Text = b"",
        end: Text = b"",
        *,
        limit: int = 0,
        local: bool = False,
        reverse: bool = False,
        keys_only: bool = False,
        after: Text | None = None,
        revision: int | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Yield the keys from `start` to before `end`, page by page: see `Store.range`."""
        async for page in self.pages(
            start,
            end,
            limit=limit,
            local=local,
            reverse=reverse,
            keys_only=keys_only,
            after=after,
            revision=revision,
        ):
            for found in page.found:
                yield found

    def prefix(
        self,
        prefix: Text,
        *,
        limit: int = 0,
        local: bool = False,
        reverse: bool = False,
        keys_only: bool = False,
        after: Text | None = None,
        revision: int | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Yield all keys with a prefix in order: see `Store.range`."""
        name = operations.as_bytes(prefix)
        return self.range(
            name,
            commands.prefix_end(name),
            limit=limit,
            local=local,
            reverse=reverse,
            keys_only=keys_only,
            after=after,
            revision=revision,
        )

    async def count(
        self,
        start: Text = b"",
        end: Text = b"",
        *,
        local: bool = False,
        revision: int | None = None,
    ) -> int:
        """Return the number of keys from `start` to before `end`."""
        request = operations.page(
            start, end, 0, commands.COUNT_ONLY, local=local, revision=revision
        )
        return int((await self.run(request)).total)

    # --- leases and watches -----------------------------------------------------------------------

    async def lease(self, ttl: float, *, key: Text | None = None) -> AsyncLease:
        """Grant a lease, which ends after `ttl` seconds unless it is kept alive: see
        `Store.lease`."""
        request = operations.in_shard_of(key, operations.lease_grant(ttl))
        number, seconds = await self.run(request)
        return AsyncLease(self, number, seconds, key)

    async def leases(self) -> AsyncIterator[LeaseInfo]:
        """Yield the active leases in the order of their ids: see `Store.leases`."""
        after: int | None = 0
        while after is not None:
            found, after = await self.run(operations.leases_after(after))
            for lease in found:
                yield lease

    def watch(
        self,
        start: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        after: int | None = None,
    ) -> AsyncWatchStream:
        """Yield the events of a key, a range or a `prefix` after a revision: see `Store.watch`."""
        started: list[StoreWatch] = []
        return AsyncWatchStream(self._events(start, end, prefix, after, started), after, started)

    async def _events(
        self,
        start: Text,
        end: Text | None,
        prefix: bool,
        after: int | None,
        started: list[StoreWatch],
    ) -> AsyncGenerator[Event, None]:
        """Start a watch, append it to `started`, and yield its events."""
        begin, last = operations.watched_range(start, end, prefix)
        if after is None:
            after = (await self.info()).revision
        watch_state = StoreWatch(self._core, begin, last, after)
        started.append(watch_state)
        try:
            while True:
                if not watch_state.poll(self._core):
                    await self._wait_for_event(watch_state)
                yield watch_state.next_event()
        finally:
            watch_state.cancel(self._core)
            if not self._closed:
                self._schedule_step()

    async def _wait_for_event(self, watch: StoreWatch) -> None:
        """Wait until the watch has an event. Raises ConnectionFailed once the store is closed."""
        if self._closed:
            raise ConnectionFailed("The store's connection was closed.")
        future = self._loop.create_future()
        self._pending_watches.append((watch, future))
        self._schedule_step()
        try:
            await future
        finally:
            self._pending_watches.remove((watch, future))

    # --- store ------------------------------------------------------------------------------------

    async def info(self) -> Info:
        """Return the revision, the size and other figures of the store."""
        info: Info = await self.run(operations.info())
        return info

    async def compact(self, revision: int) -> int:
        """Discard the event history up to a revision; return the revision up to which it is
        discarded."""
        return int(await self.run(operations.compact(revision)))

    async def run(self, plan: PreparedRequest) -> Any:
        """Run a request that `engine.kv.client.operations` built. If the task is cancelled
        meanwhile, the outcome of the request is unknown."""
        if self._closed:
            raise ConnectionFailed("The store's connection was closed.")
        now = self._environment.now()
        pending = self._core.submit(
            plan.mode,
            plan.command,
            self._timeout_ns,
            now,
            deduplicate=plan.deduplicate,
            key=plan.key,
        )
        future = self._loop.create_future()
        self._pending_requests.append((pending, future))
        self._schedule_step()
        await future
        if pending.error is not None:
            raise pending.error
        return plan.decode(pending.answer, pending.send_count)

    # --- event loop -------------------------------------------------------------------------------

    def _schedule_step(self) -> None:
        """Schedule a step after all requests of this event loop iteration were submitted."""
        if not self._step_scheduled:
            self._step_scheduled = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        self._step_scheduled = False
        if self._closed:
            return
        while True:
            wake_at = self._server.run_once()
            self._complete_futures()
            if not self._core.pending and not self._environment.has_events():
                break
        descriptors = self._environment.descriptors()
        for descriptor in descriptors - self._watched_fds:
            self._loop.add_reader(descriptor, self._schedule_step)
        for descriptor in self._watched_fds - descriptors:
            self._loop.remove_reader(descriptor)
        self._watched_fds = descriptors
        if self._timer is not None:
            self._timer.cancel()
        if wake_at is not None:
            delay = max(0, wake_at - self._environment.now()) / SECOND
            self._timer = self._loop.call_later(delay, self._schedule_step)

    def _complete_futures(self) -> None:
        still_pending = []
        has_errors = bool(self._environment.connection_errors)
        for pending, future in self._pending_requests:
            if has_errors and not pending.done:
                maybe_executed = pending.send_count > 0
                pending.error = connection_error(
                    self._environment, self._core.contacted, maybe_executed=maybe_executed
                )
                pending.done = pending.error is not None
            elif has_errors and pending.error is not None:
                contacted = self._core.contacted
                pending.error = with_connection_error(self._environment, contacted, pending.error)
            if not pending.done:
                still_pending.append((pending, future))
            elif not future.done():
                future.set_result(None)
        self._pending_requests = still_pending
        changed = bool(self._pending_watches) and self._core.take_watches_changed()
        for watch_state, future in self._pending_watches:
            if not changed and not watch_state.has_messages(self._core):
                continue
            try:
                if not future.done() and watch_state.poll(self._core):
                    future.set_result(None)
            except EngineError as error:
                future.set_exception(error)


class AsyncWatchStream(AsyncGenerator[Event, None]):
    """Asynchronous generator of the events of a watch, which `aclose` cancels."""

    def __init__(
        self, events: AsyncGenerator[Event, None], after: int | None, started: list[StoreWatch]
    ) -> None:
        self._events, self._after, self._started = events, after, started

    @property
    def after(self) -> int | None:
        """Return the `after` with which a later watch of the same keys continues."""
        return self._started[0].delivered_revision if self._started else self._after

    async def asend(self, value: None) -> Event:
        return await self._events.asend(value)

    async def athrow(self, *error: Any) -> Event:
        return await self._events.athrow(*error)

    async def aclose(self) -> None:
        await self._events.aclose()


class AsyncLease:
    """Asynchronous `Lease`: an asynchronous context manager that revokes the lease."""

    def __init__(
        self, store: AsyncStore, lease_id: int, ttl: float, key: Text | None = None
    ) -> None:
        self.store, self.id, self.ttl = store, lease_id, ttl
        self._key = key

    async def keep_alive(self) -> float:
        """Renew the lease for `ttl` seconds. Raises NotFoundError if it has ended."""
        request = operations.in_shard_of(self._key, operations.lease_keep_alive(self.id))
        return float(await self.store.run(request))

    async def revoke(self) -> None:
        """End the lease and delete its keys."""
        await self.store.run(operations.in_shard_of(self._key, operations.lease_revoke(self.id)))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        try:
            await self.revoke()
        except NotFoundError:
            pass  # it has already expired


keep_old_names(__name__)
