"""Disk space of the replicas of a group: each measures its own and reports it to the others.

The *space* of a replica is its equal share of what is free and of what the store's replicas on that
disk hold. So it changes when other programs fill or free the disk, but not when the store writes.
The leader admits writes by the smallest report (`engine.kv.server.admission`).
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
"""Space for the smallest segments of the log, its spare ones, and its reserve."""
DATA_COPIES = 5
"""Size of the other space, relative to the data. Three snapshots exist while one is written. The
rest is for the event history in them, for the log since the oldest, and for spare segments."""
MEASURE_INTERVAL: Nanos = 2 * SECOND
"""Interval between two measurements, for each replica on the disk."""
TOLERANCE = 32
"""A change of the space by less than this fraction is ignored, so that the quota is steady."""


class DiskShare(Record):
    """Space of a replica in bytes, and the number of replicas that share its disk."""

    space: int
    replicas: int


@register_message(218)
class DiskReport(Record):
    """Size of the data that the disk of `sender` has space for."""

    sender: int
    capacity: int


def measure_share(folder: str, neighbours: Iterable[str]) -> DiskShare:
    """Return the share of the replica in `folder`. `neighbours` are the folders of other replicas,
    which count if they are on its disk. Raises OSError."""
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
    """Space of this replica and the reports of the others. Without `measure` it is unlimited."""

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
        """Measure the space if that is due, or if the `free` space of the disk has changed much.
        Return whether the capacity has changed."""
        space, replicas = self.share
        is_due = now >= self._measure_at or abs(free - self._measured_free) > space // TOLERANCE
        if self._measure is None or not is_due:
            return False
        try:
            share = self._measure()
        except (OSError, EngineError):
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
        """Return the smallest capacity in the group, with its member (0: this one).

        A group outlives full disks at a minority. So members that have space for at most half of
        the `data`, which only other files can cause, count only if the rest is no majority.
        """
        known = self._reports.values()
        reports = [self.own, *[report for report, expires_at in known if now < expires_at]]
        usable = [report for report in reports if report.capacity > data // 2]
        if 2 * (len(reports) - len(usable)) < self.voters:
            reports = usable
        return min(reports, key=lambda report: report.capacity, default=DiskReport(0, UNLIMITED))
