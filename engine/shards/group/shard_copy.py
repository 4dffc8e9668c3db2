"""Copy of a shard that its holder sends to the new owner in parts, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link, Nanos
from engine.shards.group.held_shards import Tap
from engine.shards.group.log_commands import SNAPSHOT_CHUNK, ShardItem, item_bytes
from engine.shards.messages import FetchShard, ShardPart

CATCH_UP_BYTES_MAX = 2 << 20
"""Limit of what is added to a part so that the copy catches up with the writes to its shard."""


class ShardCopy:
    """Copy of a shard for its new owner: the chunks of a snapshot, and the entries since."""

    def __init__(self, number: int, request: FetchShard, machine: KvStateMachine) -> None:
        self.number, self.receiver = number, (request.group, request.since)
        self.machine = machine
        self.tap: Tap = []
        self.position = 0
        """Position after the last item that was sent."""
        self.last_part: ShardPart | None = None
        """Last part, which is sent again if the request for it is repeated."""
        self.last_request: tuple[int, int] | None = None
        self.next_request = request.copy, request.position
        """Copy and position in that request, and in the next one."""
        self.waiting: tuple[Link, FetchShard] | None = None
        """Request that is answered when the shard is frozen."""
        self.used_at: Nanos = 0
        self.overruns = 0
        """Number of times that the writes were faster than the copy of their entries."""
        self._backlog = 0
        """Length of `tap` after the last part."""
        self._unsent: list[ShardItem] = []
        self._chunks: Iterator[bytes] | None = machine.export_chunks()

    def read(self, size: int) -> bool:
        """Collect more items, up to this size; return whether there are no others. After the
        snapshot, twice the size of the latest writes is added."""
        if self._chunks is None:
            written = sum(map(item_bytes, self.tap[self._backlog :]))
            self.overruns += written > CATCH_UP_BYTES_MAX
            size += min(2 * written, CATCH_UP_BYTES_MAX)
        while size > 0 and self._chunks is not None:
            chunk = next(self._chunks, None)
            if chunk is None:
                self._chunks = None
            elif chunk:
                self._unsent.append((SNAPSHOT_CHUNK, (chunk,)))
                size -= len(chunk)
        taken = 0
        while size > 0 and taken < len(self.tap):
            size -= item_bytes(self.tap[taken]) + 1
            taken += 1
        self._unsent += self.tap[:taken]
        del self.tap[:taken]
        self._backlog = len(self.tap)
        return self._chunks is None and not self.tap

    def take_items(self) -> tuple[ShardItem, ...]:
        items, self._unsent = tuple(self._unsent), []
        return items

    def close(self) -> None:
        """End the snapshot, so that no records are preserved for it."""
        self._chunks = None
