"""Blocking client of the store: `Store`, leases and watches."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from os import PathLike
from time import monotonic
from typing import Any, Self, Unpack

from engine.arguments import as_integer, as_path
from engine.closeable import Closeable
from engine.errors import EngineError, NotFoundError, UsageError
from engine.kv import commands
from engine.kv.client import operations, reads
from engine.kv.client.connection import ConnectionSettings
from engine.kv.client.deletes import RangeDeletion
from engine.kv.client.group_directory import KnownStore
from engine.kv.client.kinds import WrongKind
from engine.kv.client.operations import (
    CheckedRequest,
    CompareFailed,
    Info,
    KeyValue,
    LeaseInfo,
    Page,
    PreparedRequest,
    Text,
    Txn,
    VersionUnknown,
)
from engine.kv.client.pipeline import Batches, Pairs, Pipeline, put_requests
from engine.kv.client.process_connections import StoreConnections
from engine.kv.client.scans import RangeOptions, RangeScan
from engine.kv.client.watches.watch import Event
from engine.kv.client.watches.watch_stream import WatchStream
from engine.kv.sharding import ShardConfiguration, ShardedEndpoints
from engine.kv.state.event_history import Compacted
from engine.runtime.blocking_client import as_endpoints, as_routes
from engine.runtime.forks import process_identity
from engine.sansio import to_nanos

__all__ = [
    "Compacted",
    "CompareFailed",
    "Event",
    "KeyValue",
    "Lease",
    "Pipeline",
    "Store",
    "VersionUnknown",
    "WatchStream",
    "WrongKind",
]

Path = str | PathLike[str]
Cluster = Path | Sequence[str]
NO_STORE = "No store given: name the folder of `engine kv up`, or the endpoints."


class Store(Closeable):
    """Client of a store. As a context manager, it closes its connections at the end of the block.

    * `cluster` is the folder of `engine kv up`, a list of the replicas' client endpoints, or a
      cluster file of `engine kv init` or its folder. The keys beside that file then authenticate
      the client.
    * `timeout` limits each request, in seconds; None waits without limit.
    * `token` is the path of a token file or of a key folder (see `engine keys`), for TCP.
    * `via` maps the address of a replica to that of a proxy or tunnel that leads to it.

    Keys and values are bytes, or text that is encoded as UTF-8; results have bytes. Integers may be
    NumPy's, but not floats. A time is a number of seconds or a `timedelta`. Reads are linearizable;
    with `local=True` a single replica answers, which may lag behind.

    Every method raises OutcomeUnknown if its request may have been carried out, and another
    EngineError if it was not. An invalid argument raises UsageError at the call, and affects no
    other request. Ctrl-C ends only the interrupted call. Its write is never sent afterwards, but
    may already have been sent.

    Threads and signal handlers may share one client. Their requests are in flight together, over at
    most two connections to each replica, and a thread that waits delays no other.

    The client, its leases, results and exceptions can be pickled and copied. An unpickled client,
    or one in a forked child, opens its own connections and sessions, and the child's exit changes
    nothing for the parent. A child does not hold the parent's locks and cannot read its watches;
    continue one with `store.watch(key, after=watch.after)`.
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
        self._engine_connections = StoreConnections(connection_settings(cluster, token, via))
        self._engine_scans = reads.OpenScans()

    @property
    def is_sharded(self) -> bool:
        """Return whether the store is known to be sharded. The client learns that from its first
        response."""
        return self._engine_connections.configuration is not None

    def close(self) -> None:
        """Close the connections of this process. Pending requests and watches of other threads fail
        with ConnectionFailed; a write that was already sent fails with OutcomeUnknown."""
        try:
            _close_scans(self)
        finally:
            self._engine_connections.close()

    # --- keys -------------------------------------------------------------------------------------

    def get(
        self, key: Text, *, local: bool = False, revision: int | None = None
    ) -> KeyValue | None:
        """Return a key and its value, or None if the key does not exist. Raises `WrongKind` if the
        key holds a Redis hash, list, set, sorted set or stream: read those with `members`.

        With `revision`, return the key as it was then. Raises `Compacted` if the history no longer
        has that revision, and RefusedError if it does not exist yet.

        An earlier revision can be read only while the changes since then, at most 65,536, are in
        the event history. The old values that they replaced must be available too; these are kept
        separately, with the same limit in bytes. A replica that has loaded a snapshot, at a restart
        or when a shard moves, lacks some old values.
        """
        if revision is None:
            request = operations.get(key, local=local)
        else:
            request = reads.get_at(key, revision, local=local)
        result: KeyValue | None = self.run(request)
        return result

    def get_many(
        self, keys: Iterable[Text], *, local: bool = False, revision: int | None = None
    ) -> list[KeyValue | None]:
        """Return the result of `get` for each key, with all keys read at the same moment. In a
        sharded store, that holds for the keys of each shard, but not across shards."""
        steps = reads.get_many(keys, revision, self.shard_count, local=local)
        return self.run_steps(steps)

    def members(self, key: Text, *, local: bool = False, consistent: bool = True) -> Any:
        """Return the members of a hash, list, set, sorted set or stream that a Redis client wrote,
        or None if there is no such key. Raises `WrongKind` for a string.

        A hash is returned as a dict, a list as a list, a set as a set, a sorted set as a dict of
        scores with the lowest first, and a stream as a list of (ID, dict).

        Members are read in pages of 10,000 or 1 MiB, which all show one state, as in `range`. With
        `consistent=False` the store keeps no old members for the read. The result then has every
        member that existed during the whole read, and some of those that came or went; an LINSERT
        may hide or repeat elements near it.
        """
        from engine.kv.client.members import read_members

        steps = read_members(key, local=local, consistent=consistent)
        return self.run_steps(steps)

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: float | None = None) -> int:
        """Write a key and return the new revision. With the `id` of a `lease`, the key is deleted
        when that lease ends.

        With `ttl`, the key is deleted after that many seconds unless it is written again. For that,
        the key gets a lease of its own, which is removed when the key is replaced or deleted, and
        does not count towards the store's limit of leases.
        """
        if ttl is None:
            return int(self.run(operations.put(key, value, lease)))
        return int(self.run(operations.put_with_ttl(key, value, lease, ttl)))

    def put_many(self, pairs: Pairs, *, lease: int = 0) -> int:
        """Write the keys of a dict, or of any iterable of (key, value), and return their number.

        Hundreds are sent together, which is many times as fast as a loop of `put`. It is no
        transaction: after OutcomeUnknown some of them are written, and the call can be repeated.

        `Pipeline` describes the batches and their errors. An exception that `pairs` raises keeps
        its type.
        """
        batches = Batches(put_requests(pairs, lease))
        with batches.reporting_progress():
            for batch in batches:
                batches.decode(self.run_all(batch))
        return batches.written

    def pipeline(self) -> Pipeline:
        """Return a pipeline: it collects requests about single keys, and sends them together.

        Requests about the same key are carried out in their order, others in any order. It is no
        transaction: see `txn`.
        """
        return Pipeline(self.run_all)

    def append(self, key: Text, value: Text) -> int:
        """Append to the value of a key, which is created if missing, and return the new
        revision."""
        return int(self.run(operations.append(key, value)))

    def delete(self, key: Text) -> bool:
        """Delete a key and return whether it existed."""
        return bool(self.run(operations.delete(key)))

    def delete_range(self, start: Text, end: Text) -> int:
        """Delete all keys from `start` to before `end` (b"": no end) and return their count.
        Raises UsageError if both are empty: see `delete_all`.

        Up to 10,000 keys are deleted atomically; in a sharded store, those of each shard. More are
        deleted in several steps, between which other requests are carried out. Repeat the call if
        it fails midway.
        """
        return _delete(self, operations.delete_range(start, reads.as_range_end(end)))

    def delete_prefix(self, prefix: Text) -> int:
        """Delete all keys with a prefix, which must not be empty, and return their count: see
        `delete_range`."""
        name = operations.as_bytes(prefix)
        return self.delete_range(name, commands.prefix_end(name))

    def delete_all(self) -> int:
        """Delete every key of the store and return their count: see `delete_range`."""
        return _delete(self, operations.delete_all())

    def cas(self, key: Text, expected: Text | None, value: Text, *, lease: int = 0) -> bool:
        """Write a key if its value equals `expected`, or with `expected=None` if the key does not
        exist. Return whether it was written."""
        return bool(self.run(operations.cas(key, expected, value, lease)))

    def cas_revision(self, key: Text, expected: int, value: Text, *, lease: int = 0) -> bool:
        """Write a key if it was last modified at the revision `expected`, or with `expected=0` if
        the key does not exist. Return whether it was written."""
        return bool(self.run(operations.cas_revision(key, expected, value, lease)))

    def put_version(self, key: Text, value: Text, version: int) -> int:
        """Write a key if `version` is its current version (0: no such key), as in the MIT labs, and
        return the new version.

        Raises NotFoundError, CompareFailed, or `VersionUnknown` if the request was retried and the
        version no longer matches. The store recognizes a retry only by the version, and a deleted
        key starts again at version 1. So use `cas_revision` for keys that may be deleted.
        """
        return int(self.run(operations.put_version(key, value, version)))

    def txn(
        self,
        compares: Sequence[commands.Command],
        then: Sequence[commands.Command],
        otherwise: Sequence[commands.Command] = (),
    ) -> Txn:
        """Run a transaction: the operations in `then` if all `compares` hold, else those in
        `otherwise`. `engine.kv.commands` builds compares and operations.

        All of it happens at one revision. Each list has at most 128 items, and may write a key only
        once. In a sharded store, all keys need the same hash tag, and ranges are refused.
        """
        result: Txn = self.run(operations.txn(compares, then, otherwise))
        return result

    def page(
        self, start: Text, end: Text | None, limit: int = 0, flags: int = 0, *, local: bool = False
    ) -> Page:
        """Return the first page of a range, read at a single revision; `range` reads all pages.

        With `end=b""` the range has no end, and with None it is the key `start` alone. `flags`
        combines `KEYS_ONLY`, `COUNT_ONLY` and `REVERSE` of `engine.kv.commands`.
        """
        result: Page = self.run(operations.page(start, end, limit, flags, local=local))
        return result

    def pages(
        self, start: Text = b"", end: Text = b"", **options: Unpack[RangeOptions]
    ) -> Generator[Page]:
        """Yield the keys from `start` to before `end` as `Page` objects, at least one. The options
        are those of `range`. `more` is set on the last page if `limit` has left keys out.

        All pages have the same `revision`. A watch that starts after it reports exactly the later
        changes.
        """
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
    ) -> Iterator[KeyValue]:
        """Yield the keys from `start` to before `end` (b"": no end) in order, at most `limit` (0:
        all).

        `reverse` begins with the last key, `after` continues after a key in either direction, and
        with `keys_only` all values are b"". With `revision`, the keys are those of that revision
        (see `get`).

        Keys are fetched page by page, and all show one state of the store, or of each shard,
        whatever is written meanwhile. The replicas keep that state until the iterator ends or is
        dropped. It raises `Compacted` if that would exceed their limit for scans: see
        docs/store/using.md#scans.
        """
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
        return (found for page in pages for found in page.found)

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
    ) -> Iterator[KeyValue]:
        """Yield all keys with a prefix in order: see `range`."""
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

    def count(
        self,
        start: Text = b"",
        end: Text = b"",
        *,
        local: bool = False,
        revision: int | None = None,
    ) -> int:
        """Return the number of keys from `start` to before `end` (b"": no end)."""
        request = operations.page(
            start, reads.as_range_end(end), 0, commands.COUNT_ONLY, local=local, revision=revision
        )
        return int(self.run(request).total)

    # --- leases and watches -----------------------------------------------------------------------

    def lease(self, ttl: float, *, key: Text | None = None) -> Lease:
        """Grant a lease, which ends after `ttl` seconds unless it is kept alive.

        In a sharded store, a lease that can hold arbitrary keys costs a write in every shard. If
        all its keys have the same {hash tag}, name one of them as `key`: then it is granted in
        their shard only.
        """
        granted_at = monotonic()
        request = operations.in_shard_of(key, operations.lease_grant(ttl))
        number, seconds = self.run(request)
        return Lease(self, number, seconds, granted_at + seconds, key)

    def leases(self) -> Iterator[LeaseInfo]:
        """Yield the active leases in the order of their ids. They are read page by page, so one
        that is granted or ends meanwhile may or may not be included."""
        after: int | None = 0
        while after is not None:
            found, after = self.run(operations.leases_after(after))
            yield from found

    def watch(
        self,
        start: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        after: int | None = None,
        outage_timeout: float | None = None,
    ) -> WatchStream:
        """Watch a key, a range or a `prefix` for events after a revision (None: from now on).
        Without `end` it watches the key `start`; with `end=b""`, all keys from there on.

        The iterator yields every event once and in order, and blocks while there is none. Whether
        or not it is being read, the watch continues on another replica if one fails, and follows
        its shard to another group. It waits through an outage, unless that lasts for
        `outage_timeout` seconds: then it raises ConnectionFailed, and a new watch with
        `after=watch.after` continues.

        A watch that falls behind the event history raises `Compacted`, unless the replica can prove
        that the watched keys have not changed in the gap. That proof fails if keys with a similar
        prefix were deleted, if the range has more than 10,000 keys, or if the gap began before a
        `compact` or before the snapshot that the replica has loaded.

        Idle watches cost other requests nothing. A watch that the program does not read buffers 16
        messages of events, and delays no other watch. All watches of a client together may have
        3,072 messages in flight, and each at least one. So if a client has thousands of watches,
        they get fewer, larger messages, and fall behind sooner while their event loop is blocked.
        """
        begin, last = operations.watched_range(start, end, prefix)
        if after is None:
            after = self.run(operations.watch_start(begin, last)).revision
        after = commands.as_revision(after, "after")
        connections = self._engine_connections.current()
        return WatchStream(connections, begin, last, after, outage_timeout=outage_timeout)

    # --- store ------------------------------------------------------------------------------------

    def info(self) -> Info:
        """Return the revision, the size and other statistics of the store."""
        info: Info = self.run(operations.info())
        return info

    def compact(self, revision: int) -> int:
        """Discard the event history up to `revision`, and return the revision up to which the
        history is now discarded."""
        return int(self.run(operations.compact(revision)))

    def run(self, plan: PreparedRequest, timeout: float | None = None) -> Any:
        """Run a request that was built by `engine.kv.client.operations`, and return its result.
        `timeout`, in seconds, overrides the client's timeout."""
        if type(plan) is not CheckedRequest:
            plan = operations.checked(plan)
        timeout_ns = self._engine_timeout_ns if timeout is None else to_nanos(timeout)
        (request,) = self._engine_connections.current().exchange((plan,), timeout_ns)
        return plan.decode(request.answer, request.send_count)

    def run_all(self, plans: Sequence[PreparedRequest]) -> list[Any]:
        """Send several requests of `engine.kv.client.operations` at once, and return their results
        in the same order. Raises the first error.

        The store carries them out in any order, and each write with `deduplicate` occupies one of
        the store's limited sessions. For many requests, or several about one key, use `pipeline`.
        """
        plans = operations.all_checked(plans)
        requests = self._engine_connections.current().exchange(plans, self._engine_timeout_ns)
        return [
            plan.decode(request.answer, request.send_count)
            for plan, request in zip(plans, requests, strict=True)
        ]

    def run_steps[Result](self, steps: reads.Steps[Result]) -> Result:
        """Drive a generator that yields lists of requests. Each list is run with `run_all`, and its
        results are sent back into the generator. Return the generator's return value."""
        reads.check_steps(steps)
        try:
            step = next(steps)
            while True:
                if isinstance(step, reads.Attempt):
                    step = steps.send(_attempt(self, step))
                else:
                    step = steps.send(self.run_all(step))
        except StopIteration as stop:
            result: Result = stop.value
            return result

    @property
    def configuration(self) -> ShardConfiguration | None:
        """Return the newest known shard configuration; a forked child begins with its parent's."""
        return self._engine_connections.configuration

    def shard_count(self) -> int:
        """Return the number of shards. It is 1 if the store is not sharded, or not yet known to
        be."""
        configuration = self._engine_connections.configuration
        return 1 if configuration is None else len(configuration.owners)


