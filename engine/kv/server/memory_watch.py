"""Memory of the replicas of a group: each measures its own and reports it to the others.

Memory differs between replicas, so it never affects how an entry is applied. The leader admits
writes by the smallest report (`engine.kv.server.admission`). A replica that has to take more data
than it can hold nevertheless, from its disk or from the leader, stops before the kernel kills it.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from collections.abc import Callable, Iterator

from engine.kv.state.usage import Usage
from engine.record import Record
from engine.runtime.process_memory import ProcessMemory
from engine.runtime.system import UNLIMITED
from engine.sansio import SECOND, Nanos
from engine.wire.codec import register_message

RESERVED_BYTES = 56 << 20
"""Memory for the program itself, and for requests and entries on their way. A replica with
less than that still gets an eighth of its memory, so that it can hold a little data."""
DATA_SHARE = 2 / 5
"""Share of the other memory that data may take. There are two copies while a replica installs a
snapshot or becomes sharded, and up to two while it writes a snapshot."""
AVAILABLE_MIN = 6 << 20
"""Available memory below which a replica takes no more data."""
STEP_BYTES = 1 << 20
"""Smallest growth of the data after which the memory is measured again."""
MEASURE_INTERVAL: Nanos = SECOND
REPORT_INTERVAL: Nanos = 3 * SECOND
REPORT_LIFETIME: Nanos = 10 * SECOND
"""Time after which the report of a silent member no longer counts, so that one that has died for
lack of memory does not block writes."""


@register_message(181)
class MemoryReport(Record):
    """Memory of `sender` beyond `RESERVED_BYTES`, and its `--quota`, or 0."""

    sender: int
    memory: int
    quota: int


class MemoryWatch:
    """Memory of this replica and the reports of the others. Without `measure` it is unlimited."""

    def __init__(self, measure: Callable[[], ProcessMemory] | None = None, quota: int = 0) -> None:
        self._measure = measure
        self.own = MemoryReport(0, UNLIMITED, quota)
        self._reports: dict[int, tuple[MemoryReport, Nanos]] = {}
        self._measure_at: Nanos = 0
        self._report_at: Nanos = 0
        self._reported_memory = 0
        self.data = self._greatest_data = 0
        """Memory of the data at the last measurement, and the most that it ever had."""
        self.is_reading_snapshot = False
        """Set from the start of `guard_snapshot` until its state has replaced the current one."""

    @property
    def has_room(self) -> bool:
        """Return whether the memory was measured, and has room for two copies of the data."""
        return 2 * self.data <= self.own.memory and self._measure_at > 0

    def check(self, usage: Usage, now: Nanos) -> None:
        """Measure the memory if that is due. Raises MemoryError if the data grows although hardly
        any is left."""
        change = abs(usage.data - self.data)
        is_due = now >= self._measure_at or change > max(STEP_BYTES, self.own.memory >> 7)
        if self._measure is None or not is_due:
            return
        memory = self._measure()
        self._measure_at, self.data = now + MEASURE_INTERVAL, usage.data
        self.own = self.own._replace(memory=max(memory.total // 8, memory.total - RESERVED_BYTES))
        has_grown = usage.data > self._greatest_data + STEP_BYTES
        self._greatest_data = max(self._greatest_data, usage.data)
        if has_grown and not self.has_room and memory.available < AVAILABLE_MIN:
            raise MemoryError

    def guard_snapshot(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a snapshot, on any thread. Raises MemoryError."""
        left, self.is_reading_snapshot = STEP_BYTES, True
        for chunk in chunks:
            left -= len(chunk)
            if left < 0 and self._measure is not None:
                available = self._measure().available
                if available < AVAILABLE_MIN:
                    raise MemoryError
                left = available // 32  # leases take 20 times their size in a snapshot
            yield chunk

    # --- reports ----------------------------------------------------------------------------------

    def due_report(self, member: int, now: Nanos) -> MemoryReport | None:
        """Return the report for the other members if it has changed or has to be repeated."""
        memory = self.own.memory
        has_changed = abs(memory - self._reported_memory) > memory >> 6
        if self._measure is None or not (has_changed or now >= self._report_at):
            return None
        self._report_at, self._reported_memory = now + REPORT_INTERVAL, memory
        return self.own._replace(sender=member)

    def report_again(self) -> None:
        """Send the next report at once, because a member may have become reachable."""
        self._report_at = 0

    def on_report(self, report: MemoryReport, now: Nanos) -> None:
        self._reports[report.sender] = report, now + REPORT_LIFETIME

    def smallest(self, now: Nanos) -> MemoryReport:
        """Return the smallest memory in the group, with its member (0: this one), and the smallest
        `--quota`."""
        known = self._reports.values()
        reports = [self.own, *[report for report, expires_at in known if now < expires_at]]
        quota = min([report.quota for report in reports if report.quota], default=0)
        return min(reports, key=lambda report: report.memory)._replace(quota=quota)
