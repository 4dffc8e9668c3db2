"""Executor of the built-in sort: a compiled kernel reads, sorts and merges without the GIL."""

from __future__ import annotations

from engine.errors import JobFailed
from engine.kernels import record_sort, shuffle
from engine.mapreduce import progress
from engine.mapreduce.execution.executor import Executor, MergedPart, Segments
from engine.mapreduce.inputs.splits import check_unchanged
from engine.mapreduce.job import Job
from engine.mapreduce.messages import JobConfig, Map, Reduce
from engine.storage.sorted_runs import GROUPS, RunWriter, SegmentRange

RESERVED_BYTES = 48 << 20
"""Part of a worker's memory that is left to the interpreter and the buffers, or half if that is
less. A smaller table only makes the merge a little wider."""


class SortExecutor(Executor):
    """Sort: `job.native` is "sort"."""

    kind = GROUPS
    merge_to_section = staticmethod(shuffle.merge_to_section)

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._record_bytes = job.record_bytes if job.records == "fixed" else 0
        memory = max(config.memory - RESERVED_BYTES, config.memory // 2)
        self._table = record_sort.RecordTable(memory, self._record_bytes, page)
        self._split_bytes = 0
        """Bytes of the table that the last split has taken."""

    @property
    def keys(self) -> int:
        """Return the number of records in the table."""
        return self._table.records

    def should_commit(self) -> bool:
        """Also commit if another split would not fit: the table must be written then anyway."""
        full = self._keys_written or (self.keys and self._table.room < self._split_bytes)
        return bool(full) or super().should_commit()

    def _clear_table(self) -> None:
        self._table.clear()

    def _read_split(self, task: Map) -> None:
        position, room = task.start, self._table.room
        try:
            with open(task.source, "rb", buffering=0) as file:
                while (position := self._table.read(file.fileno(), position, task.end)) < task.end:
                    self._spill()
        except record_sort.LineTooLong as error:
            raise JobFailed(
                f"{task.path}: the line at byte {error.offset} is longer than 64 MiB; "
                "sort binary records with --set record_bytes=N."
            ) from error
        except EOFError as error:
            check_unchanged(task.path, task.identity)
            raise JobFailed(f"{task.source}: {error}; run the job again.") from error
        self._split_bytes = room - self._table.room
        self.page[progress.BYTES] += task.end - task.start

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
