"""Watches in a group of a sharded store. They are tracked per shard, since each shard has its own
revisions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from engine.kv.messages import Watch
from engine.kv.server.watchers import Watchers, WatchMessage
from engine.kv.sharding import shard_in
from engine.sansio import Link
from engine.shards.group.group_state import GroupState


class ShardWatchers:
    """Watches of the shards that a group serves. It implements
    `engine.kv.server.replicated_store.WatchServer`."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._by_shard: dict[int, Watchers] = {}
        self._active: set[int] = set()
        """Shards whose watches may have notifications to send."""

    @property
    def busy(self) -> bool:
        return bool(self._active)

    @property
    def watch_count(self) -> int:
        return sum([watchers.watch_count for watchers in self._by_shard.values()])

    def handle_request(self, link: Link, request: Watch) -> None:
        """Start, renew or cancel a watch in a shard that the group serves."""
        shard = shard_in(request.number)
        if shard not in self._by_shard:
            self._by_shard[shard] = Watchers(self._state.serving[shard].machine)
        self._by_shard[shard].handle_request(link, request)
        self._active.add(shard)

    def get_status(self, link: Link, number: int) -> tuple[int, int]:
        """Return how many watches the client at `link` has in one shard, and the sum of their
        checksums, by which it detects lost watches. `number` is the number of the client's request,
        which encodes the shard."""
        shard = shard_in(number)
        if shard not in self._by_shard:
            return 0, 0
        self._active.add(shard)
        return self._by_shard[shard].get_status(link, number)

    def on_disconnect(self, link: Link) -> None:
        for shard, watchers in self._by_shard.items():
            watchers.on_disconnect(link)
            if watchers.busy:
                self._active.add(shard)

    def cancel_all(self) -> list[tuple[Link, list[int]]]:
        """Cancel the watches of all shards. Return each client's connection with the numbers of its
        cancelled watches."""
        return [row for shard in list(self._by_shard) for row in self.cancel_shard(shard)]

    def last_reports(self, shard: int) -> Iterable[tuple[Link, WatchMessage]]:
        """Return the final progress reports for the watches of a shard that this group has stopped
        serving. Send them before calling `cancel_shard`."""
        return self._by_shard[shard].last_reports() if shard in self._by_shard else ()

    def cancel_shard(self, shard: int) -> list[tuple[Link, list[int]]]:
        """Cancel the watches of one shard. Return each client's connection with the numbers of its
        cancelled watches."""
        self._active.discard(shard)
        watchers = self._by_shard.pop(shard, None)
        return [] if watchers is None else watchers.cancel_all()

    def on_changed(self, shards: Iterable[int]) -> None:
        """Record that these shards have changed, so that the next call of `notifications` yields
        their new events."""
        self._active.update([shard for shard in shards if shard in self._by_shard])

    def notifications(self) -> Iterator[tuple[Link, WatchMessage]]:
        """Yield (connection, message) for the pending watch notifications of all shards; see
        `Watchers.notifications`."""
        for shard in sorted(self._active):
            watchers = self._by_shard[shard]
            yield from watchers.notifications()
            if not watchers.busy:
                self._active.discard(shard)
