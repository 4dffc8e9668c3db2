"""Secondary sort: sorts the values of a key before `reduce`, on disk if they exceed the memory.

Values are compared by the encoding of their sort keys, so their order does not depend on whether
they fit into memory. Both sorts are stable.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

from engine.errors import DamagedData
from engine.kernels.count_merge import DamagedBlock
from engine.kernels.shuffle import GroupReader, GroupTable, merge_to_section, sort_key
from engine.mapreduce.job import Job, Pair
from engine.mapreduce.loading.job_errors import JOB_EXCEPTIONS, MethodFailed
from engine.mapreduce.messages import JobConfig
from engine.storage.external_merge import MultiPassMerge, open_temp_file
from engine.storage.sorted_runs import SegmentRange

MEMORY_DIVISOR = 4
"""Divisor that limits the memory for sorting the values of one key: with 4, the sort may use a
quarter of a worker's memory. The rest is for merging the run files."""


class ValueSorter:
    """Sorts the values of one key after another for `Job.secondary_sort`.

    Values that had to be sorted on disk can only be read until the next call of `sort`.
    """

    def __init__(self, job: Job, config: JobConfig) -> None:
        function = job.secondary_sort
        self._encode: Callable[[Any], bytes] = sort_key
        if callable(function):
            self._encode = lambda value: sort_key(function(value))
        self._folder, self._memory = config.scratch, config.memory // MEMORY_DIVISOR
        self._arguments: dict[str, Any] = {"job": 0, "partition": 0, "memory": self._memory}
        self._files = ExitStack()
        self._reader: GroupReader | None = None

    def sort(self, values: Sequence[Any]) -> Sequence[Any]:
        """Return the values in order. Raises MethodFailed, DamagedData and OSError."""
        if type(values) is not list:
            return self._sort_on_disk(values)
        try:
            values.sort(key=self._encode)
        except JOB_EXCEPTIONS as error:
            raise MethodFailed("secondary_sort") from error
        return values

    def check(self) -> None:
        """If an error has interrupted the reading of values that were sorted on disk, raise it:
        DamagedData or OSError."""
        if self._reader is not None:
            with self._own_damage():
                self._reader.check()

    def close(self) -> None:
        """Delete the temporary files that hold the last key's values, if those were sorted on
        disk."""
        self._reader = None
        self._files.close()

    def _sort_on_disk(self, values: Iterable[Any]) -> Sequence[Any]:
        """Sort values that do not fit into memory by an external merge sort. The result stays in a
        temporary file, and can be iterated several times."""
        self.close()
        merge = partial(merge_to_section, task=0, attempt=0, **self._arguments)
        with ExitStack() as files:
            segments = self._spill(self._with_sort_keys(values), files)
            with (
                self._own_damage(),
                MultiPassMerge(segments, merge, memory=self._memory, folder=self._folder) as few,
                closing(GroupReader(few.segments, codec="bytes", **self._arguments)) as groups,
            ):
                pairs = ((b"", value) for _, equal in groups for value in equal)
                fd, offset, length = self._spill(pairs, self._files)[-1]
                whole = [(fd, 0, offset + length)]  # the segments have one key and no gaps
                self._reader = GroupReader(whole, codec="bytes", **self._arguments)
                self._files.callback(self._reader.close)
                return next(self._reader)[1]

    def _with_sort_keys(self, values: Iterable[Any]) -> Iterator[Pair]:
        for value in values:
            try:
                key = self._encode(value)
            except JOB_EXCEPTIONS as error:
                raise MethodFailed("secondary_sort") from error
            yield key, value

    def _spill(self, pairs: Iterable[Pair], files: ExitStack) -> list[SegmentRange]:
        """Write pairs to a new temporary file, as sorted segments that each fit into memory."""
        fd = open_temp_file(self._folder)
        files.callback(os.close, fd)
        table = GroupTable(1, self._memory, "bytes")
        segments: list[SegmentRange] = []

        def write_segment() -> None:
            end = sum(segments[-1][1:]) if segments else 0
            ((offset, length, _),) = table.write_section(fd, end, 0, 0, 0)
            segments.append((fd, offset, length))

        for key, value in pairs:
            table.add(key, value)
            if table.full:
                write_segment()
        if table.keys:
            write_segment()
        return segments

    @contextmanager
    def _own_damage(self) -> Iterator[None]:
        """Context that turns a DamagedBlock into a DamagedData error that names the sort's
        temporary file. Otherwise the damage would be blamed on a file of map output."""
        try:
            yield
        except DamagedBlock as error:
            name = f"a file of the secondary sort in {self._folder}"
            raise DamagedData(name, error.offset, error.reason) from None
