"""Simulated worker: the worker's side of the protocol, with words instead of kernels.

It gives the same guarantees as a real worker. It runs one task at a time, keeps its map output in
one table, and writes only files of its own. Each sorted run (a file of map output) that it commits
names every split since the last commit.

It guarantees nothing else: it may be paused at any moment, die before it has reported a file, and
continue after the scheduler has dropped it.

A run contains the word counts of each partition with a checksum. An output file contains sorted
lines.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Protocol
from zlib import crc32

from engine.mapreduce.messages import (
    Activity,
    Commit,
    Committed,
    Decode,
    Decoded,
    Failed,
    JobConfig,
    Join,
    Map,
    Reduce,
    Reduced,
    Scanned,
    Stop,
)
from engine.mapreduce.progress import COMMITTING, HEARTBEAT, IDLE, MAPPING, PAGE_WORDS, REDUCING
from engine.sansio import Link, Nanos
from engine.testing.simulations.mapreduce.job_files import CHUNK_PREFIX, JobFiles
from engine.testing.simulations.mapreduce.job_inputs import (
    HANGS,
    RAISES,
    BadRecords,
    JobInputs,
    Records,
    notes_of,
)
from engine.testing.simulator.event_queue import MILLISECOND, EventQueue

Chunk = tuple[list[str], bool]
"""One chunk of a stream: its words, and whether it is the last chunk."""


class Cursor:
    """A worker's read position in a stream. It only moves forward, as in a compressed file, so
    reading an earlier chunk means starting over."""

    def __init__(self, inputs: JobInputs, on_decoded: Callable[[str, int], None]) -> None:
        self._inputs, self._on_decoded = inputs, on_decoded
        self._path, self._number = "", 0
        self._words: list[str] = []

    def begin(self, task: Map) -> None:
        """Begin to read a split, if necessary from the beginning of its stream."""
        if self._path != task.path or self._number > task.start:
            self._path, self._number = task.path, 0
        self._words = []

    def result(self, task: Map) -> Chunk | None:
        """Return the words of the task's split and whether the stream ends there. Return None if
        more chunks must be decoded first."""
        has_ended = self._number == len(self._inputs.chunks[self._path])
        return (self._words, has_ended) if has_ended or self._number == task.end else None

    def advance(self, task: Map) -> None:
        """Decode the stream's next chunk. Keep its words only if it belongs to the task's split,
        and not to an earlier one."""
        self._on_decoded(self._path, self._number)
        if self._number >= task.start:
            self._words += self._inputs.chunks[self._path][self._number]
        self._number += 1


def encode_chunk(chunk: Chunk) -> bytes:
    """Encode a decoded chunk, with a checksum, as the contents of the file through which it is
    passed to another worker."""
    words, is_last = chunk
    data = " ".join([str(is_last), *words]).encode()
    return crc32(data).to_bytes(4, "big") + data


def take_chunk(disk: JobFiles, path: str) -> Chunk | None:
    """Read and delete the file of a chunk that another worker has decoded. Return None if the file
    is missing or damaged."""
    if not disk.exists(path):
        return None
    data = disk.read(path)
    disk.delete(path)
    if len(data) <= 4 or crc32(data[4:]).to_bytes(4, "big") != data[:4]:
        return None
    is_last, *words = data[4:].decode().split()
    return words, is_last == str(True)


class WorkerHost(Protocol):
    """The parts of the simulated cluster that a worker uses."""

    queue: EventQueue
    disk: JobFiles
    inputs: JobInputs
    partitions: int
    bad_records: BadRecords
    heartbeat_interval: Nanos

    def report(self, worker: SimulatedWorker, message: object) -> None: ...
    def on_progress(self, worker: SimulatedWorker) -> None: ...
    def on_worker_exit(self, worker: SimulatedWorker, exit_code: int) -> None: ...
    def on_stop_message(self, worker: SimulatedWorker, task: Stop) -> None: ...
    def on_decoded(self, path: str, chunk: int) -> None: ...
    def loses_chunk(self) -> bool: ...
    def draw_work_time(self) -> Nanos: ...
    def should_commit(self) -> bool: ...


def partition_of(word: str, partitions: int) -> int:
    """Return the partition of a word; any pure function would do."""
    return crc32(word.encode()) % partitions


def format_counts(counts: Counter[str]) -> bytes:
    """Return sorted "word count" lines."""
    return "".join(f"{word} {counts[word]}\n" for word in sorted(counts)).encode()


class SimulatedWorker:
    """Worker process: `alive` until it exits, `stopped` between SIGSTOP and SIGCONT.

    A worker that *crawls* gets so little CPU time that its heartbeat goes on, but no task ends.
    """

    def __init__(self, host: WorkerHost, node: int, link: Link, supervised: bool) -> None:
        self.host, self.node, self.link, self.supervised = host, node, link, supervised
        self.alive = True
        self.stopped = False
        self.crawling_state = ""
        """Process state of a worker that is starved of CPU time: "T" if it is mostly stopped, "R"
        if another process occupies its core. Empty for a normal worker."""
        self.position: tuple[int, ...] = (0,) * PAGE_WORDS
        self._inbox: deque[object] = deque()
        self._table: list[tuple[Map, Records]] = []
        self._cursor = Cursor(host.inputs, host.on_decoded)
        self._busy = False
        self._deferred: list[Callable[[], None]] = []

    # --- process ---------------------------------------------------------------------------------

    def join(self) -> None:
        if self.alive:
            self.host.report(self, Join(self.node))

    def reconnect(self, link: Link) -> None:
        """Join the coordinator again over a new connection, keeping the uncommitted map output."""
        self.link = link
        self._inbox.clear()
        self.join()

    def deliver(self, message: object) -> None:
        self._inbox.append(message)
        self._handle_next()

    def exit(self, exit_code: int) -> None:
        if self.alive:
            self.alive = False
            self.host.on_worker_exit(self, exit_code)

    def stop(self) -> None:
        self.stopped = True

    def crawl(self, state: str) -> None:
        """Slow this worker down for the rest of its life, so that its heartbeat continues but no
        task ends. `state` is the process state that probes will see."""
        self.stopped, self.crawling_state = True, state
        self._beat()

    def activity(self) -> Activity:
        """Return the process state and times that the coordinator sees when it probes this
        worker."""
        if self.crawling_state:
            return Activity(self.node, self.crawling_state, 1, self.host.queue.now)
        if self.stopped:
            state = "T"
        elif self._busy:
            state = "R"
        else:
            state = "S"
        return Activity(self.node, state, self.host.queue.now, 0)

    def _beat(self) -> None:
        """Update the heartbeat until the process ends."""
        if not self.alive:
            return
        if self.crawling_state or not self.stopped:
            words = list(self.position)
            words[HEARTBEAT] += 1
            self.position = tuple(words)
            self.host.on_progress(self)
        self.host.queue.schedule(self.host.heartbeat_interval, self._beat)

    def resume(self) -> None:
        if self.crawling_state:
            return
        self.stopped = False
        deferred, self._deferred = self._deferred, []
        for action in deferred:
            self._finish_work(action)
        self._handle_next()

    def _handle_next(self) -> None:
        while self._inbox and self.alive and not self.stopped and not self._busy:
            self._handle(self._inbox.popleft())

    def _work_for(self, duration: Nanos, action: Callable[[], None]) -> None:
        self._busy = True
        self.host.queue.schedule(duration, self._finish_work, action)

    def _finish_work(self, action: Callable[[], None]) -> None:
        if not self.alive:
            return
        if self.stopped:
            self._deferred.append(action)
            return
        self._busy = False
        action()
        self._handle_next()

    def _update_progress(self, attempt: int, phase: int, task: int, record: int) -> None:
        updates = self.position[0] + 1
        now = self.host.queue.now
        self.position = (updates, attempt, phase, task, record, 0, 0, 0, now) + (0,) * (
            PAGE_WORDS - 9
        )
        self.host.on_progress(self)

    # --- tasks -----------------------------------------------------------------------------------

    def _handle(self, task: object) -> None:
        if isinstance(task, JobConfig):
            self._table, self._cursor = [], Cursor(self.host.inputs, self.host.on_decoded)
        elif isinstance(task, Map) and task.chunk_bytes:
            self._read_chunk(task, self._map_chunk)
        elif isinstance(task, Map):
            self._map_record(task, self.host.inputs.records[task.task], False, 0)
        elif isinstance(task, Decode):
            self._read_chunk(task.task, self._share_chunk)
        elif isinstance(task, Commit):
            self._commit()
        elif isinstance(task, Reduce):
            self._update_progress(task.attempt, REDUCING, task.partition, 0)
            self._work_for(self.host.draw_work_time(), lambda: self._merge_runs(task))
        elif isinstance(task, Stop):
            self.host.on_stop_message(self, task)
            self.exit(0)

    def _read_chunk(self, task: Map, use: Callable[[Map, Chunk], None]) -> None:
        if task.buffer_path and (chunk := take_chunk(self.host.disk, task.buffer_path)):
            use(task, chunk)
        else:
            self._cursor.begin(task)
            self._decode(task, use)

    def _decode(self, task: Map, use: Callable[[Map, Chunk], None]) -> None:
        """Decode a stream up to the end of the task's split. Each chunk takes virtual time, even
        one that is skipped."""
        if chunk := self._cursor.result(task):
            use(task, chunk)
            return
        self._update_progress(task.attempt, MAPPING, task.task, 0)
        self._cursor.advance(task)
        self._work_for(self.host.draw_work_time() // 2, partial(self._decode, task, use))

    def _share_chunk(self, task: Map, chunk: Chunk) -> None:
        path = f"{CHUNK_PREFIX}{task.attempt}"
        self._write_and_report(path, encode_chunk(chunk), Decoded(task.attempt, path))
        if self.host.loses_chunk():
            self.host.disk.delete(path)

    def _map_chunk(self, task: Map, chunk: Chunk) -> None:
        self._map_record(task, dict(enumerate(chunk[0])), chunk[1], 0)

    def _map_record(self, task: Map, records: Records, is_last: bool, done: int) -> None:
        """Map one record after the other; the process may be paused or killed between any two."""
        if done < len(records):
            record = list(records)[done]
            self._update_progress(task.attempt, MAPPING, task.task, record + 1)
            go_on = partial(self._map_record, task, records, is_last, done + 1)
            time = self.host.draw_work_time()
            self._work_for(time, partial(self._finish_record, task, record, go_on))
            return
        self._table.append((task, records))
        self._update_progress(task.attempt, IDLE, task.task, 0)
        self.host.report(self, Scanned(task.attempt, is_last))
        if self.host.should_commit():
            self._commit()

    def _finish_record(self, task: Map, record: int, go_on: Callable[[], None]) -> None:
        exit_code = self.host.bad_records.records.get((task.task, record))
        if exit_code is None or record in task.skip:
            go_on()
        elif exit_code == HANGS:
            self._busy = True
            self._beat()
        else:
            self.exit(exit_code)

    def _commit(self) -> None:
        if self._table:
            last, _ = self._table[-1]
            self._update_progress(last.attempt, COMMITTING, last.task, 0)
            self._work_for(MILLISECOND, self._write_run)

    def _write_run(self) -> None:
        host, table = self.host, self._table
        counts: list[Counter[str]] = [Counter() for _ in range(host.partitions)]
        for task, records in table:
            for record, word in records.items():
                if record not in task.skip:
                    counts[partition_of(word, host.partitions)][word] += 1
        data = b"\0".join(format_counts(count) for count in counts)
        attempts = tuple(task.attempt for task, _ in table)
        path = f"run-{attempts[0]}"
        read, skipped = sum(len(one) for _, one in table), sum(len(task.skip) for task, _ in table)
        done = Committed(attempts, path, len(data), crc32(data), (len(data), read, skipped), ())
        done = done._replace(
            job_counters=(("mapped", sum(count.total() for count in counts)),),
            notes=tuple(note for task, records in table for note in notes_of(task.task, records)),
        )
        self._table = []
        self._write_and_report(path, data, done)

    def _merge_runs(self, task: Reduce) -> None:
        counts: Counter[str] = Counter()
        for number, path, size, digest in task.runs:
            try:
                data = self.host.disk.read(path)
            except FileNotFoundError:
                data = b""
            if len(data) != size or crc32(data) != digest:
                self._update_progress(task.attempt, IDLE, task.partition, 0)
                text = f"{path}: damaged"
                self.host.report(self, Failed(task.attempt, "run", text, number, ""))
                return
            for line in data.split(b"\0")[task.partition].decode().splitlines():
                word, count = line.split()
                counts[word] += int(count)
        self._reduce_keys(task, counts)

    def _reduce_keys(self, task: Reduce, counts: Counter[str]) -> None:
        """Reduce a partition key by key, and write and report its output. A bad key is skipped, or
        makes the worker exit after a delay."""
        skipped = 0
        for key, word in enumerate(sorted(counts)):
            exit_code = self.host.bad_records.keys.get(word)
            if key in task.skip or exit_code == RAISES:
                del counts[word]
                skipped += 1
            elif exit_code is not None:
                self._update_progress(task.attempt, REDUCING, task.partition, key + 1)
                self._work_for(self.host.draw_work_time(), partial(self.exit, exit_code))
                return
        data = format_counts(counts)
        path = f"part-{task.partition}-{task.attempt}"
        sizes = (len(data), crc32(data), len(counts), counts.total())
        report = Reduced(task.attempt, path, *sizes, skipped, (), (("reduced", len(counts)),))
        self._write_and_report(path, data, report)

    def _write_and_report(self, path: str, data: bytes, report: object) -> None:
        if self.host.disk.job_ended:
            return
        self.host.disk.append(path, data)
        self._update_progress(self.position[1], IDLE, self.position[3], 0)
        self.host.report(self, report)
