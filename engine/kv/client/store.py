"""Blocking client of the store: `Store`, leases and watches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from os import PathLike
from time import monotonic
from typing import Any, Self, Unpack

from engine.arguments import as_integer, as_path
from engine.closeable import Closeable
from engine.deprecation import keep_old_names
from engine.errors import EngineError, NotFoundError, RefusedError, UsageError
from engine.kv import commands
from engine.kv.client import operations, reads
from engine.kv.client.added_names import method_of, settable_property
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
from engine.kv.client.reads import RangeOptions, given_options
from engine.kv.client.ttl_support import TtlSupport, level_of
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
      cluster file of `engine kv init` or its folder, whose keys are then used.
    * `timeout` limits each request, in seconds; None waits without limit.
    * `token` is the path of a token file or of a key folder (see `engine keys`), for TCP.
    * `via` maps the address of a replica to that of a proxy or tunnel that leads to it.

    Keys and values are bytes, or text that is encoded as UTF-8; results have bytes. Integers may be
    NumPy's, but not floats. A time is a number of seconds or a `timedelta`. Reads are linearizable;
    with `local=True` a single replica answers, which may lag behind.

    Every method raises OutcomeUnknown if its request may have been carried out, and another
    EngineError if it was not. An invalid argument raises UsageError at the call, and affects no
    other request. Ctrl-C ends only the interrupted call: its write is not sent from then on, but
    may have been sent before.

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
        self._engine_ttl_support = TtlSupport()

    @settable_property
    def is_sharded(self) -> bool:
        """Return whether the store is known to be sharded, which the first response shows."""
        return self._engine_connections.configuration is not None

    def close(self) -> None:
        """Close the connections of this process. Pending requests and watches of other threads
        fail with ConnectionFailed, or a write that was sent with OutcomeUnknown."""
        self._engine_connections.close()

    # --- keys -------------------------------------------------------------------------------------

    def get(
        self, key: Text, *, local: bool = False, revision: int | None = None
    ) -> KeyValue | None:
        """Return a key and its value, or None if the key does not exist. Raises `WrongKind` for a
        container: see `members`.

        With `revision`, return the key as it was then. Raises `Compacted` if the history no longer
        has that revision, and RefusedError if it does not exist yet.

        The changes since that revision, at most 65,536, must still be in the event history. So must
        the values that they replaced, which are kept separately, up to the same number of bytes. A
        replica that has loaded a snapshot, at a restart or when a shard moves, lacks some of them.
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
        """Return the result of `get` for each key, all of one moment; in a sharded store, of one
        moment for each shard."""
        steps = reads.get_many(keys, revision, partial(Store.shard_count, self), local=local)
        found: list[KeyValue | None] = method_of(self, Store, "run_steps")(steps)
        return found

    def members(self, key: Text, *, local: bool = False, consistent: bool = True) -> Any:
        """Return the members of a container that a Redis client wrote, or None if there is no such
        key. Raises `WrongKind` for a string.

        A hash is returned as a dict, a list as a list, a set as a set, a sorted set as a dict of
        scores with the lowest first, and a stream as a list of (ID, dict).

        Members are read in pages of 10,000 or 1 MiB, and the read starts again if the key changes
        between two pages. For a long and busy queue that would never end, so it soon raises
        RefusedError. With `consistent=False` the result has every member that existed during the
        whole read, and some of those that came or went; an LINSERT may then hide or repeat elements
        near it. `engine kv get` and `export` read such a key in this way, with a warning.
        """
        from engine.kv.client.members import read_members

        steps = read_members(key, local=local, consistent=consistent)
        return method_of(self, Store, "run_steps")(steps)

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: float | None = None) -> int:
        """Write a key and return the new revision. With the `id` of a `lease`, the key is deleted
        when that lease ends.

        With `ttl`, the key is deleted after that many seconds unless it is written again. It gets a
        lease of its own, which goes when the key is replaced or deleted, and which does not count
        towards the limit of leases.
        """
        if ttl is None:
            return int(self.run(operations.put(key, value, lease)))
        request, support = operations.put_with_ttl(key, value, lease, ttl), self._engine_ttl_support
        name = request.command[1]
        is_one_write = support.is_known(name)
        if not is_one_write:
            level = self.run(level_of(name))
            is_one_write = support.note_level(name, level, Store.shard_count(self))
        if is_one_write:
            if (revision := self.run(request)) is not None:
                return int(revision)
            support.forget()
        lease, _ = self.run(operations.grant_for_put(key, value, lease, ttl))
        try:
            return int(self.run(operations.put_with_own_lease(key, value, lease)))
        except RefusedError:
            with suppress(EngineError):  # then the lease ends with its ttl
                self.run(operations.in_shard_of(key, operations.lease_revoke(lease)))
            raise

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
                batches.decode(method_of(self, Store, "run_all")(batch))
        return batches.written

    def pipeline(self) -> Pipeline:
        """Return a pipeline: it collects requests about single keys, and sends them together.

        Requests about the same key are carried out in their order, others in any order. It is no
        transaction: see `txn`.
        """
        return Pipeline(method_of(self, Store, "run_all"))

    def append(self, key: Text, value: Text) -> int:
        """Append to the value of a key, which is created if missing, and return the new
        revision."""
        return int(self.run(operations.append(key, value)))

    def delete(self, key: Text) -> bool:
        """Delete a key and return whether it existed."""
        return bool(self.run(operations.delete(key)))

    def delete_range(self, start: Text, end: Text) -> int:
        """Delete all keys from `start` to before `end` (b"": no end) and return their count. An
        `end` of None deletes only the key `start`, with a warning.

        Up to 10,000 keys are deleted atomically; in a sharded store, those of each shard. More are
        deleted in several steps, between which other requests are carried out. Repeat the call if
        it fails midway.
        """
        deletion = RangeDeletion(start, end)
        with deletion.reporting_progress():
            for request in deletion.requests():
                self.run(request)
        return deletion.deleted

    def delete_prefix(self, prefix: Text) -> int:
        """Delete all keys with a prefix and return their count: see `delete_range`."""
        name = operations.as_bytes(prefix)
        return self.delete_range(name, commands.prefix_end(name))

    def cas(self, key: Text, expected: Text | None, value: Text, *, lease: int = 0) -> bool:
        """Write a key if its value equals `expected` (None: no such key); return whether it did."""
        return bool(self.run(operations.cas(key, expected, value, lease)))

    def cas_revision(self, key: Text, expected: int, value: Text, *, lease: int = 0) -> bool:
        """Write a key if it was last modified at the revision `expected` (0: no such key), and
        return whether it was written."""
        return bool(self.run(operations.cas_revision(key, expected, value, lease)))

    def put_version(self, key: Text, value: Text, version: int) -> int:
        """Write a key if `version` is its current version (0: no such key), as in the MIT labs, and
        return the new version.

        Raises NotFoundError, CompareFailed, or `VersionUnknown` if the request was retried and the
        version no longer matches. Only the version identifies a retry: where keys are deleted and
        start again at version 1, use `cas_revision`.
        """
        return int(self.run(operations.put_version(key, value, version)))

    def txn(
        self,
        compares: Sequence[commands.Command],
        then: Sequence[commands.Command],
        otherwise: Sequence[commands.Command] = (),
    ) -> Txn:
        """Run the operations `then` if all compares hold, else `otherwise`. `engine.kv.commands`
        builds compares and operations.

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
    ) -> Iterator[Page]:
        """Yield the pages that `range` reads, at least one. `more` of the last page is set if
        `limit` has left keys out.

        A watch after the revision of the first page misses no change, though it may repeat one.
        """
        return _read_pages(self, reads.RangeCursor(start, end, **options))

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
        all). An `end` of None yields only the key `start`, with a warning.

        `reverse` begins with the last key, `after` continues after a key in either direction, and
        with `keys_only` all values are b"". Keys are read page by page, so a key that changes
        meanwhile is seen either before or after its change, unless a `revision` is given (see
        `get`).
        """
        pages = method_of(self, Store, "pages")(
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
        options = given_options(
            reverse=reverse, keys_only=keys_only, after=after, revision=revision
        )
        return self.range(name, commands.prefix_end(name), limit=limit, local=local, **options)

    def count(
        self,
        start: Text = b"",
        end: Text = b"",
        *,
        local: bool = False,
        revision: int | None = None,
    ) -> int:
        """Return the number of keys from `start` to before `end` (b"": no end). An `end` of None
        counts only the key `start`, with a warning."""
        request = operations.page(
            start, reads.as_range_end(end), 0, commands.COUNT_ONLY, local=local, revision=revision
        )
        return int(self.run(request).total)

    # --- leases and watches -----------------------------------------------------------------------

    def lease(self, ttl: float, *, key: Text | None = None) -> Lease:
        """Grant a lease, which ends after `ttl` seconds unless it is kept alive.

        In a sharded store a lease for any keys costs a write in every shard. If all its keys have
        the same {hash tag}, name one of them as `key`: then it is granted in their shard only.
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
        that the watched keys have not changed in the gap. It cannot if keys with a similar prefix
        were deleted, if the range has more than 10,000 keys, or if the gap began before a `compact`
        or before the snapshot that the replica has loaded.

        Idle watches cost other requests nothing. One that is not read buffers 16 messages of
        events, and delays no other. The watches of a client share 3,072 messages in flight, with at
        least one for each. So thousands of watches get fewer, larger messages, and fall behind
        sooner while their event loop is blocked.
        """
        begin, last = operations.watched_range(start, end, prefix)
        if after is None:
            after = self.run(operations.watch_start(begin, last)).revision
        after = commands.as_revision(after, "after")
        connections = self._engine_connections.current()
        return WatchStream(connections, begin, last, after, outage_timeout=outage_timeout)

    # --- store ------------------------------------------------------------------------------------

    def info(self) -> Info:
        """Return the revision, the size and other figures of the store."""
        info: Info = self.run(operations.info())
        return info

    def compact(self, revision: int) -> int:
        """Discard the event history up to a revision; return the revision up to which it is
        discarded."""
        return int(self.run(operations.compact(revision)))

    def run(self, plan: PreparedRequest, timeout: float | None = None) -> Any:
        """Run a request that `engine.kv.client.operations` built, with its own timeout if one is
        given."""
        if type(plan) is not CheckedRequest:
            plan = operations.checked(plan)
        timeout_ns = self._engine_timeout_ns if timeout is None else to_nanos(timeout)
        (request,) = self._engine_connections.current().exchange((plan,), timeout_ns)
        return plan.decode(request.answer, request.send_count)

    def run_all(self, plans: Sequence[PreparedRequest]) -> list[Any]:
        """Send several requests of `engine.kv.client.operations` at once, and return their results
        in the same order. Raises the first error.

        The store carries them out in any order, and each write with `deduplicate` takes one of its
        sessions. For many requests, or several about one key, use `pipeline`.
        """
        plans = operations.all_checked(plans)
        requests = self._engine_connections.current().exchange(plans, self._engine_timeout_ns)
        return [
            plan.decode(request.answer, request.send_count)
            for plan, request in zip(plans, requests, strict=True)
        ]

    def run_steps(self, steps: reads.Steps[reads.Result]) -> reads.Result:
        """Run a generator that yields lists of requests and is sent their results, as from
        `run_all`. Return the generator's return value."""
        reads.check_steps(steps)
        try:
            requests = next(steps)
            while True:
                requests = steps.send(method_of(self, Store, "run_all")(requests))
        except StopIteration as stop:
            result: reads.Result = stop.value
            return result

    @settable_property
    def configuration(self) -> ShardConfiguration | None:
        """Return the newest known shard configuration; a forked child begins with its parent's."""
        return self._engine_connections.configuration

    def shard_count(self) -> int:
        """Return the number of shards, or 1 unless the store is known to be sharded."""
        configuration = self._engine_connections.configuration
        return 1 if configuration is None else len(configuration.owners)


def _read_pages(store: Store, cursor: reads.RangeCursor) -> Iterator[Page]:
    while not cursor.done:
        page = store.run(cursor.request())
        cursor.advance(page)
        yield page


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
        """Earliest end of the lease by the local clock; the store counts from a later moment."""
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
        """End the lease, and return when its keys are deleted, 250 in each revision. Raises
        NotFoundError if it has ended before."""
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
    """Return the settings for the arguments of `Store`. Raises EngineError."""
    endpoints, keys = resolve_store(cluster, token)
    return ConnectionSettings(endpoints, keys, as_routes(via), KnownStore())


def resolve_store(cluster: Cluster, token: Path | None) -> tuple[list[str], str | None]:
    """Return the client endpoints that `cluster` lists, or those of the cluster in that folder or
    cluster file, and the token file or keys to connect with. Raises EngineError."""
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


keep_old_names(__name__)
