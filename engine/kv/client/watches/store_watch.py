"""Watch of a store that may be sharded: one `WatchState`, or one for each shard."""

from __future__ import annotations

from collections.abc import Callable

from engine.errors import UsageError
from engine.kv.client.routing_core import NOT_SHARDED, RoutingCore
from engine.kv.client.shard_operations import pack_revisions, unpack_revisions
from engine.kv.client.watches.watch import Event, WatchState
from engine.kv.commands import INTEGER_MAX
from engine.kv.sharding import shard_of


class StoreWatch:
    """Watch of a key or a range. Call `poll` until it returns True, then `next_event`. The events
    of a shard are in order; those of different shards are not.

    The steps of the core keep the watch alive without `poll`, and call `on_ready` when it has got
    an event or an error. Raises UsageError for a revision that the store is known not to have.
    """

    def __init__(
        self,
        core: RoutingCore,
        start: bytes,
        end: bytes | None,
        after: int,
        on_ready: Callable[[], None] | None = None,
    ) -> None:
        self._range, self._after, self._on_ready = (start, end), after, on_ready
        self._plain: WatchState | None = None
        """Watch of a store that is not sharded. It is kept until its events are read."""
        self._parts: dict[int, WatchState] = {}
        """Watches by shard."""
        self._ready: WatchState | None = None
        """Watch that has an event."""
        self._order: list[int] = []
        """Shards in the order in which their events are delivered."""
        self._error: UsageError | None = None
        if core.configuration is not None:
            self._start_parts(core, after)
            return
        if after <= INTEGER_MAX:
            # Without waiting for a leader: every replica of a store that is not sharded has events.
            self._plain = core.plain.watch_registry.start(start, end, after, on_ready)
        elif core.knows_store:
            raise UsageError(NOT_SHARDED)
        else:
            core.find_out_whether_sharded()
        core.unrouted_watches.add(self._route)

    def _route(self, core: RoutingCore) -> None:
        """Continue in the shards if the store has turned out to be sharded."""
        try:
            if self._plain is None:
                if core.configuration is None:
                    raise UsageError(NOT_SHARDED)
                self._start_parts(core, self._after)
            elif core.configuration is not None and self._plain.error is None:
                core.plain.watch_registry.cancel(self._plain)
                self._start_parts(core, self._plain.position)
        except UsageError as error:
            self._error = error
            if self._on_ready is not None:
                self._on_ready()

    def _start_parts(self, core: RoutingCore, after: int) -> None:
        """Watch the shards from a revision on: of one shard, of all, or of the store before it was
        sharded."""
        assert core.configuration is not None
        shard_count = len(core.configuration.owners)
        start, end = self._range
        self._order = [shard_of(start, shard_count)] if end is None else [*range(shard_count)]
        was_served = core.plain.responded_at > 0 or core.plain.serves_watches
        has_grown = self._plain is not None and was_served
        if has_grown or (end is None and after <= INTEGER_MAX):
            revisions = [after] * shard_count
        else:
            revisions = unpack_revisions(after, shard_count)
        for shard in self._order:
            registry = core.shard_core(shard).watch_registry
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

    def next_event(self) -> Event:
        """Return the next received event."""
        assert self._ready is not None
        return self._ready.next_event()

    def poll(self, core: RoutingCore) -> bool:
        """Return whether there is an event. Raises Compacted, and UsageError for a revision that
        the store cannot have."""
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
