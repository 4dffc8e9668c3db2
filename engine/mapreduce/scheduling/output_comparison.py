"""Compares the outputs of repeated attempts, to detect jobs that are not deterministic."""

from __future__ import annotations

from engine.mapreduce.messages import Reduced
from engine.mapreduce.scheduling.job_state import NOTE_PREFIX


class OutputComparison:
    """Size and digest of the first output of each partition, and the partitions that differed."""

    def __init__(self) -> None:
        self._first: dict[tuple[int, int, frozenset[str]], tuple[int, int]] = {}
        self._differing: set[int] = set()

    def add(self, partition: int, report: Reduced) -> None:
        """Compare an output, accepted or not, with earlier ones of the same skips and layout."""
        content = (report.size, report.digest)
        notes = frozenset(name for name, _ in report.job_counters if name.startswith(NOTE_PREFIX))
        if self._first.setdefault((partition, report.skipped, notes), content) != content:
            self._differing.add(partition)

    def warnings(self) -> tuple[str, ...]:
        """Return one sentence if any outputs have differed."""
        if not self._differing:
            return ()
        others = len(self._differing) - 1
        more = f" and of {others} more" if others else ""
        return (
            f"two attempts of partition {min(self._differing)}{more} wrote different outputs, of "
            "which one was kept: the job is not deterministic; check whether it uses random "
            "numbers, the clock or the order of a set.",
        )
