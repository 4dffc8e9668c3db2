"""Copy of a shard that its holder sends to the new owner in parts, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link, Nanos
from engine.shards.group.held_shards import Tap
from engine.shards.group.log_commands import SNAPSHOT_CHUNK, ShardItem, item_bytes
from engine.shards.messages import PART, FetchShard, ShardPart, items_checksum, parts_ahead

CATCH_UP_BYTES_MAX = 2 << 20
"""Maximal number of bytes by which one part of a shard transfer is enlarged, so that the transfer
catches up with the clients' writes to the shard."""


class ShardCopy:
    """Outgoing transfer of a shard to its new owner. It consists of the chunks of a snapshot,
    followed by the log entries that were applied to the shard since that snapshot."""

    def __init__(self, number: int, request: FetchShard, machine: KvStateMachine) -> None:
        self.number, self.receiver = number, (request.group, request.since)
        self.machine = machine
        self.tap: Tap = []
        self.position = 0
        """Number of items, that is snapshot chunks and log entries, that have been sent so far."""
        self.part_count, self.is_complete = 0, False
        self.kept: dict[int, ShardPart] = {}
        """Parts that the receiver may still lack, by index."""
        self._indexes = {(request.copy, request.position): 0}
        """Index of the part that begins at each (transfer number, position)."""
        self.waiting: list[tuple[Link, FetchShard]] = []
        """The new owner's requests from that for the last part of the shard on, each with its
        connection. They are answered once this group has stopped serving the shard."""
        self.used_at: Nanos = 0
        self.overruns = 0
        """Number of times that clients wrote more than `CATCH_UP_BYTES_MAX` to the shard between
        two parts, which is faster than the transfer can follow."""
        self._backlog = 0
        """Number of the shard's recent log entries that were still unsent after the last part of
        the transfer."""
        self._unsent: list[ShardItem] = []
        self._chunks: Iterator[bytes] | None = machine.export_chunks()

    def index_for(self, request: FetchShard) -> int | None:
        """Return the index of the requested part, or None if this copy does not have it any more.
        Drop the parts that the request shows to have arrived."""
        first = self._indexes.get((request.copy, request.position))
        if first is None:
            return None
        self.kept = {index: part for index, part in self.kept.items() if index >= first}
        index = first + parts_ahead(request)
        return index if index in self.kept or index >= self.part_count else None

    def read(self, size: int) -> bool:
        """Collect about `size` bytes of snapshot chunks and log entries for the next part, and
        return whether nothing else is left to send.

        Once the snapshot has been sent, the part is enlarged by twice the bytes that clients have
        written since the previous part, up to `CATCH_UP_BYTES_MAX`, so that the transfer catches
        up.
        """
        if self._chunks is None:
            written = sum(map(item_bytes, self.tap[self._backlog :]))
            if written > CATCH_UP_BYTES_MAX:
                self.overruns += 1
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

    def add_part(self, shard: int, digest: int | None) -> ShardPart:
        """Make the next part from the items that `read` has collected, and return it."""
        items, self._unsent = tuple(self._unsent), []
        content = self.number, self.position, items, digest
        part = ShardPart(0, shard, PART, *content, checksum=items_checksum(items))
        self.kept[self.part_count], self.is_complete = part, digest is not None
        self.position, self.part_count = self.position + len(items), self.part_count + 1
        self._indexes.setdefault((self.number, self.position), self.part_count)
        return part

    def close(self) -> None:
        """Abandon the shard's snapshot, so that the state machine stops preserving old records for
        it."""
        self._chunks = None