def _delete(store: Store, whole: PreparedRequest) -> int:
    deletion = RangeDeletion(whole)
    with deletion.reporting_progress():
        for request in deletion.requests():
            store.run(request)
    return deletion.deleted


def _attempt(store: Store, step: reads.Attempt) -> Any:
    store._engine_scans.before(step)
    try:
        result = store.run(step.request, step.timeout(store._engine_timeout_ns))
    except EngineError:
        result = None
    store._engine_scans.after(step)
    return result


def _close_scans(store: Store) -> None:
    if not sys.is_finalizing():
        store.run_steps(store._engine_scans.close())


def _read_pages(store: Store, scan: RangeScan) -> Generator[Page]:
    first = store.run(scan.first_request())
    if scan.is_complete(first):
        yield first
        return
    del first
    with open_scan(store, scan):
        while not scan.done:
            yield store.run_steps(scan.next_page())


@contextmanager
def open_scan(store: Store, scan: RangeScan, *, with_members: bool = False) -> Iterator[None]:
    """Keep a scan open in the store during the block: see `RangeScan.open`. A forked child leaves
    it open for its parent."""
    process, at_exit = process_identity(), partial(_close_scans, store)
    store.run_steps(scan.open(with_members=with_members))
    atexit.register(at_exit)
    try:
        yield
    finally:
        atexit.unregister(at_exit)
        if not sys.is_finalizing() and process == process_identity():
            store.run_steps(scan.close())


