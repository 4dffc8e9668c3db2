"""Chooses the next split for a worker, and lets several workers share the chunks of one stream.

A *stream* is an input that can only be decoded from its beginning, such as a compressed file. Its
splits are called *chunks*. A chunk is cheap only for a worker that has decoded the stream up to
there: a *reader*. So a free chunk belongs to the reader that is closest before it, and other
workers look for *unread* splits, which no reader is about to reach.

If there are none, the readers decode chunks into files, the *buffer*, from which the other workers
take them. While the buffer is full, a reader maps chunks itself. If a chunk has no reader, as after
a death or behind a straggler, the next free worker decodes the stream again from its beginning, and
becomes a reader. A reader may also decode with threads, one for each worker that depends on it.

All this only saves time: a worker can read any split by itself, and a chunk in the buffer is a free
split like any other, of which one attempt is accepted.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import accumulate
from math import ceil

from engine.mapreduce.messages import Decode, Map, Split
from engine.mapreduce.scheduling.attempts import AttemptTable, WorkerState
from engine.mapreduce.scheduling.scheduler_types import SchedulerConfig

CHUNKS_PER_WORKER = 2
"""Limit for the decoded chunks that may wait in files to be mapped, per worker of the job. Chunks
that are still being decoded count too, since they also take up room."""
THREADS_MAX = 32
"""Maximum number of threads with which one worker decodes a stream. More would decode faster than
that worker can pass on their data."""


class StreamRouter:
    """Takes splits out of the queue of free ones, and decides which worker decodes a chunk."""

    def __init__(self, config: SchedulerConfig, attempts: AttemptTable) -> None:
        self.buffered: dict[int, str] = {}
        """For each chunk that is decoded and waits to be mapped: the file that holds it, by its
        task number."""
        self._streams, self._workers, self._tasks = config.streams, config.workers, config.tasks
        self._attempts, self._free = attempts, attempts.free_splits
        self._firsts = [first for first, _ in self._streams]
        self._before = [0, *accumulate(end - first for first, end in self._streams)]
        self._usable: list[WorkerState] = []
        self._readers: int | None = None
        """Number of compressed files or other streams that workers are decoding, or None if it was
        not computed yet.

        It is computed once the scheduler, in its current step, has found nothing left to assign but
        chunks of these streams. A value therefore also means that searching again is useless.
        """

    def begin_step(self, usable: list[WorkerState]) -> None:
        """Begin a round in which splits are assigned to the `usable` workers.

        No split may be added to the queue of unassigned splits until the round ends, since the
        router caches what it finds out about that queue.
        """
        self._usable, self._readers = usable, None

    def stream_of(self, task: int) -> tuple[int, int] | None:
        """Return the range of task numbers [first, end) of the stream to which a split belongs, or
        None if it is not a chunk of a stream."""
        at = bisect_right(self._firsts, task) - 1
        return self._streams[at] if at >= 0 and task < self._streams[at][1] else None

    def next_split(self, worker: WorkerState) -> int | None:
        """Take the best free split for a worker out of the queue. Return None if it must wait until
        another worker has decoded a chunk."""
        task = self._own_chunk(worker)
        if task is None and self.buffered and self._may_use_buffer(worker):
            task = min(self.buffered)
        if task is None:
            task = self._unread_split(worker)
        if task is not None:
            self._free.remove(task)
        return task

    def route(self, worker: WorkerState, task: Map) -> Map | Decode:
        """Return the message to send for a split that was assigned to a worker: `Map`, or `Decode`
        if the worker should only decode the chunk for other workers."""
        if path := self.buffered.pop(task.task, ""):
            return task._replace(buffer_path=path)
        if (stream := self.stream_of(task.task)) is None:
            return task
        if not stream[0] <= worker.last_chunk < task.task:
            worker.rewind_attempt = task.attempt
        worker.last_chunk = task.task
        task = task._replace(threads=self._threads_per_reader())
        # A copy must end its task, and the last split of a stream has no limit.
        if worker.contested or task.task + 1 == stream[1] or not self._needs_chunks():
            return task
        self._attempts.decoding.add(task.attempt)
        return Decode(task.attempt, task)

    def _threads_per_reader(self) -> int:
        """Return how many threads a worker may use to decode a compressed file: the number of all
        workers divided by the number of those that decode, at most `THREADS_MAX`.

        It is 1 as long as other workers can find input to read by themselves, since they then need
        their cores.
        """
        if self._first_unread() is not None:
            return 1
        current = self._attempts.current
        decoding = sum(
            any(current[number].item == worker.last_chunk for number in worker.in_flight)
            for worker in self._usable
        )
        workers = max(len(self._usable), self._workers)
        return min(THREADS_MAX, ceil(workers / max(self._readers or 1, decoding)))

    def _needs_chunks(self) -> bool:
        """Return whether a decoding worker should save its chunk for others instead of mapping it.

        That is so if other workers, including those still starting, have nothing else to read, and
        not too many decoded chunks are waiting.
        """
        if self._first_unread() is not None:
            return False
        workers = max(len(self._usable), self._workers)
        taken = len(self.buffered) + len(self._attempts.decoding)
        return workers > (self._readers or 1) and taken < CHUNKS_PER_WORKER * workers

    def _may_use_buffer(self, worker: WorkerState) -> bool:
        """Return whether a worker may take a chunk that another one has decoded.

        A straggler may not, unless all workers are stragglers, since a backup copy of its task
        would have to decode the stream again.
        """
        return worker.slow_since is None or all(w.slow_since is not None for w in self._usable)

    def _own_chunk(self, worker: WorkerState) -> int | None:
        """Return the next unassigned chunk of the compressed file or other stream that this worker
        is decoding.

        Return None if there is none, if that chunk is decoded already, or if another worker's
        decoder is closer to it.
        """
        last = worker.last_chunk
        if (stream := self.stream_of(last)) is None:
            return None
        task = self._free.first_from(last + 1)
        if task is None or task >= stream[1] or task in self.buffered:
            return None
        # A worker that still has to decode the beginning of the stream is not closer.
        closer = (
            other.slow_since is None and (worker.is_rewinding or not other.is_rewinding)
            for other in self._usable
            if last < other.last_chunk < task
        )
        return None if task > last + 1 and any(closer) else task

    def _unread_split(self, worker: WorkerState) -> int | None:
        """Return an unassigned split for this worker, if possible the one after its last. Return
        None if there is none.

        A chunk of a compressed file or other stream does not qualify if another worker is decoding
        that stream and will reach it.
        """
        if self._readers is not None:
            return None
        if not self._streams and worker.preferred_split in self._free:
            return worker.preferred_split
        others = {other.preferred_split for other in self._usable if other is not worker}
        task = self._free.choose(worker.preferred_split, others)
        if task is None:
            return None
        if self.stream_of(task) is None:
            return self._file_start_near(task)
        if (unread := self._first_unread()) is None:
            return None
        task, end = unread
        return (task + end) // 2 if task in others else task

    def _file_start_near(self, task: int) -> int:
        """If the split `task` lies inside a range of unassigned splits, return a nearby unassigned
        split that begins a file. Otherwise, or if there is none, return `task` itself.

        Starting at a file keeps two workers from sharing a document, which would make the word
        count write that document's words separately.
        """
        if task - 1 not in self._free:
            return task
        for other in sorted(range(task - 4, task + 5), key=lambda other: abs(other - task)):
            is_inside = other in self._free and other - 1 in self._free
            if is_inside and self.stream_of(other) is None and not Split(*self._tasks[other]).start:
                return other
        return task

    def _first_unread(self) -> tuple[int, int] | None:
        """Return the first range [first, end) of unassigned splits, leaving out the chunks of a
        stream that are decoded already or that a decoding worker will reach. Return None if there
        is none.

        The range is one chunk of a stream, such as a compressed file, or consecutive splits of
        ordinary files.
        """
        if self._readers is not None:
            return None
        positions = sorted(one.last_chunk for one in self._usable if one.slow_since is None)
        read = set()
        for task, high in self._free.intervals():
            while task < high:
                if task in self.buffered:
                    task += 1
                elif (stream := self.stream_of(task)) is None:
                    at = bisect_right(self._firsts, task)
                    return task, min([high, *self._firsts[at : at + 1]])
                elif bisect_left(positions, stream[0]) == bisect_left(positions, task):
                    return task, task + 1
                else:
                    read.add(stream)
                    task = stream[1]
        self._readers = len(read)
        return None

    def free_chunks(self) -> int:
        """Return the number of unassigned splits that belong to streams. Most will turn out to be
        empty, since a stream gets more splits than it is likely to need."""

        def chunks_before(task: int) -> int:
            at = bisect_right(self._firsts, task)
            return self._before[at] - (max(0, self._streams[at - 1][1] - task) if at else 0)

        return sum(chunks_before(high) - chunks_before(low) for low, high in self._free.intervals())
