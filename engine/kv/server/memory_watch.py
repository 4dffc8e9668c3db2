"""Memory of the replicas of a group: each measures its own and reports it to the others.

Memory differs between replicas, so it never affects how an entry is applied. The leader limits
writes to what the member with the least memory can hold (`engine.kv.server.admission`). If a
replica still has to load more data than fits, from its disk or from the leader, it stops itself
before the kernel kills it.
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
"""Memory that is set aside for the program itself, and for requests and entries in transit. On a
very small machine less is set aside, so that an eighth of the memory is always left for data."""
DATA_SHARE = 2 / 5
"""Fraction of the memory beyond `RESERVED_BYTES` that the data may take. It is below a half,
because there are two copies of the data while a replica installs a snapshot or becomes sharded, and
up to two while it writes a snapshot."""
AVAILABLE_MIN = 6 << 20
"""If less memory than this is available, a replica that has to load more data stops with
MemoryError."""
STEP_BYTES = 1 << 20
"""Smallest growth of the data after which the memory is measured again."""
MEASURE_INTERVAL: Nanos = SECOND
REPORT_INTERVAL: Nanos = 3 * SECOND
REPORT_LIFETIME: Nanos = 10 * SECOND
"""Time after which the report of a silent member no longer counts, so that one that has died for
lack of memory does not block writes."""


@register_message(181)
class MemoryReport(Record):
    """Message with which member `sender` reports its usable memory (beyond `RESERVED_BYTES`) and
    the value of its `--quota` flag, 0 if it has none."""

    sender: int
    memory: int
    quota: int


class MemoryWatch:
    """Tracks the memory of a group's members: it measures this replica's, and keeps the reports of
    the others. Without `measure`, this replica's memory counts as unlimited."""

    def __init__(self, measure: Callable[[], ProcessMemory] | None = None, quota: int = 0) -> None:
        self._measure = measure
        self.own = MemoryReport(0, UNLIMITED, quota)
        self._reports: dict[int, tuple[MemoryReport, Nanos]] = {}
        self._measure_at: Nanos = 0
        self._report_at: Nanos = 0
        self._reported_memory = 0
        self.data = self._greatest_data = 0
        """Memory used by the data: `data` at the last measurement, and `_greatest_data` the highest
        value so far."""
        self.is_reading_snapshot = False
        """True from the start of loading a snapshot until the loaded state has replaced the current
        one."""

    @property
    def has_room(self) -> bool:
        """Return whether the memory was measured, and has room for two copies of the data."""
        return 2 * self.data <= self.own.memory and self._measure_at > 0

    def check(self, usage: Usage, now: Nanos) -> None:
        """Measure the memory if a measurement is due. Raises MemoryError if the data keeps growing
        although almost no memory is left."""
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
        """Pass on the chunks of a snapshot that is being loaded, and raise MemoryError if the
        available memory runs low meanwhile. It may run on any thread."""
        left, self.is_reading_snapshot = STEP_BYTES, True
        for chunk in chunks:
            left -= len(chunk)
            if left < 0 and self._measure is not None:
                available = self._measure().available
                if available < AVAILABLE_MIN:
                    raise MemoryError
                left = available // 32  # leases take 20 times more memory than in a snapshot
            yield chunk

    # --- reports ----------------------------------------------------------------------------------

    def due_report(self, member: int, now: Nanos) -> MemoryReport | None:
        """Return the message with which this replica, `member`, reports its usable memory to the
        others. Return None if the memory is not measured, or if it has hardly changed and the last
        report is recent."""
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
        """Return the report of the member with the least memory; its `sender` is 0 for this member.
        Its `quota` is replaced by the smallest `--quota` in the group."""
        known = self._reports.values()
        reports = [self.own, *[report for report, expires_at in known if now < expires_at]]
        quota = min([report.quota for report in reports if report.quota], default=0)
        return min(reports, key=lambda report: report.memory)._replace(quota=quota)
