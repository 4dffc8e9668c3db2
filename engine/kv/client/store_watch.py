"""Watch of a store that may be sharded: one `WatchState`, or one for each shard."""

from __future__ import annotations

from engine.errors import UsageError
from engine.kv.client.routing_core import NOT_SHARDED, RoutingCore
from engine.kv.client.shard_operations import pack_revisions, unpack_revisions
from engine.kv.client.watch import Event, WatchState
from engine.kv.commands import INTEGER_MAX
from engine.kv.sharding import shard_of


class StoreWatch:
    """Watch of a key or a range, with the methods of `WatchState`. The events of a shard are in
    order; those of different shards are not."""

    def __init__(self, core: RoutingCore, start: bytes, end: bytes | None, after: int) -> None:
        self._range = start, end
        self._plain: WatchState | None = None
        """Watch of a store that is not sharded."""
        self._parts: dict[int, WatchState] = {}
        """Watches by shard."""
        self._ready: WatchState | None = None
        """Watch that has an event."""
        self._order: list[int] = []
        """Shards in the order in which their events are delivered."""
        self._after: int | None = after
        """Revision at which to start once it is known whether the store is sharded."""
        self._start(core)

    def _start(self, core: RoutingCore) -> None:
        """Start the watch. Given the revision of a sharded store, find out first whether this store
        is sharded. Raises UsageError for a revision that the store cannot have."""
        after = self._after
        if after is None:
            return
        if core.configuration is not None:
            self._start_parts(core, after)
        elif after <= INTEGER_MAX:
            # Without waiting for a leader: every replica of a store that is not sharded has events.
            self._plain = WatchState(core.plain, *self._range, after)
        elif core.knows_store:
            raise UsageError(NOT_SHARDED)
        else:
            core.find_out_whether_sharded()
            return
        self._after = None

    def _start_parts(self, core: RoutingCore, after: int) -> None:
        """Watch the shards from a revision on: of one shard, of all, or of the store before it was
        sharded."""
        assert core.configuration is not None
        shard_count = len(core.configuration.owners)
        start, end = self._range
        shards = [shard_of(start, shard_count)] if end is None else [*range(shard_count)]
        was_served = core.plain.responded_at > 0 or core.plain.serves_watches
        has_grown = self._plain is not None and was_served
        if has_grown or (end is None and after <= INTEGER_MAX):
            revisions = [after] * shard_count
        else:
            revisions = unpack_revisions(after, shard_count)
        self._plain = None
        self._parts = {
            shard: WatchState(core.shard_core(shard), start, end, revisions[shard])
            for shard in shards
        }
        self._order = shards

    @property
    def delivered_revision(self) -> int:
        """Return the last revision that was delivered in full, in all shards that are watched."""
        if self._after is not None:
            return self._after
        if self._plain is not None:
            return self._plain.delivered_revision
        revisions = [
            # A shard without matching events advances too, or its history would be compacted.
            part.delivered_revision if part.has_events else part.request.after
            for part in self._parts.values()
        ]
        return revisions[0] if self._range[1] is None else pack_revisions(revisions)

    def next_event(self) -> Event:
        """Return the next received event."""
        assert self._ready is not None
        return self._ready.next_event()

    def has_messages(self, core: RoutingCore) -> bool:
        """Return whether messages have arrived that `poll` has not processed."""
        if self._after is not None:
            return core.knows_store
        if self._plain is not None:
            is_outdated = core.configuration is not None
            return is_outdated or self._plain.request.number in core.plain.watch_events
        return any(
            part.request.number in core.shard_core(shard).watch_events
            for shard, part in self._parts.items()
        )

    def poll(self, core: RoutingCore) -> bool:
        """Process received messages; return whether there is an event. Raises Compacted, and
        UsageError for a revision that the store cannot have."""
        self._start(core)
        if self._plain is not None:
            self._ready = self._plain
            if core.configuration is None:
                return self._plain.poll(core.plain)
            if self._plain.has_events:
                return True
            self._start_parts(core, self._plain.request.after)
        if self._ready is not None and self._ready.has_events:
            return True
        for position, shard in enumerate(self._order):
            self._ready, shard_core = self._parts[shard], core.shard_core(shard)
            if self._ready.poll(shard_core):
                self._order = self._order[position + 1 :] + self._order[: position + 1]
                return True
            if shard_core.pending:
                core.touch(shard)
        return False

    def cancel(self, core: RoutingCore) -> None:
        """Cancel the watch on its servers."""
        if self._plain is not None:
            self._plain.cancel(core.plain)
        for shard, part in self._parts.items():
            part.cancel(core.shard_core(shard))
            core.touch(shard)
