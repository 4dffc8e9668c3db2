"""Cuts a job's inputs into splits, one for each map task, in the order of the inputs.

There are three kinds of splits:

* A *batch* is one or more whole files that are too small to be cut. They are not opened here.
* A *range* of bytes of a large, plain file covers the records that begin in it.
* A *chunk* is a part of the decoded data of a *stream*: a large file that can only be read from its
  beginning. Such a file is compressed, an archive, in another encoding, at a URL, or mostly one row
  group of Parquet.

The number of a stream's chunks is known only once it is decoded, so a stream gets more splits than
it is likely to need. The splits after its end are empty. If there are too few, the last one takes
all that is left.
"""

from __future__ import annotations

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.input_list import InputList
from engine.record import Record
from engine.static_typing import Any, Callable, Iterator, Sequence

SMALL_INPUT_BYTES = 16 << 20
"""An input below this size counts as small: a compiled kernel processes it in less time than
starting workers would take."""
SMALL_INPUT_FILES = 2000
"""An input counts as small, and so not worth starting workers for, only if it has fewer files than
this."""
SMALL_PACKED_BYTES, SLOW_SUFFIXES = 2 << 20, (".bz2", ".tbz2", ".xz", ".txz")
"""Files with one of the `SLOW_SUFFIXES` are slow to decompress. If their sizes add up to
`SMALL_PACKED_BYTES` or more, the job uses workers even if its input is otherwise small."""
SPLITS_PER_WORKER = 4
"""A small input is cut into at least this many map tasks for each worker, so that workers finish
together."""
SPLIT_BYTES_MIN = 64 << 10
SPLITS_MAX = 1 << 20
"""Maximum number of map tasks in a job, which the journal and the numbering of attempts impose.
With splits of 8 MB, that is 8 TB of input."""
BATCH_FILES_MAX = 1000
BATCHES_MIN = 64
"""Several small files share one map task, but only as long as the job keeps at least this many
tasks. The reason is that `map` may be slow even for a small file."""
EXPANSION_MAX, EXPANSION_MIN = 1024, 16
"""Bounds of the factor by which a compressed file is assumed to grow when it is decoded. Its
decoded size is unknown, so it gets enough map tasks for its size times that factor. Within these
bounds, the factor is chosen so that all such files together get about `STREAM_SPLITS` tasks."""
STREAM_SPLITS = 1 << 14
"""Target for the total number of splits that are reserved for files of unknown decoded size. More
are reserved if this many would not suffice for files that decode to `EXPANSION_MIN` times their
size."""
DOUBLING_CHUNKS = 8
REST = 1 << 40
"""A huge number that serves as the `end` of the last map task of a file that is read sequentially,
such as a gzip file. That task thus takes all data that the earlier tasks have left."""
VERSION = 2
"""Version of the way in which the decoded data of sequentially read files, such as gzip files, is
divided among map tasks. Raise it whenever these boundaries change, so that a resumed job with such
inputs starts over."""

Cutter = Callable[[InputFile, int], Sequence[int] | None]
"""Function that cuts a large file into byte ranges. It takes the file and the size of a split, and
returns the end offsets of the ranges, or None if the file can only be read sequentially."""


class _Group(Record):
    """Consecutive splits that come from the same files: either one batch of small files, or all
    splits of one large file."""

    first: int
    """Index of the group's first file in the job's list of inputs."""
    files: int
    size: int
    large_file: InputFile | None
    ends: Sequence[int] | None

    @property
    def is_stream(self) -> bool:
        return self.large_file is not None and self.ends is None