class Lease:
    """Lease from `Store.lease`: keys that were written with its `id` are deleted when it ends.

    It does not renew itself: call `keep_alive` within every `ttl` seconds. As a context manager, it
    is revoked at the end of the block, but only in the process that created it. Other processes can
    call `keep_alive` and `revoke`.

    While a store has leases, its leader writes the time to the log twice a second, even if it is
    otherwise idle.
    """

    def __init__(
        self, store: Store, number: int, ttl: float, until: float, key: Text | None = None
    ) -> None:
        self.store, self.id, self.ttl = store, as_integer(number, "number"), ttl
        self.key = key
        """Key in whose shard the lease is renewed and revoked; None for all shards."""
        self.expires_at = until
        """Time, by `time.monotonic`, until which the lease lasts at least. It may last a little
        longer, since the store starts counting when the request arrives."""
        self._engine_process = process_identity()

    def keep_alive(self, timeout: float | None = None) -> float:
        """Renew the lease for `ttl` seconds, and return the seconds that it has left. Raises
        NotFoundError if it has ended."""
        now = monotonic()
        request = operations.in_shard_of(self.key, operations.lease_keep_alive(self.id))
        left = float(self.store.run(request, timeout))
        self.expires_at = now + left
        return left

    def revoke(self, timeout: float | None = None) -> None:
        """End the lease, and return once all its keys are deleted. They are deleted in steps of
        250, each step at a revision of its own. Raises NotFoundError if the lease has ended before.
        """
        request = operations.in_shard_of(self.key, operations.lease_revoke(self.id))
        self.store.run(request, timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if self._engine_process == process_identity():
            with suppress(NotFoundError):  # it has already expired
                self.revoke()


def connection_settings(
    cluster: Cluster, token: Path | None, via: Mapping[str, str] | None
) -> ConnectionSettings:
    """Resolve the arguments of `Store` into the endpoints and credentials for its connections.
    Raises EngineError."""
    endpoints, keys = resolve_store(cluster, token)
    return ConnectionSettings(endpoints, keys, as_routes(via), KnownStore())


def resolve_store(cluster: Cluster, token: Path | None) -> tuple[list[str], str | None]:
    """Return the client endpoints of `cluster`, and the path of the token file or keys to connect
    with. `cluster` is a list of endpoints, the folder of a cluster, or a cluster file. Raises
    EngineError."""
    token = None if token is None else as_path(token, "token")
    if isinstance(cluster, ShardedEndpoints):
        return cluster, token
    if not isinstance(cluster, str | bytes | PathLike):
        if not (endpoints := as_endpoints(cluster, "cluster")):
            raise UsageError(NO_STORE)
        return list(endpoints), token
    cluster = as_path(cluster, "cluster")
    if "://" in cluster:
        return cluster.split(","), token
    if not cluster:
        raise UsageError(NO_STORE)
    from engine.kv.cluster_config import client_endpoints, has_cluster_file

    if not has_cluster_file(cluster):
        return client_endpoints(cluster), token
    from engine.kv.cluster_file import read_cluster_file
    from engine.kv.hosts.keys import client_keys

    file = read_cluster_file(cluster)
    return file.client_endpoints, client_keys(file, token)
