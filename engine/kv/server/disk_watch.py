"""Disk space of the replicas of a group: each measures its own and reports it to the others.

The *space* of a replica is the free space of its disk plus what the store's replicas on that disk
already use, divided equally among those replicas. So it changes when other programs fill or free
the disk, but not when the store writes. The leader admits writes by the smallest report
(`engine.kv.server.admission`).
"""

# No `from __future__ import annotations` here: the codec needs the types.
import os
from collections.abc import Callable, Iterable
from contextlib import suppress

from engine.errors import EngineError
from engine.kv.server.memory_watch import REPORT_LIFETIME
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.storage.filesystem import UNLIMITED, LocalDirectory
from engine.wire.codec import register_message

RESERVED_BYTES = 8 << 20
"""Disk space that a replica needs even without data: for the log's smallest segments, its spare
segments, and its reserve."""
DATA_COPIES = 5
"""Disk space that a replica needs beyond `RESERVED_BYTES`, as a multiple of the size of its data.
Three snapshots exist while a new one is written. The other two parts are for the event history in
the snapshots, the log since the oldest snapshot, and spare segments."""
MEASURE_INTERVAL: Nanos = 2 * SECOND
"""Interval between two measurements of the disk. It is multiplied by the number of replicas on the
disk."""
TOLERANCE = 32
"""A change of a replica's disk space by less than 1/32 is ignored, so that the quota stays
steady."""


class DiskShare(Record):
    """Disk space in bytes that one replica may count on, and the number of replicas that share its
    disk."""

    space: int
    replicas: int


@register_message(218)
class DiskReport(Record):
    """Message with which member `sender` reports to the others how many bytes of data its disk can
    hold."""

    sender: int
    capacity: int


def measure_share(folder: str, neighbours: Iterable[str]) -> DiskShare:
    """Measure the disk space that the replica in `folder` may count on. The disk is divided equally
    between it and those of the replica folders `neighbours` that are on the same disk. Raises
    OSError."""
    own = LocalDirectory(os.path.join(folder, "log"))
    status = os.stat(own.path)
    logs = {status.st_ino: own}
    for neighbour in neighbours:
        log = LocalDirectory(os.path.join(neighbour, "log"))
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            found = os.stat(log.path)
            if found.st_dev == status.st_dev:
                logs[found.st_ino] = log
    free = own.free_bytes()
    total = free + sum([log.used_bytes() for log in logs.values()])
    if abs(own.free_bytes() - free) > total // (2 * TOLERANCE):
        raise InterruptedError("files were written or removed during the measurement")
    return DiskShare(total // len(logs), len(logs))


class DiskWatch:
    """Tracks how much data the disks of a group can hold: it measures this replica's disk, and
    keeps the reports of the other members. Without `measure`, this replica's disk counts as
    unlimited."""

    def __init__(self, measure: Callable[[], DiskShare] | None = None) -> None:
        self._measure = measure
        self.share = DiskShare(UNLIMITED, 1)
        self.own = DiskReport(0, UNLIMITED)
        self.voters = 1
        """Number of voters in the group."""
        self._reports: dict[int, tuple[DiskReport, Nanos]] = {}
        self._measure_at: Nanos = 0
        self._measured_free = 0

    @property
    def is_active(self) -> bool:
        return self._measure is not None

    def check(self, free: int, now: Nanos) -> bool:
        """Measure this replica's disk space if a measurement is due, or if the `free` space of the
        disk has changed much. Return whether the amount of data that the replica can hold has
        changed."""
        space, replicas = self.share
        is_due = now >= self._measure_at or abs(free - self._measured_free) > space // TOLERANCE
        if self._measure is None or not is_due:
            return False
        try:
            share = self._measure()
        except OSError, EngineError:
            return False  # the last measurement holds until the next check
        self._measure_at, self._measured_free = now + MEASURE_INTERVAL * share.replicas, free
        if share.replicas == replicas and abs(share.space - space) <= space // TOLERANCE:
            return False
        self.share = share
        self.own = DiskReport(0, max(0, share.space - RESERVED_BYTES) // DATA_COPIES)
        return True

    def on_report(self, report: DiskReport, now: Nanos) -> None:
        self._reports[report.sender] = report, now + REPORT_LIFETIME

    def smallest(self, data: int, now: Nanos) -> DiskReport:
        """Return the report with the smallest disk capacity in the group; its `sender` is 0 for
        this member.

        Members whose disks can hold at most half of the current `data` are ignored as long as they
        are a minority, since the group works without them. Only other programs' files can shrink a
        capacity that far.
        """
        known = self._reports.values()
        reports = [self.own, *[report for report, expires_at in known if now < expires_at]]
        usable = [report for report in reports if report.capacity > data // 2]
        if 2 * (len(reports) - len(usable)) < self.voters:
            reports = usable
        return min(reports, key=lambda report: report.capacity, default=DiskReport(0, UNLIMITED))
