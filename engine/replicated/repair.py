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
from engine.transfer import PIPELINED_BYTES_MIN, Download

if TYPE_CHECKING:
    from engine.replicated.state_machine import ClassStateMachine

PART_BYTES = PIPELINED_BYTES_MIN
"""Size of the parts of a state. It is small because the leader's heartbeats wait behind them."""
PROBE_AFTER: Nanos = SECOND // 2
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
        self._download = Download(PROBE_AFTER)

    def due_requests(self, now: Nanos) -> list[GetClassState]:
        """Return the requests to send to the leader now."""
        return [GetClassState(offset) for offset in self._download.due_requests(now)]

    def add(self, part: ClassState, now: Nanos) -> None:
        """Add a received part of the leader's state. If it belongs to the state after a different
        log entry, the download starts over."""
        if self.chunks is not None:
            return
        if not self._data and not part.offset:
            self.last, self._download.size = part.last, part.size
        elif self._data and part.last != self.last:
            self._data, self._download = bytearray(), Download(PROBE_AFTER)
        self._data += b"".join(self._download.on_answer(now, part.offset, part.data))
        if self._download.is_complete:
            self.chunks = msgpack.unpackb(self._data)
