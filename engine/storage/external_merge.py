"""External merge: merges more sorted segments than fit in memory, in several passes."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from engine.errors import DamagedData
from engine.kernels.count_merge import DamagedBlock
from engine.storage.sorted_runs import BLOCK_BYTES, HEADER_BYTES, SegmentRange

Merge = Callable[[Sequence[SegmentRange], int, int], tuple[int, int, int]]
"""Function that merges segments into one, given the segments, an output descriptor and an offset.
It returns (offset, length, records). It is a compiled `merge_to_section` with its other arguments
bound."""

_WINDOW_BYTES = 2 * HEADER_BYTES + BLOCK_BYTES
_LAST_KEY_BYTES = 4 << 10
_OUTPUT_BYTES = 1 << 20


def fan_in(memory: int) -> int:
    """Return how many sorted segments can be merged at once in `memory` bytes; at least 2.

    Each segment needs a buffer for one block and for its last key, assuming that no record is huge.
    The output needs a megabyte.
    """
    return max(2, (memory - _OUTPUT_BYTES) // (_WINDOW_BYTES + _LAST_KEY_BYTES))


def plan_merge(count: int, width: int) -> list[tuple[int, int]]:
    """Plan one pass that reduces `count` segments to `width`, the number that can be merged at
    once. Return index ranges [start, end); the segments of each range become one.

    A range with a single segment is not rewritten, so the pass rewrites no more than necessary. If
    one pass is not enough (`count` > `width` squared), every range but possibly the last has
    `width` segments.
    """
    assert width >= 2, width
    ranges: list[tuple[int, int]] = []
    start = 0
    while start < count:
        excess = len(ranges) + (count - start) - width
        size = min(width, max(excess, 0) + 1, count - start)
        ranges.append((start, start + size))
        start += size
    return ranges


class MultiPassMerge:
    """External merge that reduces sorted segments until they are few enough to be merged at once.
    Its passes write temporary files in `folder`.

    Use it as a context manager, and merge its `segments`, in their order, inside the block. If a
    DamagedBlock is raised in the block or in a pass, its `segment` is translated to an index into
    the original list. Damage to a temporary file is raised as DamagedData instead.
    """

    def __init__(
        self, segments: Sequence[SegmentRange], merge: Merge, *, memory: int, folder: str
    ) -> None:
        """Run the passes. Raises OSError, and any exception of `merge`."""
        self.segments = list(segments)
        self._origins = list(range(len(self.segments)))
        self._merge, self._folder = merge, folder
        self._files: set[int] = set()
        width = fan_in(memory)
        try:
            while len(self.segments) > width:
                self._run_pass(width)
        except BaseException:
            self.close()
            raise

    def _run_pass(self, width: int) -> None:
        out = open_temp_file(self._folder)
        self._files.add(out)
        segments, origins, position = [], [], 0
        for start, end in plan_merge(len(self.segments), width):
            if end - start == 1:
                segments.append(self.segments[start])
                origins.append(self._origins[start])
                continue
            try:
                offset, length, _records = self._merge(self.segments[start:end], out, position)
            except DamagedBlock as damage:
                raise self._translate(damage, start) from None
            segments.append((out, offset, length))
            origins.append(-1)
            position += length
        self.segments, self._origins = segments, origins
        for fd in self._files - {segment[0] for segment in segments}:
            os.close(fd)
            self._files.remove(fd)

    def _translate(self, damage: DamagedBlock, start: int = 0) -> DamagedBlock | DamagedData:
        origin = self._origins[start + damage.segment]
        if origin < 0:
            name = f"a file of an intermediate merge in {self._folder}"
            return DamagedData(name, damage.offset, damage.reason)
        return DamagedBlock(origin, damage.offset, damage.reason)

    def close(self) -> None:
        """Close the temporary files. A second call does nothing."""
        while self._files:
            os.close(self._files.pop())

    def __enter__(self) -> MultiPassMerge:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
        if isinstance(error, DamagedBlock):
            raise self._translate(error) from None


def open_temp_file(folder: str) -> int:
    """Create an unlinked file in `folder`, which disappears when it is closed. Raises OSError."""
    path = os.path.join(folder, f".merge.{os.getpid()}.{os.urandom(8).hex()}")
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    os.unlink(path)
    return fd
