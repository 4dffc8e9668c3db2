"""The checks of the fault `slow-links`: large data crosses a slow link only once.

Each check sends a known payload over limited links, and compares it with the bytes that the proxy
has counted. No other client may write meanwhile. On a busy machine an election can happen at any
time, and each allows one more copy.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from time import monotonic

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.kv.client.store import Store
from engine.kv.sharding import ShardedEndpoints
from engine.testing.chaos.invariants import Violation
from engine.testing.chaos.replica_group import POLL_SECONDS, ReplicaGroup
from engine.testing.chaos.sharded_store import ShardedStore
from engine.waiting import wait_until

BANDWIDTH = 250_000
"""Bytes per second of a slow link."""
VALUE_BYTES = 128 << 10
"""Size of a large value. It takes longer than an election timeout to cross a slow link."""
COPIES_MAX = 1.5
"""Limit of the bytes sent, as a multiple of the payload."""
SMALL_BYTES_PER_SECOND = 10_000
"""Allowance for heartbeats and other small messages on a link."""
TIMEOUT_SECONDS = 30.0
CLIENT, KEY = "bulk", "large value"


class Transfers(Closeable):
    """A client that sends large values to the `members` of a group. The checks append their figures
    to `notes`. They raise Violation, or EngineError if the store does not answer."""

    def __init__(
        self,
        group: ReplicaGroup,
        members: Sequence[str],
        sharded_store: ShardedStore | None,
        notes: list[str],
    ) -> None:
        self._group, self._members, self._notes = group, members, notes
        self._timeout = TIMEOUT_SECONDS * group.factor
        servers = [*map(group.client_address, members)]
        if sharded_store is None:
            self._store = Store(servers, timeout=self._timeout, via=group.via(CLIENT))
        else:
            via = sharded_store.via(CLIENT)
            self._store = Store(ShardedEndpoints(servers), timeout=self._timeout, via=via)

    def close(self) -> None:
        self._store.close()

    def check_requests(self) -> None:
        """Put and get a large value over a client's slow links."""
        self._store.put(KEY, "")  # finds the leader
        self._group.proxy.limit(CLIENT, "*", BANDWIDTH)
        with self._counting("a put", CLIENT, "*", VALUE_BYTES):
            self._store.put(KEY, os.urandom(VALUE_BYTES))
        with self._counting("a get", CLIENT, "*", VALUE_BYTES):
            self._store.get(KEY)
        self._store.delete(KEY)

    def check_replication(
        self, rng: Random, partition: Callable[[Sequence[str], Sequence[str]], None]
    ) -> None:
        """Cut a follower off, and send a large entry to the others over slow links. Then let the
        follower catch up by a snapshot."""
        group, proxy = self._group, self._group.proxy
        leader = self._leader()
        others = [name for name in self._members if name != leader]
        if len(others) < 2:
            return  # the group needs every member for a write
        lagging, follower = rng.sample(others, 2)
        self._await_applied(follower)
        partition([lagging], group.names)
        proxy.limit("*", follower, BANDWIDTH)
        with self._counting("an entry", "*", follower, VALUE_BYTES):
            self._store.put(KEY, os.urandom(VALUE_BYTES))
            self._await_applied(follower)
        for _ in range(2):  # the log is kept up to the older of two snapshots
            self._store.put(f"{KEY}.", "")
            group.take_snapshot(self._leader(), self._notes)
        snapshots = (group.data_dir(self._leader()) / "log").glob("snapshot-*")
        size = max((path.stat().st_size for path in snapshots), default=0)
        proxy.limit("*", lagging, max(BANDWIDTH, size))  # a large snapshot takes one second
        with self._counting("a snapshot", "*", lagging, max(size, VALUE_BYTES)):
            proxy.heal()
            self._await_applied(lagging)
        self._store.delete(KEY)

    def _leader(self) -> str:
        leader = wait_until(lambda: self._group.current_leader(self._members), self._timeout)
        if not leader:
            raise EngineError(f"There was no leader for {self._timeout:.0f} s on slow links.")
        return leader

    def _await_applied(self, name: str) -> None:
        """Wait until a member has applied all that is committed now."""
        statuses = self._group.statuses(self._members).values()
        index = max((status.applied for status in statuses), default=0)

        def has_applied() -> bool:
            status = self._group.status(name)
            return status is not None and status.applied >= index

        if not wait_until(has_applied, self._timeout, POLL_SECONDS):
            raise EngineError(f"{name} did not catch up within {self._timeout:.0f} s.")

    def _term(self) -> int:
        statuses = self._group.statuses(self._members).values()
        return max((status.term for status in statuses), default=0)

    @contextmanager
    def _counting(self, subject: str, source: str, destination: str, size: int) -> Iterator[None]:
        """Check the bytes that cross these links during the block, for a payload of `size`."""
        term, began_at = self._term(), monotonic()
        before = self._group.proxy.total(source, destination)
        yield
        after = self._group.proxy.total(source, destination)
        sent = after.request_bytes + after.reply_bytes - before.request_bytes - before.reply_bytes
        elections = self._term() - term
        self._notes.append(f"{sent / size:.1f} times the bytes of {subject}")
        small_bytes = SMALL_BYTES_PER_SECOND * (monotonic() - began_at)
        if sent > (COPIES_MAX + elections) * size + small_bytes:
            raise Violation(
                f"Over a slow link, {sent:,} bytes were sent for {subject} of {size:,} bytes, "
                f"with {elections} elections meanwhile."
            )
