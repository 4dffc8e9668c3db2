"""Apply loop: passes committed entries and snapshots to the state machine, in limited steps.

After a restart there may be tens of megabytes of entries to apply, and reading a large snapshot
takes seconds. Between two steps the server sends heartbeats and answers vote requests. A snapshot
is read into a new state on another thread, while the current state remains unchanged.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from engine.errors import DamagedData
from engine.record import Record
from engine.sansio import ApplyRange
from engine.storage.snapshots import Snapshot, SnapshotStore
from engine.storage.wal import WriteAheadLog

if TYPE_CHECKING:
    from engine.replica.state_machine import StateMachine

APPLY_ENTRIES = 4096
"""Maximal number of entries applied in one iteration of the event loop."""


class ReadSnapshot(Record):
    """Background job that reads the snapshot which ends with entry `last` into a new state."""

    last: int


class Applier:
    """Passes the entries of a group to its state machine, in order."""

    def __init__(
        self, group: int, log: WriteAheadLog, snapshots: SnapshotStore, state: StateMachine
    ) -> None:
        self.group, self.log, self.snapshots, self.state = group, log, snapshots, state
        self.applied_index = 0
        """Index of the last entry that the state machine has applied."""
        self.applied_bytes = 0
        """Total size of the entries that were applied since the last local snapshot."""
        self.loaded_bytes = 0
        """Total bytes of snapshots that were read for the state machine so far."""
        self.has_backlog = False
        """True if there are entries or snapshots to apply."""
        self.awaits_snapshot = False
        """True while a background job reads a snapshot that must be restored before more entries
        are applied."""
        self._snapshot_index = 0
        self._committed_index = 0

    def add(self, ranges: tuple[ApplyRange, ...]) -> ReadSnapshot | None:
        """Queue ranges of committed entries for applying. If a range starts from a snapshot, return
        the job that reads the snapshot, which the caller must start."""
        work = None
        for committed in ranges:
            if committed.from_snapshot:  # the snapshot covers all earlier ranges
                self.awaits_snapshot, self._snapshot_index = True, committed.after
                work = ReadSnapshot(committed.after)
            self.has_backlog, self._committed_index = True, committed.last
        return work

    def apply(self, size: int) -> None:
        """Apply the next committed entries, about `size` bytes in total but at least one entry.
        Call it only if `has_backlog` is set and `awaits_snapshot` is not."""
        first, last = self.applied_index + 1, self._committed_index
        if last - first >= APPLY_ENTRIES:
            last = first + APPLY_ENTRIES - 1
        entries = self.log.entries(self.group, first, last, size)
        self.state.apply(first, entries)
        self.applied_index += len(entries)
        for entry in entries:
            self.applied_bytes += len(entry.body)
        self.has_backlog = self.applied_index < self._committed_index

    def read_snapshot(self, work: ReadSnapshot) -> object:
        """Read the snapshot that the job `work` names, and return the state that it encodes, for
        `restore`. This may run on any thread. Raises DamagedData or OSError."""
        snapshot = _require_snapshot(self.snapshots, work.last)
        read, count = self.state.read_snapshot, self._count_bytes
        return self.snapshots.load(snapshot, lambda chunks: read(count(chunks)))

    def _count_bytes(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self.loaded_bytes += len(chunk)
            yield chunk

    def restore(self, work: ReadSnapshot, state: object) -> bool:
        """Install `state`, which the job `work` has read from a snapshot, in the state machine. Do
        nothing and return False if a later snapshot has arrived meanwhile."""
        if not self.awaits_snapshot or self._snapshot_index != work.last:
            return False
        self.awaits_snapshot, self.has_backlog = False, work.last < self._committed_index
        self.state.restore(state)
        self.applied_index, self.applied_bytes = work.last, 0
        return True


def find_snapshot(snapshots: SnapshotStore, last: int) -> Snapshot | None:
    """Return the snapshot whose last log entry has the index `last`, or None."""
    return next((snapshot for snapshot in snapshots.find() if snapshot.last == last), None)


def snapshot_chunks(snapshots: SnapshotStore, last: int) -> Iterator[bytes]:
    """Read, in chunks, the snapshot whose last log entry has the index `last`. Raises DamagedData
    or OSError."""
    return snapshots.read_chunks(_require_snapshot(snapshots, last), check_digest=False)


def _require_snapshot(snapshots: SnapshotStore, last: int) -> Snapshot:
    snapshot = find_snapshot(snapshots, last)
    if snapshot is None:
        raise DamagedData(f"snapshot {last}", 0, "the file is missing")
    return snapshot
