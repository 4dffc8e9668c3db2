"""Reduce side of the shuffle: opens one partition of all runs, and merges them in passes if
necessary.

Two limits apply to this external merge. Memory: `engine.storage.external_merge.MultiPassMerge`
merges in several passes. Open files: if there are more runs than file descriptors, they are opened
one group at a time, and each group is merged into one segment of a temporary file, which needs one
descriptor for all groups. The runs of a group are consecutive in the order of the input, so values
keep that order.

The indexes of the runs cover every partition, so they are read once per worker and cached.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager

from engine.errors import DamagedData, reduce_exception
from engine.kernels.count_merge import DamagedBlock
from engine.mapreduce.messages import NO_RUN, JobConfig, Reduce
from engine.record import Record
from engine.storage.external_merge import Merge, MultiPassMerge, open_temp_file
from engine.storage.sorted_runs import SegmentRange, open_run

DESCRIPTORS_RESERVED = 64
"""Number of file descriptors that are not used for run files, but left for a worker's sockets,
progress page and outputs, and for the files of the job's code."""
RUNS_OPEN_MAX = 4096
"""Maximum number of run files that are open at once. With more, an extra merge pass costs less than
opening all of them."""
INDEX_CACHE_BYTES = 16 << 20
"""Memory for the cached indexes of run files in one worker. It is enough for 2 million segments."""

RunFile = tuple[int, str, int, int]
"""A sorted file of map output as a `Reduce` message names it: (number, path, size, digest)."""


class DamagedRun(Exception):
    """Error for a run file that is missing or damaged. `number` identifies the run, or is `NO_RUN`
    for a temporary file of the merge."""

    __reduce__ = reduce_exception

    def __init__(self, number: int, text: str) -> None:
        super().__init__(text)
        self.number = number


class _RunSegment(Record):
    """A byte range in a file of map output that holds sorted data of one partition. The file has
    one such range for each time that the worker spilled its memory to it."""

    task: int
    run: RunFile
    offset: int
    length: int


_Group = list[_RunSegment]
"""Segments that are merged together, from few enough run files that all can be open at once."""


class _RunIndex(Record):
    """Compact index of a run file, which locates each partition in each of its sorted sections.
    Only end offsets are stored, since each range begins where the one before ends."""

    tasks: tuple[int, ...]
    ends: array[int]
    """End offset of every partition of every section."""
    identity: tuple[int, int]
    """Inode and time of last change that the file had when its index was verified. If they differ
    later, the index is read again."""


