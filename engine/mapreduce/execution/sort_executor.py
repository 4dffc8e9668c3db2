"""Executor of the built-in sort: a compiled kernel reads, sorts and merges without the GIL."""

from __future__ import annotations

from collections.abc import Mapping

from engine.errors import JobFailed
from engine.kernels import record_sort, shuffle
from engine.mapreduce import progress
from engine.mapreduce.execution.executor import SHUFFLE, Executor, MergedPart, Segments
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.input_files import check_unchanged
from engine.mapreduce.job import Job
from engine.mapreduce.messages import JobConfig, Map, Reduce, Scanned
from engine.storage.external_merge import open_temp_file
from engine.storage.files import OpenFile, write_all
from engine.storage.sorted_runs import GROUPS, RunWriter, SegmentRange

RESERVED_BYTES = 48 << 20
"""Bytes of a worker's memory that the sort leaves to the interpreter and to buffers, but never more
than half of that memory. This makes the sort's table smaller, which costs little: the merge only
gets a few more inputs."""


class SortExecutor(Executor):
    """Executor of the built-in job `sort`, which passes no record through Python."""

    kind = GROUPS
    merge_to_section = staticmethod(shuffle.merge_to_section)
    # A sort has no map and no reduce.
    stages: Mapping[str, str] = {"_merge_partition": SHUFFLE}

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._record_bytes = job.record_bytes if job.records == "fixed" else 0
        memory = max(config.memory - RESERVED_BYTES, config.memory // 2)
        self._table = record_sort.RecordTable(memory, self._record_bytes, page)
        self._split_bytes = 0
        """Bytes of memory that the records of the last split took, as an estimate for the next one.
        """

    @property
    def keys(self) -> int:
        """Return the number of records that the worker holds in memory for sorting."""
        return self._table.records

    def should_commit(self) -> bool:
        """Return whether to write the records in memory to disk and report them now.

        That is so if `Executor.should_commit` says so, or if memory is short: records had to be
        spilled already, or another split would not fit.
        """
        full = self._keys_written or (self.keys and self._table.room < self._split_bytes)
        return bool(full) or super().should_commit()

    def _clear_table(self) -> None:
        self._table.clear()

    def _read_split(self, task: Map) -> Scanned:
        room = self._table.room
        report = super()._read_split(task)
        self._split_bytes = room - self._table.room
        return report

    def _read_range(self, task: Map) -> bool:
        try:
            with open(task.location or task.path, "rb", buffering=0) as file:
                self._add(file.fileno(), task.start, task.end, task.path, 0)
        except EOFError as error:
            check_unchanged(task.path, task.identity)
            raise JobFailed(f"{task.path}: {error}; run the job again.") from error
        self.page[progress.BYTES] += task.end - task.start
        return True

    def _read_block(self, task: Map, block: Block) -> None:
        # The kernel reads files, so the block passes through the page cache.
        with OpenFile(open_temp_file(self.config.scratch)) as file:
            write_all(file.fileno(), block.data)
            self._add(file.fileno(), 0, len(block.data), block.document.path, block.offset)

    def _add(self, fd: int, position: int, end: int, path: str, offset: int) -> None:
        """Add the records that begin between `position` and `end` of the open file `fd` to the
        table.

        `path` and `offset` say where that file's data comes from, for error messages.
        """
        try:
            while (position := self._table.read(fd, position, end)) < end:
                self._spill()
        except record_sort.LineTooLong as error:
            raise JobFailed(
                f"{path}: the line at byte {offset + error.offset} is longer than 64 MiB; "
                "sort binary records with --set record_bytes=N."
            ) from error

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        self._records += self._table.records
        config = self.config
        return self._table.write_section(
            writer.fd,
            writer.position,
            config.ranges,
            partitions=config.partitions,
            job=config.job,
            task=task,
            attempt=attempt,
        )

    def _free_table_memory(self) -> None:
        if not self.keys:  # else it has splits that are not committed yet
            self._table.release()

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        is_final = self.output_format.name == "text" and not self.output_format.compression
        arguments = self._merge_arguments(task)
        return record_sort.merge_to_output(
            segments, out, lines=not self._record_bytes, writeback=is_final, **arguments
        )
