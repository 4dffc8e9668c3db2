"""Progress of a snapshot that a replica is receiving from its leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.kv.quota import format_size
from engine.record import Record

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

RECEIVED, TOTAL = "snapshot_received_bytes", "snapshot_total_bytes"


class SnapshotProgress(Record):
    """Bytes of a snapshot that have arrived, and its size; None if the leader has not sent that."""

    received_bytes: int
    total_bytes: int | None

    def describe(self) -> str:
        """Return a text such as "receives a snapshot: 1.0 MiB of 4.0 MiB (25 %)"."""
        received, total = self
        share = f"of {format_size(total)} ({100 * received // total} %)" if total else "so far"
        return f"receives a snapshot: {format_size(received)} {share}"


def snapshot_progress(status: Status) -> SnapshotProgress | None:
    """Return the progress of the snapshot that a replica is receiving; None if it reports none."""
    figures = dict(status.figures)
    if RECEIVED not in figures:
        return None
    return SnapshotProgress(figures[RECEIVED], figures.get(TOTAL) or None)


def progress_json(status: Status) -> dict[str, object] | None:
    """Return the value of the JSON field `snapshot_transfer` of a replica."""
    progress = snapshot_progress(status)
    return None if progress is None else progress._asdict()
