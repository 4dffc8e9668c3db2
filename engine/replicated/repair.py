"""Repair of a follower whose state differs from the majority's. It fetches the leader's state,
applies the later entries of its own log to it, and takes a snapshot. Meanwhile it keeps voting and
keeps its log.

If a crash interrupts a repair, the repair starts again, since the follower then still differs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack  # type: ignore[import-untyped]

from engine.replicated.messages import ClassState, GetClassState
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    from engine.replicated.state_machine import ClassStateMachine

PART_BYTES = 1 << 19
RETRY_AFTER: Nanos = 2 * SECOND
OFFER_LIFETIME: Nanos = 10 * SECOND


class StateOffer:
    """Copy of the leader's state after log entry `last`, which a follower under repair downloads in
    parts. The constructor raises SnapshotPostponed if the state cannot be saved."""

    def __init__(self, machine: ClassStateMachine, last: int, now: Nanos) -> None:
        self._data: bytes = msgpack.packb([*filter(None, machine.export_chunks())])
        self._last, self.expires_at = last, now + OFFER_LIFETIME

    def part(self, offset: int, now: Nanos) -> ClassState:
        self.expires_at = now + OFFER_LIFETIME
        data = self._data[offset : offset + PART_BYTES]
        return ClassState(self._last, len(self._data), offset, data)


class StateDownload:
    """Download of the leader's state by a follower under repair. When it is complete, `chunks` has
    the snapshot of the state after log entry `last`."""

    def __init__(self) -> None:
        self.last = 0
        self.chunks: list[bytes] | None = None
        self._data = bytearray()
        self._retry_at: Nanos = 0

    def request_if_due(self, now: Nanos) -> GetClassState | None:
        """Return the request for the next part of the leader's state; None if the download is
        complete, or if the previous request may still be answered."""
        if self.chunks is not None or now < self._retry_at:
            return None
        self._retry_at = now + RETRY_AFTER
        return GetClassState(len(self._data))

    def add(self, part: ClassState) -> None:
        """Add a received part of the leader's state. If it belongs to the state after a different
        log entry, the download starts over."""
        if part.last != self.last:
            self.last, self._data, self.chunks, self._retry_at = part.last, bytearray(), None, 0
        if part.offset == len(self._data) and self.chunks is None:
            self._data += part.data
            self._retry_at = 0
            if len(self._data) >= part.size:
                self.chunks = msgpack.unpackb(self._data)
