"""Client of the store for asyncio: `AsyncStore`, with the methods of `engine.kv.client.Store`.

All requests made in one iteration of the event loop are sent in one message, so a thousand
concurrent tasks cost little more than one. There is no thread: the event loop watches the sockets.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Any, Self, Unpack

from engine.arguments import as_integer
from engine.errors import EngineError, NotFoundError
from engine.kv import commands
from engine.kv.client import operations, reads
from engine.kv.client.connection_aio import Countdown, LoopConnections
from engine.kv.client.deletes import RangeDeletion
from engine.kv.client.members import read_members
from engine.kv.client.operations import (
    CheckedRequest,
    Info,
    KeyValue,
    LeaseInfo,
    Page,
    PreparedRequest,
    Text,
    Txn,
)
from engine.kv.client.pending_requests import error_of_all
from engine.kv.client.pipeline import AsyncPipeline, Batches, Pairs, put_requests
from engine.kv.client.scans import RangeOptions, RangeScan
from engine.kv.client.store import Cluster, Path, connection_settings
from engine.kv.client.watches.watch_aio import AsyncWatchStream
from engine.runtime.forks import process_identity
from engine.sansio import to_nanos

__all__ = ["AsyncLease", "AsyncPipeline", "AsyncStore", "AsyncWatchStream"]


class AsyncStore:
    """Client of a store for asyncio, with the arguments and methods of `Store`. Any number of tasks
    may share it, and `async with` closes it.

    It may be created before any event loop runs; each loop, and each forked child, gets connections
    of its own. A watch belongs to the loop in which it was started, until that loop is closed.

    Cancelling a task ends only that task's call. A cancelled write is never sent afterwards, but it
    may already have been sent and may take effect.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        timeout: float | None = 10.0,
        token: Path | None = None,
        via: Mapping[str, str] | None = None,
    ) -> None:
        self._engine_timeout_ns = None if timeout is None else to_nanos(timeout)
        self._engine_connections = LoopConnections(connection_settings(cluster, token, via))
        self._engine_scans = reads.OpenScans()

    @property
    def is_sharded(self) -> bool:
        """Return whether the store is known to be sharded. The client learns that from its first
        response."""
        return self._engine_connections.configuration is not None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        try:
            await _run_steps(self, self._engine_scans.close())
        finally:
            self.close()

    def close(self) -> None:
        """Close the connections of this process. Pending requests and watches fail with
        ConnectionFailed; a write that was already sent fails with OutcomeUnknown."""
        self._engine_connections.close()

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
        """Return the result of `get` for each key, with all keys read at the same moment: see
        `Store.get_many`."""
        shard_count = self._engine_connections.current().core.shard_count
        return await _run_steps(self, reads.get_many(keys, revision, shard_count, local=local))

    async def members(self, key: Text, *, local: bool = False, consistent: bool = True) -> Any:
        """Return the members of a Redis hash, list, set or sorted set, or None if the key does not
        exist: see `Store.members`."""
        return await _run_steps(self, read_members(key, local=local, consistent=consistent))

    async def put(self, key: Text, value: Text, *, lease: int = 0, ttl: float | None = None) -> int:
        """Write a key and return the new revision: see `Store.put`."""
        if ttl is None:
            return int(await self.run(operations.put(key, value, lease)))
        return int(await self.run(operations.put_with_ttl(key, value, lease, ttl)))

    async def put_many(self, pairs: Pairs, *, lease: int = 0) -> int:
        """Write many keys together, and return their number: see `Store.put_many`."""
        batches = Batches(put_requests(pairs, lease))
        with batches.reporting_progress():
            for batch in batches:
                batches.decode(await self.run_all(batch))
        return batches.written

    def pipeline(self) -> AsyncPipeline:
        """Return a pipeline, which sends many requests together: see `Store.pipeline`."""
        return AsyncPipeline(self.run_all)

    async def append(self, key: Text, value: Text) -> int:
        """Append to the value of a key, which is created if missing, and return the new
        revision."""
        return int(await self.run(operations.append(key, value)))

    async def delete(self, key: Text) -> bool:
        """Delete a key and return whether it existed."""
        return bool(await self.run(operations.delete(key)))

    async def delete_range(self, start: Text, end: Text) -> int:
        """Delete all keys from `start` to before `end`: see `Store.delete_range`."""
        return await _delete(self, operations.delete_range(start, reads.as_range_end(end)))

    async def delete_prefix(self, prefix: Text) -> int:
        """Delete all keys with a prefix, which must not be empty, and return their count."""
        name = operations.as_bytes(prefix)
        return await self.delete_range(name, commands.prefix_end(name))

    async def delete_all(self) -> int:
        """Delete every key of the store and return their count."""
        return await _delete(self, operations.delete_all())

    async def cas(self, key: Text, expected: Text | None, value: Text, *, lease: int = 0) -> bool:
        """Write a key if its value equals `expected`, or with `expected=None` if the key does not
        exist. Return whether it was written."""
        return bool(await self.run(operations.cas(key, expected, value, lease)))

    async def cas_revision(self, key: Text, expected: int, value: Text, *, lease: int = 0) -> bool:
        """Write a key if it was last modified at the revision `expected`, or with `expected=0` if
        the key does not exist. Return whether it was written."""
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
        """Run a transaction atomically: the operations in `then` if all `compares` hold, else those
        in `otherwise`."""
        result: Txn = await self.run(operations.txn(compares, then, otherwise))
        return result

    async def page(
        self, start: Text, end: Text | None, limit: int = 0, flags: int = 0, *, local: bool = False
    ) -> Page:
        """Return the first page of a range, read at a single revision: see `Store.page`."""
        result: Page = await self.run(operations.page(start, end, limit, flags, local=local))
        return result

    def pages(
        self, start: Text = b"", end: Text = b"", **options: Unpack[RangeOptions]
    ) -> AsyncGenerator[Page]:
        """Yield the keys from `start` to before `end` as `Page` objects: see `Store.pages`."""
        return _read_pages(self, RangeScan(start, end, **options))

    def range(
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
        pages = self.pages(
            start,
            end,
            limit=limit,
            local=local,
            reverse=reverse,
            keys_only=keys_only,
            after=after,
            revision=revision,
        )
        return _rows_of(pages)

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
        """Return the number of keys from `start` to before `end`: see `Store.count`."""
        request = operations.page(
            start, reads.as_range_end(end), 0, commands.COUNT_ONLY, local=local, revision=revision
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
        outage_timeout: float | None = None,
    ) -> AsyncWatchStream:
        """Watch a key, a range or a `prefix` for events after a revision: see `Store.watch`.

        Without `after`, the watch reports every write that this client starts from now on in this
        event loop. Writes of other clients are guaranteed to be reported only once the stream has
        `started`.
        """
        watched = operations.watched_range(start, end, prefix)
        after = None if after is None else commands.as_revision(after, "after")
        connections, timeout = self._engine_connections, self._engine_timeout_ns
        return AsyncWatchStream(connections, watched, after, timeout, outage_timeout=outage_timeout)

    # --- store ------------------------------------------------------------------------------------

    async def info(self) -> Info:
        """Return the revision, the size and other figures of the store."""
        info: Info = await self.run(operations.info())
        return info

    async def compact(self, revision: int) -> int:
        """Discard the event history up to `revision`, and return the revision up to which the
        history is now discarded."""
        return int(await self.run(operations.compact(revision)))

    async def run(self, plan: PreparedRequest, timeout: float | None = None) -> Any:
        """Run a request that was built by `engine.kv.client.operations`, and return its result.
        `timeout` overrides the client's timeout. If the task is cancelled, the request is never
        sent afterwards, but its outcome is unknown, since it may already have been sent."""
        if type(plan) is not CheckedRequest:
            plan = operations.checked(plan)
        connection = self._engine_connections.current()
        timeout_ns = self._engine_timeout_ns if timeout is None else to_nanos(timeout)
        future = connection.loop.create_future()
        request = connection.submit(plan, timeout_ns, future)
        await future
        if request.error is not None:
            raise request.error
        return plan.decode(request.answer, request.send_count)

    async def run_all(self, plans: Sequence[PreparedRequest]) -> list[Any]:
        """Send all requests at once, and return their results: see `Store.run_all`."""
        plans = operations.all_checked(plans)
        connection = self._engine_connections.current()
        future = connection.loop.create_future()
        waiter = Countdown(future, len(plans))
        requests = [connection.submit(plan, self._engine_timeout_ns, waiter) for plan in plans]
        if requests:
            await future
        for request in requests:
            if request.error is not None:
                raise error_of_all(requests, request.error)
        return [
            plan.decode(request.answer, request.send_count)
            for plan, request in zip(plans, requests, strict=True)
        ]


async def _run_steps[Result](store: AsyncStore, steps: reads.Steps[Result]) -> Result:
    """Drive a generator that yields lists of read requests: send it the results of each list, and
    return its final value."""
    try:
        step = next(steps)
        while True:
            if isinstance(step, reads.Attempt):
                step = steps.send(await _attempt(store, step))
            else:
                step = steps.send(await store.run_all(step))
    except StopIteration as stop:
        result: Result = stop.value
        return result


async def _delete(store: AsyncStore, whole: PreparedRequest) -> int:
    deletion = RangeDeletion(whole)
    with deletion.reporting_progress():
        for request in deletion.requests():
            await store.run(request)
    return deletion.deleted


async def _attempt(store: AsyncStore, step: reads.Attempt) -> Any:
    store._engine_scans.before(step)
    try:
        result = await store.run(step.request, step.timeout(store._engine_timeout_ns))
    except EngineError:
        result = None
    store._engine_scans.after(step)
    return result


async def _read_pages(store: AsyncStore, scan: RangeScan) -> AsyncGenerator[Page]:
    first = await store.run(scan.first_request())
    if scan.is_complete(first):
        yield first
        return
    process = process_identity()
    del first
    await _run_steps(store, scan.open())
    try:
        while not scan.done:
            yield await _run_steps(store, scan.next_page())
    finally:
        if process == process_identity():  # a forked child leaves the scan open for its parent
            await _run_steps(store, scan.close())


async def _rows_of(pages: AsyncGenerator[Page]) -> AsyncIterator[KeyValue]:
    async with aclosing(pages):
        async for page in pages:
            for found in page.found:
                yield found


class AsyncLease:
    """Lease of an `AsyncStore`, the asyncio version of `Lease`. Leaving `async with` revokes it,
    except in a forked child."""

    def __init__(
        self, store: AsyncStore, lease_id: int, ttl: float, key: Text | None = None
    ) -> None:
        self.store, self.id, self.ttl = store, as_integer(lease_id, "lease_id"), ttl
        self._engine_key, self._engine_process = key, process_identity()

    async def keep_alive(self) -> float:
        """Renew the lease for `ttl` seconds. Raises NotFoundError if it has ended."""
        request = operations.in_shard_of(self._engine_key, operations.lease_keep_alive(self.id))
        return float(await self.store.run(request))

    async def revoke(self) -> None:
        """End the lease and delete its keys."""
        await self.store.run(
            operations.in_shard_of(self._engine_key, operations.lease_revoke(self.id))
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._engine_process == process_identity():
            with suppress(NotFoundError):  # it has already expired
                await self.revoke()
