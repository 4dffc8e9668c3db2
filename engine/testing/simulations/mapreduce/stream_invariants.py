"""Invariants for inputs that are streams, which one worker decodes and passes to the others in
chunks.

The chunks wait in files, called the buffer. (`invariants` checks that each chunk counts once.)

* The buffer has only a few files per worker. A lost or superseded attempt may leave one file
  behind, and a coordinator that dies may leave its whole buffer.
* Each reported file is sent to a worker or deleted by the time all splits are read.
* A worker that waits for chunks is asked to commit long before its lease expires.
* Without faults, each chunk is decoded exactly once.
* Without faults, the worker that decodes the last input does not map a chunk itself while another
  worker is idle.
"""

from __future__ import annotations

from collections import Counter

from engine.mapreduce.inputs.splits import REST
from engine.mapreduce.messages import Decoded, Map
from engine.mapreduce.scheduling.scheduler import Scheduler
from engine.sansio import Event, Nanos, Received
from engine.testing.simulations.mapreduce.invariants import require
from engine.testing.simulations.mapreduce.job_files import CHUNK_PREFIX, JobFiles
from engine.testing.simulations.mapreduce.job_inputs import JobInputs

FILES_PER_WORKER = 4
"""Maximum number of files with decoded chunks per worker: two that wait in the buffer, and two that
were assigned to the worker."""


class StreamChecker:
    """Checks how the scheduler shares the chunks of streams among workers. `counters` are the
    cluster's event counts, which include those of coordinators that have crashed."""

    def __init__(
        self, disk: JobFiles, inputs: JobInputs, workers: int, counters: Counter[str]
    ) -> None:
        self._disk, self._inputs, self._workers, self._counters = disk, inputs, workers, counters
        self._decoded: Counter[tuple[str, int]] = Counter()
        self._reported: set[str] = set()
        self._sent: set[str] = set()
        self._free_inputs: set[str] = set()
        """Input paths of the first and the last unassigned split, as they were before the
        scheduler's current loop iteration."""

    def on_restart(self) -> None:
        self._reported.clear()

    def on_deliver(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.message, Decoded):
            self._reported.add(event.message.path)

    def on_decoded(self, path: str, chunk: int) -> None:
        self._decoded[path, chunk] += 1
        if self._decoded[path, chunk] > 1:
            self._counters["decoded again"] += 1
            require(not self._counters["no faults"], "chunk {} of {} decoded twice", chunk, path)

    def on_send(self, scheduler: Scheduler, message: object) -> None:
        if not isinstance(message, Map) or not message.chunk_bytes:
            return
        if message.buffer_path:
            self._sent.add(message.buffer_path)
            self._counters["shared"] += 1
        elif self._counters["no faults"] and message.end != REST:
            idle = [worker.node for worker in scheduler.pool.usable() if not worker.in_flight]
            is_last_input = self._free_inputs == {message.path}
            require(not (idle and is_last_input), "workers {} get no chunks", idle)

    def after_step(self, scheduler: Scheduler, now: Nanos) -> None:
        # After the last output, the scheduler ignores workers and free splits.
        if not self._inputs.streams or scheduler.job_state.reduce_done:
            return
        free, splits = scheduler.attempts.free_splits.intervals(), self._inputs.splits
        self._free_inputs = (
            {splits[free[0][0]].path, splits[free[-1][1] - 1].path} if free else set()
        )
        for worker in scheduler.pool.usable():
            waits = worker.uncommitted and not worker.in_flight and not worker.commit_requested
            is_late = now - worker.last_progress_at > scheduler.config.lease // 4
            require(not (waits and is_late), "worker {} waits without a commit", worker.node)
        self._check_buffer(scheduler)

    def _check_buffer(self, scheduler: Scheduler) -> None:
        """Check that the buffer of decoded chunks has no more files than allowed. Once all splits
        are read, only files that faults have left behind may remain."""
        counters, outcomes = self._counters, scheduler.attempts.outcome_counts
        limit = sum(counters[name] + outcomes[name] for name in ("lost", "superseded"))
        limit += counters["restart"] * FILES_PER_WORKER * self._workers
        files = [name for name in self._disk.names() if name.startswith(CHUNK_PREFIX)]
        if scheduler.job_state.map_done:
            unused = sorted((self._reported - self._sent).intersection(files))
            require(not unused, "files are left in the buffer: {}", unused)
        else:
            # Dead workers count too, since the scheduler may notice a death late.
            limit += FILES_PER_WORKER * max(self._workers, len(scheduler.pool.workers))
        require(len(files) <= limit, "more than {} files in the buffer: {}", limit, files)
