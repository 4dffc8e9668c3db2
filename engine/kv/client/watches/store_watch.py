"""Watch of a store that may be sharded: one `WatchState`, or one for each shard."""

from __future__ import annotations

from collections.abc import Callable

from engine.arguments import as_integer, as_timeout, invalid_argument
from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.kv.client.routing_core import NOT_SHARDED, RoutingCore
from engine.kv.client.shard_operations import pack_revisions, unpack_revisions
from engine.kv.client.watches.watch import Event, WatchState
from engine.kv.client.watches.watch_registry import WatchRegistry
from engine.kv.commands import INTEGER_MAX
from engine.kv.messages import FRAME_BYTES_MAX
from engine.kv.sharding import shard_of
from engine.sansio import SECOND, Nanos


def checked_outage_timeout(value: float | None) -> float:
    """Validate the `outage_timeout` of a watch, and return it in seconds; None becomes infinity.
    Raises UsageError."""
    seconds = as_timeout(value, "outage_timeout")
    if seconds is not None and seconds <= 0:
        raise invalid_argument("outage_timeout", "a positive number of seconds", value)
    return float("inf") if seconds is None else seconds


def outage_error(seconds: float) -> ConnectionFailed:
    """Return the error that ends a watch after its `outage_timeout`."""
    return ConnectionFailed(
        f"No replica has served this watch for {seconds:g} s: check that a majority is running, "
        "then continue with store.watch(..., after=watch.after)."
    )


def _check_range(start: bytes, end: bytes | None) -> None:
    """Raise UsageError unless `start` and `end` are keys that fit into a message. Otherwise sending
    the watch would fail later, and break the whole connection."""
    for name, key in (("start", start), ("end", b"" if end is None else end)):
        if not isinstance(key, bytes) or len(key) > FRAME_BYTES_MAX // 2:
            raise invalid_argument(name, "a key", key)


class StoreWatch:
    """Watch of a key or a range. Call `poll` until it returns True, then `next_event`. The events
    of a shard are in order; those of different shards are not.

    The watch keeps running as long as the core is stepped, even without `poll`. `on_ready` is
    called when an event or an error has arrived. Raises UsageError for a revision that the store is
    known not to have.
    """

    def __init__(
        self,
        core: RoutingCore,
        start: bytes,
        end: bytes | None,
        after: int,
        on_ready: Callable[[], None] | None = None,
    ) -> None:
        _check_range(start, end)
        after = as_integer(after, "after", maximum=None)
        self._range, self._after, self._on_ready = (start, end), after, on_ready
        self._registries: list[WatchRegistry] = []
        """The `WatchRegistry` of each watched shard, or the single one of an unsharded store. It is
        empty while the watch waits to learn whether the store is sharded."""
        self._plain: WatchState | None = None
        """State of the watch on an unsharded store. If the store becomes sharded, this is kept
        until its remaining events have been read."""
        self._parts: dict[int, WatchState] = {}
        """State of the watch on each shard, by shard number."""
        self._ready: WatchState | None = None
        """State of the shard whose event `next_event` returns next, as chosen by `poll`."""
        self._order: list[int] = []
        """Shards in the order in which `poll` checks them for events. It rotates, so that every
        shard gets a turn."""
        self._error: EngineError | None = None
        if core.configuration is not None:
            self._start_parts(core, after)
            return
        if after <= INTEGER_MAX:
            # Start without waiting for a leader: every replica of an unsharded store serves events.
            self._plain = core.plain.watch_registry.start(start, end, after, on_ready)
            self._registries = [core.plain.watch_registry]
        elif core.knows_store:
            raise UsageError(NOT_SHARDED)
        else:
            core.find_out_whether_sharded()
        core.unrouted_watches.add(self._route)

    def _route(self, core: RoutingCore) -> None:
        """Restart the watch in each of its shards if the store has turned out to be sharded. If the
        store is not sharded, fail a watch that was to start at a revision of a sharded store."""
        try:
            if self._plain is None:
                if core.configuration is None:
                    raise UsageError(NOT_SHARDED)
                self._start_parts(core, self._after)
            elif core.configuration is not None and self._plain.error is None:
                core.plain.watch_registry.cancel(self._plain)
                self._start_parts(core, self._plain.position)
        except EngineError as error:
            self._error = error
            if self._on_ready is not None:
                self._on_ready()

    def _start_parts(self, core: RoutingCore, after: int) -> None:
        """Start a watch in each shard that the range touches, after the revision `after`. That is
        the revision of one shard, the packed revisions of all, or a revision from before the store
        was sharded."""
        assert core.configuration is not None
        shard_count = len(core.configuration.owners)
        start, end = self._range
        order = [shard_of(start, shard_count)] if end is None else [*range(shard_count)]
        was_served = core.plain.responded_at > 0 or core.plain.serves_watches
        has_grown = self._plain is not None and was_served
        if has_grown or (end is None and after <= INTEGER_MAX):
            revisions = [after] * shard_count
        else:
            revisions = unpack_revisions(after, shard_count)
        registries = [core.shard_core(shard).watch_registry for shard in order]
        for registry in registries:
            registry.check_room()
        self._order, self._registries = order, registries
        for shard, registry in zip(order, registries, strict=True):
            registry.budget = core.plain.watch_registry.budget
            self._parts[shard] = registry.start(start, end, revisions[shard], self._on_ready)
            core.touch(shard)

    @property
    def delivered_revision(self) -> int:
        """Return the revision up to which all events were delivered, in all shards that are
        watched."""
        if self._plain is not None and (self._plain.has_events or not self._parts):
            return self._plain.delivered_revision
        if not self._parts:
            return self._after
        revisions = [part.delivered_revision for part in self._parts.values()]
        return revisions[0] if self._range[1] is None else pack_revisions(revisions)

    def outage_seconds(self, created_at: Nanos, now: Nanos) -> float:
        """Return for how many seconds no replica has served the watch, or one of its shards; 0
        while it is served. Any thread may call this."""
        times = [registry.outage_since for registry in self._registries] or [created_at]
        since = min([now, *[time for time in times if time is not None]])
        return (now - max(since, created_at)) / SECOND

    def next_event(self) -> Event:
        """Return the next received event."""
        assert self._ready is not None
        return self._ready.next_event()

    def poll(self, core: RoutingCore) -> bool:
        """Return whether `next_event` has an event to return. Raises Compacted if events that the
        watch needs were discarded, and UsageError if it was to start at a revision that this store
        cannot have."""
        if self._ready is not None and self._ready.has_events:
            return True
        if self._plain is not None and core.plain.watch_registry.poll(self._plain):
            self._ready = self._plain
            return True
        if self._error is not None:
            raise self._error
        for position, shard in enumerate(self._order):
            self._ready, shard_core = self._parts[shard], core.shard_core(shard)
            if shard_core.watch_registry.poll(self._ready):
                self._order = self._order[position + 1 :] + self._order[: position + 1]
                return True
            if shard_core.pending:
                core.touch(shard)
        return False

    def cancel(self, core: RoutingCore) -> None:
        """Cancel the watch on its servers."""
        core.unrouted_watches.discard(self._route)
        if self._plain is not None:
            core.plain.watch_registry.cancel(self._plain)
        for shard, part in self._parts.items():
            core.shard_core(shard).watch_registry.cancel(part)
            core.touch(shard)
