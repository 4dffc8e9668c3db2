"""Executor of native jobs: compiled kernels count and merge words without the GIL."""

from __future__ import annotations

from engine.errors import UsageError
from engine.kernels import count_merge
from engine.kernels.words import WordTable, WordTooLong
from engine.mapreduce.execution.executor import AttemptFailed, Executor, MergedPart, Segments
from engine.mapreduce.job import Job
from engine.mapreduce.messages import JobConfig, Map, Reduce
from engine.storage.sorted_runs import COUNTS, RunWriter, SegmentRange

RELEASE_BYTES = 8 << 20
"""A smaller table is kept during a reduce, since creating it again would cost more."""


class NativeExecutor(Executor):
    """Word count: `job.native` is "words"."""

    kind = COUNTS
    merge_to_section = staticmethod(count_merge.merge_to_section)

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        if job.native != "words":
            raise UsageError(f"{config.app}: no kernel is called {job.native!r}.")
        super().__init__(config, job, page)
        self._table = self._new_table()

    def _new_table(self) -> WordTable:
        config, settings = self.config, self.job.settings
        return WordTable(
            config.partitions,
            config.memory,
            rule=settings.get("words", "marks"),
            fold_case=settings.get("fold_case") == "yes",
            isa=config.isa,
        )

    @property
    def keys(self) -> int:
        """Return the number of distinct words in the table."""
        return self._table.keys

    def _clear_table(self) -> None:
        self._table.clear()

    def _read_split(self, task: Map) -> None:
        position = task.start
        end = task.end if task.decoded_path else min(task.end, task.identity[0])
        try:
            while True:
                malformed_before = self._table.malformed
                position = self._table.count(task.source, position, end, self.page)
                self._malformed += self._table.malformed - malformed_before
                if position >= end:
                    return
                self._spill()
        except WordTooLong as error:
            where = f"{task.path}: the word at byte {error.offset}"
            text = f"{where} is longer than 64 MiB; is this a text file?"
            raise AttemptFailed("word", text) from error

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        self._records += self._table.words
        config = self.config
        return self._table.write_section(writer.fd, writer.position, config.job, task, attempt)

    def _free_table_memory(self) -> None:
        # Keys in the table are those of splits that are not committed yet.
        if not self.keys and self._table.memory > RELEASE_BYTES:
            self._table = self._new_table()

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        return count_merge.merge_to_text(segments, out, **self._merge_arguments(task))


def make_native_executor(config: JobConfig, job: Job, page: memoryview) -> Executor:
    """Return the executor of the kernel that a job names."""
    if job.native == "sort":
        from engine.mapreduce.execution.sort_executor import SortExecutor

        return SortExecutor(config, job, page)
    return NativeExecutor(config, job, page)