class ShuffleReader:
    """Reduce side of the shuffle: finds, opens and merges the segments of one partition after
    another.

    It caches the indexes of runs.
    """

    def __init__(self, config: JobConfig) -> None:
        self._job, self._partitions = config.job, config.partitions
        self._memory, self._folder = config.memory, config.scratch
        self._index_cache: dict[RunFile, _RunIndex] = {}

    def merged_segments(
        self, task: Reduce, merge: Merge
    ) -> AbstractContextManager[list[SegmentRange]]:
        """Return a context that yields the partition's data from all run files, as sorted segments
        in the order of the input.

        If there are too many segments for one merge, they are first merged into fewer. Raises
        OSError and DamagedRun; a DamagedBlock inside the `with` block becomes a DamagedRun too.
        """
        run_segments = self._find_segments(task)
        groups = list(_group_by_run(run_segments, open_runs_max()))
        if len(groups) > 1:
            return self._merge_groups(groups, merge)
        return self._open_segments(run_segments, merge)

    def _find_segments(self, task: Reduce) -> _Group:
        """Return the partition's segments that are not empty, in the order of the input."""
        for run in self._index_cache.keys() - set(task.runs):
            del self._index_cache[run]
        run_segments: list[_RunSegment] = []
        for run in task.runs:
            run_segments += self._segments_of(run, self._get_index(run), task.partition)
        # A split has several sections if the table was full within it. They keep their order.
        run_segments.sort(key=lambda segment: segment.task)
        return run_segments

    def _segments_of(self, run: RunFile, index: _RunIndex, partition: int) -> Iterator[_RunSegment]:
        for section, task in enumerate(index.tasks):
            at = section * self._partitions + partition
            start = index.ends[at - 1] if at else 0
            if start < index.ends[at]:
                yield _RunSegment(task, run, start, index.ends[at] - start)

    def _get_index(self, run: RunFile) -> _RunIndex:
        # Blocks do not show to which run they belong, so a replaced file is verified again.
        identity = _identity_of(run[1])
        if run not in self._index_cache or self._index_cache[run].identity != identity:
            self._index_cache.pop(run, None)
            index = self._read_index(run, identity)
            cached = sum(len(other.ends) for other in self._index_cache.values())
            if (cached + len(index.ends)) * index.ends.itemsize > INDEX_CACHE_BYTES:
                return index
            self._index_cache[run] = index
        return self._index_cache[run]

    def _read_index(self, run: RunFile, identity: tuple[int, int]) -> _RunIndex:
        number, path, size, digest = run
        try:
            with open_run(
                path, job=self._job, partitions=self._partitions, size=size, digest=digest
            ) as found:
                ends = array("Q")
                for section in found.sections:
                    ends.extend(offset + length for offset, length, _ in section.segments)
                return _RunIndex(tuple(section.task for section in found.sections), ends, identity)
        except DamagedData as error:
            raise DamagedRun(number, str(error)) from error

    @contextmanager
    def _merge_groups(self, groups: list[_Group], merge: Merge) -> Iterator[list[SegmentRange]]:
        """Context that merges each group of segments into one segment of a temporary file, and
        yields these. It is used if not all run files can be open at once."""
        out = open_temp_file(self._folder)
        try:
            whole: list[SegmentRange] = []
            position = 0
            for group in groups:
                with self._open_segments(group, merge) as segments:
                    offset, length, _records = merge(segments, out, position)
                whole.append((out, offset, length))
                position += length
            own: RunFile = (NO_RUN, f"a file of an intermediate merge in {self._folder}", 0, 0)
            with self._merge_in_passes(whole, [own] * len(whole), merge) as segments:
                yield segments
        finally:
            os.close(out)

    @contextmanager
    def _open_segments(self, group: _Group, merge: Merge) -> Iterator[list[SegmentRange]]:
        with ExitStack() as stack:
            fds: dict[RunFile, int] = {}
            for run in {segment.run: None for segment in group}:
                fds[run] = _open_file(run)
                stack.callback(os.close, fds[run])
            runs = [segment.run for segment in group]
            segments = [(fds[part.run], part.offset, part.length) for part in group]
            yield stack.enter_context(self._merge_in_passes(segments, runs, merge))

    @contextmanager
    def _merge_in_passes(
        self, segments: list[SegmentRange], runs: Sequence[RunFile], merge: Merge
    ) -> Iterator[list[SegmentRange]]:
        """Context that merges segments in passes until few enough remain for one merge in memory,
        and yields those. A damaged block raises DamagedRun with the number of its run."""
        try:
            with MultiPassMerge(segments, merge, memory=self._memory, folder=self._folder) as few:
                yield few.segments
        except DamagedBlock as error:
            number, path = runs[error.segment][:2]
            raise DamagedRun(number, str(DamagedData(path, error.offset, error.reason))) from error
        except DamagedData as error:
            raise DamagedRun(NO_RUN, str(error)) from error


def _identity_of(path: str) -> tuple[int, int]:
    """Return inode and time of the last change of a file; zeros if it is missing."""
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return 0, 0
    return found.st_ino, found.st_ctime_ns


def _open_file(run: RunFile) -> int:
    number, path = run[:2]
    try:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError as error:
        raise DamagedRun(number, str(DamagedData(path, 0, "the file is missing"))) from error


def _group_by_run(run_segments: _Group, limit: int) -> Iterator[_Group]:
    """Yield the sorted byte ranges `run_segments` in consecutive groups, each of which comes from
    at most `limit` files."""
    group: _Group = []
    runs: set[RunFile] = set()
    for segment in run_segments:
        if segment.run not in runs and len(runs) == limit:
            yield group
            group, runs = [], set()
        group.append(segment)
        runs.add(segment.run)
    if group:
        yield group


def open_runs_max() -> int:
    """Return the number of files of map output that a reduce task may have open at one time."""
    import resource

    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if soft == resource.RLIM_INFINITY:
        return RUNS_OPEN_MAX
    return max(2, min(soft - DESCRIPTORS_RESERVED, RUNS_OPEN_MAX))
