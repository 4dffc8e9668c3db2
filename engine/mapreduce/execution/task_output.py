"""`TaskOutput`: the part of a Python job's executor that takes its pairs to the output files.

The executor decides how the job is called: for each record, or for each Arrow batch. Its output
decides how the yielded pairs are stored in runs, and how a partition of these becomes a file:

* `GroupedOutput` groups the pairs by key and calls `reduce`.
* `ordered_output.OrderedOutput` keeps them in the order of the input, for jobs without `reduce`.
* `table_output.TableOutput` does that too, and leaves the tables of `map_batch` in Arrow.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import Any

from engine.kernels.shuffle import GroupReader, GroupTable, MapLoop
from engine.mapreduce.execution.executor import MergedPart
from engine.mapreduce.execution.partition_reducer import PartitionReducer
from engine.mapreduce.job import Aggregation, Job
from engine.mapreduce.messages import JobConfig
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.record import Record
from engine.storage.sorted_runs import SegmentRange


class Partition(Record):
    """The input of one reduce task: the data of its partition in all files of map output."""

    segments: list[SegmentRange]
    reader_arguments: dict[str, Any]
    """Keyword arguments for the `GroupReader` that merges the segments."""
    skip: tuple[int, ...]
    """Numbers of the keys to leave out, because they have crashed workers or timed out."""


class TaskOutput:
    """Base class for the ways to store the pairs of `map` and to write output files from them."""

    formats_rows = False
    """True if map tasks format the rows of the output files right away, as in a job without
    `reduce`, and buffer them until `flush`."""

    def __init__(self, config: JobConfig, job: Job) -> None:
        self.config, self.job = config, job
        self.aggregation: Any = job.reduce if isinstance(job.reduce, Aggregation) else None
        """The built-in aggregation that the job has as its `reduce`, such as `Sum()`, or None."""
        self.ranges: tuple[bytes, ...] | None = None
        """The key at which each partition begins, starting with the second partition. It is None if
        keys are not assigned to partitions by range."""
        self.skipped_keys: list[str] = []
        """Descriptions of the keys or pairs that the last `write_partition` has skipped."""

    def new_table(self, form: OutputFormat) -> tuple[GroupTable, GroupTable | MapLoop]:
        """Return an empty in-memory table, and the compiled loop that calls `map` to fill it."""
        raise NotImplementedError

    def prepare_columns(self, yielded: Iterable[Any], form: OutputFormat) -> Iterable[Any]:
        """Inspect or replace the items that `map_batch` yields, before they become pairs."""
        return yielded

    def flush(self, split: int) -> None:
        """Move the output rows that are still buffered for the split with this number into the
        worker's in-memory table."""

    def write_partition(self, partition: Partition, out: int, form: OutputFormat) -> MergedPart:
        """Write the rows of one output file to the file descriptor `out`."""
        raise NotImplementedError

    def convert(self, path: str, form: OutputFormat) -> tuple[int, int] | None:
        """Convert the file that `write_partition` has written to its final format.

        Returns its size and digest, or None if those from `write_partition` are still right.
        """
        return form.convert(self.job, path)


class GroupedOutput(TaskOutput):
    """Output of a job with `reduce`: groups the pairs by key, and calls `reduce` for each group."""

    def __init__(self, config: JobConfig, job: Job) -> None:
        super().__init__(config, job)
        if job.total_order is True:
            self.ranges = config.ranges

    def new_table(self, form: OutputFormat) -> tuple[GroupTable, GroupTable | MapLoop]:
        config = self.config
        table = GroupTable(config.partitions, config.memory, self.job.keys, self.aggregation)
        return table, table  # the table is also the loop that calls `map`

    def write_partition(self, partition: Partition, out: int, form: OutputFormat) -> MergedPart:
        reader = GroupReader(partition.segments, codec=self.job.keys, **partition.reader_arguments)
        with closing(reader):
            reducer = PartitionReducer(self.job, self.config, reader, partition.skip)
            self.skipped_keys = reducer.skipped_keys
            return reducer.write(out, form)
