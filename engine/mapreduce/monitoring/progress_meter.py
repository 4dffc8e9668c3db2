"""Progress meter: how much of a job is done, and how long its current phase will still take.

It follows the scheduler without changing it. The progress line and the monitor both use it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.errors import DamagedData
from engine.mapreduce import messages, progress
from engine.mapreduce.scheduling.attempts import MAP, REDUCE
from engine.record import Record
from engine.sansio import Received
from engine.storage.sorted_runs import open_run

if TYPE_CHECKING:
    from collections.abc import Sequence

    from engine.mapreduce.planner import Plan
    from engine.mapreduce.scheduling.scheduler import Scheduler
    from engine.sansio import Event, Ready


class Estimate(Record):
    """Progress of a job at one moment."""

    phase: str
    fraction: float
    """Part of the current phase that is done, from 0 to 1."""
    seconds_left: float | None
    """Time until the current phase ends; None until some of its work has been measured."""
    bytes_done: int
    """Bytes of input that have been mapped. The number decreases when the work of a dead worker is
    lost."""
    bytes_per_second: float
    """Average speed of the map phase. Work from before a resume is not counted."""


class ProgressMeter:
    """Measures one job, or one step of a pipeline. Times are seconds of a monotonic clock."""

    def __init__(self, scheduler: Scheduler, plan: Plan, now: float) -> None:
        self.scheduler, self.plan = scheduler, plan
        self.bytes_total = plan.inputs.bytes
        """Size of the inputs as they are stored, before decompression. Progress of the map phase is
        a fraction of this."""
        self.partition_bytes = [0] * plan.planned.partitions
        """Output of map so far, by partition."""
        self._counted = bytearray(len(plan.splits))
        """One byte for each split, which is 1 once that split's output is included in
        `partition_bytes`."""
        self._resumed_bytes = self._committed_bytes()
        self._spans: dict[int, tuple[int, int]] = {}
        """(start offset, input bytes) of the split of each running map attempt, by the attempt's
        number. For a chunk of a stream, the size is 0 until it has been read."""
        self._map_started_at = now
        self._map_ended_at: float | None = None
        self._has_sent_split = False
        self._reduce_started_at: dict[int, float] = {}
        """Start of each current reduce attempt, by number."""
        self._reduce_seconds, self._reduced_weight = 0.0, 0
        """Total seconds and total size of the partitions that are reduced already. Their ratio
        predicts the time for the remaining ones."""
        for run in scheduler.job_state.runs.values():
            self._add_run(run.tasks, self._read_partition_bytes(run))

    # --- observing ---

    def observe(self, now: float, events: Sequence[Event], ready: Ready) -> None:
        """Update the measurements after one iteration of the scheduler, from the `events` that the
        scheduler has received and the actions (`ready`) that it has decided on."""
        for record, report in accepted_reports(events, ready):
            if isinstance(record, messages.RunAccepted):
                assert isinstance(report, messages.Committed), report
                self._add_run(record.tasks, report.partition_bytes)
            else:
                assert isinstance(report, messages.Reduced), report
                self._reduce_seconds += now - self._reduce_started_at.pop(report.attempt, now)
                self._reduced_weight += self._weight(record.partition)
        for event in events:
            if isinstance(event, Received) and isinstance(event.message, messages.Scanned):
                attempt, _, size = event.message
                self._spans[attempt] = (0, size or self._spans.get(attempt, (0, 0))[1])
        for _, message in ready.sends:
            if isinstance(message, messages.Reduce):
                self._reduce_started_at[message.attempt] = now
            elif isinstance(message, messages.Map):
                size = 0 if message.chunk_bytes else message.end - message.start
                self._spans[message.attempt] = (message.start, size)
                if not self._has_sent_split:
                    self._has_sent_split, self._map_started_at = True, now
        if ready.writes:
            current = self.scheduler.attempts.current
            self._spans = {
                number: span for number, span in self._spans.items() if number in current
            }
        if not self.scheduler.job_state.map_done:
            self._map_ended_at = None
        elif self._map_ended_at is None:
            self._map_ended_at = now

    def _add_run(self, tasks: tuple[int, ...], sizes: Sequence[int]) -> None:
        """Add `sizes`, the bytes of each partition in the output of the map tasks `tasks`, to the
        job's totals.

        If some of these tasks were counted before and have run again, the sizes are scaled down to
        the share of the new ones.
        """
        new = [task for task in tasks if not self._counted[task]]
        for task in new:
            self._counted[task] = 1
        for partition, size in enumerate(sizes[: len(self.partition_bytes)]):
            self.partition_bytes[partition] += size * len(new) // len(tasks)

    def _read_partition_bytes(self, run: messages.RunAccepted) -> list[int]:
        """Read the size of each partition from a file of map output that was written before the job
        was resumed."""
        planned = self.plan.planned
        try:
            with open_run(run.path, job=planned.job, partitions=planned.partitions) as reader:
                rows = ([segment[1] for segment in one.segments] for one in reader.sections)
                return [sum(column) for column in zip(*rows, strict=True)]
        except DamagedData, OSError:
            return []  # the reducer that needs the run reports this

    # --- estimating ---

    def estimate(self, now: float) -> Estimate:
        """Estimate the progress and the remaining time of the current phase. The cost of a call
        grows with the number of partitions and of attempts."""
        phase = self.scheduler.status().phase
        done = self._bytes_mapped()
        seconds = (self._map_ended_at or now) - self._map_started_at
        rate = max(0, done - self._resumed_bytes) / seconds if seconds > 0 else 0.0
        job_state = self.scheduler.job_state
        if not job_state.map_done:
            remaining = self.bytes_total - done
            # With everything read, only commits remain, whose time is unknown.
            left = remaining / rate if rate and remaining else None
            return Estimate(phase, done / max(1, self.bytes_total), left, done, rate)
        weights = {
            partition: self._weight(partition)
            for partition in range(job_state.partitions)
            if partition not in job_state.outputs
        }
        total = sum(self.partition_bytes) + job_state.partitions
        left = self._reduce_seconds_left(now, weights)
        return Estimate(phase, (total - sum(weights.values())) / total, left, done, rate)

    def _weight(self, partition: int) -> int:
        """Return the amount of work to reduce a partition: its size in bytes plus 1, since an empty
        partition takes some time too."""
        return self.partition_bytes[partition] + 1

    def _bytes_mapped(self) -> int:
        """Return the input bytes whose map output is on disk or in a living worker's memory."""
        scheduler = self.scheduler
        if scheduler.job_state.map_done:
            return self.bytes_total
        committed = scheduler.job_state.counters()
        by_split: dict[int, int] = {}  # a split with two attempts counts once
        for worker in scheduler.pool.usable():
            for number in worker.uncommitted + worker.in_flight:
                attempt = scheduler.attempts.current[number]
                if attempt.kind != MAP or scheduler.job_state.run_of[attempt.item]:
                    continue
                start, done = self._spans.get(number, (0, 0))
                if number in worker.in_flight:
                    if worker.position[progress.ATTEMPT] == number:
                        done = min(done, self._position(worker.position, start, committed))
                    else:
                        done = 0  # the worker has not begun this split
                by_split[attempt.item] = max(done, by_split.get(attempt.item, 0))
        return min(self.bytes_total, self._committed_bytes() + sum(by_split.values()))

    def _committed_bytes(self) -> int:
        return self.scheduler.job_state.counters().input_bytes

    def _position(self, page: Sequence[int], start: int, committed: messages.Counters) -> int:
        """Estimate how many bytes of its current split a worker has mapped.

        `page` is the progress that the worker shows in shared memory, and `start` is the split's
        offset. `committed` has the totals of the finished map tasks, which give the mean size of a
        record.
        """
        if self.plan.job.native:
            return max(0, page[progress.OFFSET] - start)
        # A Python job reads a whole block first, so its offset says nothing about `map`.
        if page[progress.RECORD] > messages.RECORDS_PER_FILE:
            return page[progress.OFFSET]
        return page[progress.RECORD] * committed.bytes // max(1, committed.records)

    def _reduce_seconds_left(self, now: float, weights: dict[int, int]) -> float | None:
        """Estimate the seconds until all partitions are reduced: their work divided by the workers,
        but no less than the slowest one needs. Return None if that is unknown."""
        if not weights or not self._reduced_weight:
            return None
        cost = self._reduce_seconds / self._reduced_weight
        seconds = {partition: weight * cost for partition, weight in weights.items()}
        current = self.scheduler.attempts.current
        started = self._reduce_started_at
        self._reduce_started_at = {
            number: started[number] for number in started if number in current
        }
        for number, started_at in self._reduce_started_at.items():
            kind, partition = current[number].kind, current[number].item
            if kind == REDUCE and partition in weights:
                left = max(0.0, weights[partition] * cost - (now - started_at))
                seconds[partition] = min(seconds[partition], left)
        workers = max(1, len(self.scheduler.pool.usable()))
        # At 0, all remaining partitions take longer than predicted.
        return max(sum(seconds.values()) / workers, *seconds.values()) or None


def accepted_reports(
    events: Sequence[Event], ready: Ready
) -> list[
    tuple[messages.RunAccepted | messages.OutputAccepted, messages.Committed | messages.Reduced]
]:
    """Return (journal record, worker's report) for each run file or output file that the scheduler
    has accepted in this iteration."""
    if not ready.writes:
        return []
    reports = {
        event.message.path: event.message
        for event in reversed(events)
        if isinstance(event, Received)
        and isinstance(event.message, messages.Committed | messages.Reduced)
    }
    return [
        (record, reports[record.path])
        for (record,) in ready.writes
        if isinstance(record, messages.RunAccepted | messages.OutputAccepted)
        and record.path in reports
    ]
