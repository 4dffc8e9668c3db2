"""Leader's side of sending a snapshot to one follower: flow control, and detection of lost chunks.

Several chunks are in flight, which keeps a long link full. No timer repeats a chunk, since on a
slow link it is only late. It is repeated after a reconnect, or when later messages prove its loss:

1. The follower answers a heartbeat that was sent after the latest chunk. So every chunk has either
   arrived or been lost.
2. The leader sends an empty chunk. A follower that is still storing chunks ignores it. Otherwise it
   answers with the offset that it needs, and an offset that has not advanced proves the loss.
"""

from __future__ import annotations

from engine.sansio import NEVER, Nanos

CHUNKS_IN_FLIGHT = 4
CHUNKS_AFTER_LOSS = 16
"""Number of chunks that are sent one at a time after a loss, for each loss so far."""
CHUNK_BACKOFF_MAX = 4
"""Maximal number of doublings of the time until the leader asks for the follower's offset: from 1
to 16 heartbeats. It doubles while the same chunk is lost again, as on a full disk."""


class SnapshotTransfer:
    """Transfer of the snapshot that ends with entry `last`, and has `size` bytes."""

    def __init__(self, last: int, size: int) -> None:
        self.last, self.size = last, size
        self.stored = self.sent = 0
        """Offsets up to which the follower has confirmed the file, and up to which it was sent."""
        self.round = 0
        """Round of heartbeats that began after the latest chunk was sent; 0 if no chunk is in
        flight."""
        self.ask_at: Nanos = NEVER
        """Time at which to send an empty chunk."""
        self._window = 1
        """Number of chunks that may be in flight. It grows with each reply, since the first one may
        show that the follower has part of the file already. Below 1, it counts as 1."""
        self._losses = self._repeats = 0

    def may_send(self, chunk_bytes: int) -> bool:
        """Return whether the chunk at the offset `sent` is due."""
        window = min(self._window, CHUNKS_IN_FLIGHT) * chunk_bytes
        return not self.round or self.sent < min(self.size, self.stored + window)

    def on_chunk_sent(self, size: int, next_round: int) -> None:
        self.sent, self.round, self.ask_at = self.sent + size, next_round, NEVER

    def must_ask(self, round_acked: int, now: Nanos, heartbeat: Nanos) -> bool:
        """Return whether an empty chunk is due, and set the time of the next one."""
        is_due = now >= self.ask_at
        if is_due or (self.ask_at == NEVER and round_acked >= self.round):
            self.ask_at = now + (heartbeat << min(self._repeats, CHUNK_BACKOFF_MAX))
        return is_due

    def on_reply(self, offset: int, round_acked: int) -> None:
        """Handle the follower's request for the chunk at `offset`."""
        offset = min(offset, self.size)
        if offset > self.stored:
            self.stored, self._repeats, self.ask_at = offset, 0, NEVER
            self._window += 1
            if offset >= self.sent:
                self.rewind()
        elif offset < self.stored or 0 < self.round <= round_acked:
            self._losses, self._repeats = self._losses + 1, self._repeats + 1
            self.stored, self._window = offset, -CHUNKS_AFTER_LOSS * self._losses
            self.rewind()

    def rewind(self) -> None:
        """Continue after the last confirmed chunk, because no other is in flight."""
        self.sent, self.round, self.ask_at = self.stored, 0, NEVER