def split_size(total: int, wanted: int, workers: int) -> int:
    """Return how many bytes of input each map task gets, if there are `total` bytes. That is
    `wanted`, or less if the input is too small to give each worker several tasks, but at least
    `SPLIT_BYTES_MIN`."""
    share = -(-total // (SPLITS_PER_WORKER * max(workers, 1)))
    return max(SPLIT_BYTES_MIN, min(wanted, share))


def chunk_size(number: int, first: int, limit: int) -> int:
    """Return how many decoded bytes the map task with this `number`, counted within one file, gets
    of a file that is read sequentially, such as a gzip file.

    The size starts at `first`, and doubles every few tasks up to `limit`, because a small
    compressed file may hold a very large text.
    """
    return max(first, min(first << min(number // DOUBLING_CHUNKS, 20), limit))


def even_ends(size: int, step: int) -> Sequence[int]:
    """Cut `size` bytes into ranges of `step` bytes, and return their end offsets. The last range
    may be shorter."""
    return [*range(step, size, step), size]


class Splits(Sequence[tuple[Any, ...]]):
    """The sequence of a job's splits (the part of the input that each map task reads), indexed by
    task number. Each item is a tuple with the fields of `messages.Split`, and is computed on
    demand."""

    def __init__(
        self,
        inputs: InputList,
        wanted: int,
        workers: int,
        cut: Cutter,
        display_name: Callable[[str], str] = lambda path: "",
    ) -> None:
        self._inputs, self._display_name = inputs, display_name
        self._wanted = wanted
        self._step = split_size(inputs.bytes, wanted, workers)
        files = len(inputs) // max(BATCHES_MIN, SPLITS_PER_WORKER * workers)
        self._groups = list(self._find_groups(cut, min(files, BATCH_FILES_MAX)))
        self._starts = [0]
        """The task number of the first split of each entry of `_groups`. A last item gives the
        total number of splits."""
        self.streams: list[tuple[int, int]] = []
        """For each file that is read sequentially, the range [first, end) of its task numbers."""
        expansion = self._expansion()
        for group in self._groups:
            first = self._starts[-1]
            if group.is_stream:
                self._starts.append(first + 1 + group.size * expansion // self._step)
                self.streams.append((first, self._starts[-1]))
            else:
                self._starts.append(first + (len(group.ends) if group.ends else 1))
        if len(self) > SPLITS_MAX:
            raise UsageError(f"The inputs have over {SPLITS_MAX} splits: run it in several jobs.")

    def _find_groups(self, cut: Cutter, files_max: int) -> Iterator[_Group]:
        first = files = filled = 0
        for number, entry in enumerate(self._inputs):
            size = entry.identity[0]
            if files and (files >= files_max or filled + size > self._step):
                yield _Group(first, files, filled, None, None)
                first, files, filled = number, 0, 0
            if size > self._step:
                yield _Group(number, 1, size, entry, cut(entry, self._step))
                first = number + 1
            else:
                files, filled = files + 1, filled + size
        if files:
            yield _Group(first, files, filled, None, None)

    def _expansion(self) -> int:
        """Return the factor by which files that are read sequentially, such as gzip files, are
        assumed to grow when they are decoded. It decides how many map tasks they get."""
        needed = 1 + sum(group.size for group in self._groups if group.is_stream) // self._step
        least = max(1, min(EXPANSION_MIN, SPLITS_MAX // 2 // needed))
        return max(least, min(EXPANSION_MAX, STREAM_SPLITS // needed))

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, task: Any) -> Any:
        from bisect import bisect_right

        if not 0 <= task < len(self):
            raise IndexError(task)
        at = bisect_right(self._starts, task) - 1
        group, number = self._groups[at], task - self._starts[at]
        name_of = self._display_name
        if group.large_file is None:
            entries = self._inputs.between(group.first, group.first + group.files)
            files = tuple([(*entry[:3], name_of(entry.path)) for entry in entries])
            return entries[0].path, 0, group.size, entries[0].identity, "", "", files, 0
        path, identity, source, _ = group.large_file
        if group.ends is None:
            end = REST if task + 1 == self._starts[at + 1] else number + 1
            return path, number, end, identity, source, name_of(path), (), self._step
        start = group.ends[number - 1] if number else 0
        return path, start, group.ends[number], identity, source, name_of(path), (), 0

    def first_tasks(self, parts: int) -> list[int]:
        """Divide the map tasks into `parts` consecutive ranges with about equal input sizes. Return
        the task numbers at which the second, third and later ranges begin.

        The tasks of a file that is read sequentially, such as a gzip file, stay in one range, since
        its decoded size is unknown. Empty ranges at the end are left out.
        """
        total, before, firsts = sum(group.size for group in self._groups) + 1, 0, list[int]()
        for group, first in zip(self._groups, self._starts, strict=False):
            for task, start in enumerate([0, *(group.ends or ())[:-1]], first):
                firsts += [task] * ((before + start) * parts // total - len(firsts))
            before += group.size
        return firsts

    def shape(self) -> str:
        """Return a text that describes how the inputs were cut. Two runs of a job on the same files
        get the same text if and only if their splits are equal."""
        groups = [
            (group.files, list(group.ends) if group.ends else group.ends) for group in self._groups
        ]
        version = VERSION if self.streams else 1
        return repr((version, self._wanted, self._step, self._starts, groups))
