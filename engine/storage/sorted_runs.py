"""Sorted run files: the output of map tasks and input of reduce tasks, for the shuffle.

Records are sorted by (partition, key), and verified before use.

Grammar, version 1, little-endian::

    run      = section* index trailer
    section  = segment{R}                    one per partition, in order; written by a kernel
    segment  = block*                        keys ascend bytewise through a segment
    block    = header payload                at most 64 KiB unless one record is larger
    header   = magic:u32 "ENBL"  version:u16  kind:u16  job:u64  task:u32  attempt:u32
               partition:u32  records:u32  keys:u32  payload:u32  crc:u32  zero:u32     (48 bytes)
    payload  = counts | groups               by kind
    counts   = (length:uvarint key count:uvarint)*                                kind 1
    groups   = key_length:u32{records} value_length:u32{records} key* values*      kind 2
               keys: their bytes together; values: one msgpack array a record. A key whose values
               are many is several records in a row.
    index    = msgpack [1, kind, job, partitions, [[task, [[offset, length, records]{R}]]*]]
    trailer  = index_offset:u64 index_length:u32 index_crc:u32 magic:u64 "ENRUNEND"  (24 bytes)

`keys` in the header is the length of all keys of a kind 2 block (0 for kind 1); `payload` the
length of the payload; `crc` the CRC32C of header (with crc = 0) and payload. `task` is the first
split of the section, `attempt` the attempt that wrote it. uvarint is LEB128. No key of kind 1 is
empty. A segment without records has no blocks; segments follow one another without gaps.

A section is the output of one in-memory table: a worker that runs out of memory spills several. The
sections of a Python job each cover consecutive splits, so that reducing them in order of `task`
gives values in the order of the input, whichever worker read which split.

A count of words and their documents is of kind 1 too. A word has up to three kinds of keys, which
are neighbours, since words have no byte below 0x20. Its occurrences are the sum of all counts::

    [group 09] word                 number of the documents that were read whole, and have the word
    [group 09] word 01              further occurrences
    [group 09] word 02 identifier   further occurrences; the key stands for one document, of which
                                    several sections may have a part

A small group may have all its words in one key instead, which saves the merge most of its work::

    group 09 03 (length:uvarint word occurrences:uvarint documents:uvarint)*      words ascend

Runs are not fsynced (they can be written again); checksums detect a damaged or missing one.

A worked example, the bytes of a run of job 7 with one partition and one section, of task 3, that
counts `a` once and `bc` 300 times (numbers in hexadecimal)::

    45 4e 42 4c                                           magic
    01 00 01 00                                           version 1, kind 1
    07 00 00 00 00 00 00 00                               job 7
    03 00 00 00 00 00 00 00 00 00 00 00                   task 3, attempt 0, partition 0
    02 00 00 00 00 00 00 00 08 00 00 00                   records 2, keys 0, payload 8
    a7 4d 12 2e 00 00 00 00                               crc, zero
    01 61 01                                              "a" 1
    02 62 63 ac 02                                        "bc" 300
    95 01 01 07 01 91 92 03 91 93 00 38 02                index [1, 1, 7, 1, [[3, [[0, 56, 2]]]]]
    38 00 00 00 00 00 00 00                               it begins at 56
    0d 00 00 00 55 fe f9 35                               its length, its crc
    45 4e 52 55 4e 45 4e 44                               magic
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Sequence

import msgpack  # type: ignore[import-untyped]

from engine.errors import DamagedData
from engine.kernels.checksum import crc32c
from engine.record import Record
from engine.storage.files import OpenFile, read_at, unlink_if_exists, write_at

VERSION = 1
COUNTS, GROUPS = 1, 2

BLOCK_BYTES = 64 << 10
HEADER_BYTES = 48
INDEX_BYTES_MAX = 256 << 20

_TRAILER = struct.Struct("<QII8s")
_MAGIC = b"ENRUNEND"

SegmentRange = tuple[int, int, int]
"""Location of a sorted segment in a run file, in the form that the compiled merge takes: (file
descriptor, offset, length)."""


class Section(Record):
    """Part of a run file that one in-memory table of map output was written to. It has a sorted
    segment for each partition."""

    task: int
    segments: tuple[tuple[int, int, int], ...]
    """(offset, length, records) of each partition."""


class RunInfo(Record):
    """Description of a finished run file (sorted map output), as its writer reports it."""

    path: str
    size: int
    digest: int
    """CRC32C of the file's index. The index lists the position and length of every segment in the
    file."""
    records: int
    sections: int


# --- writing -------------------------------------------------------------------------------------


class RunWriter:
    """Writer of a run file (sorted map output). Compiled code writes the sections through `fd`;
    this class adds the index and the trailer."""

    def __init__(self, path: str, kind: int, job: int, partitions: int) -> None:
        """Create the file. Raises FileExistsError and other OSErrors."""
        assert kind in (COUNTS, GROUPS), kind
        self.path, self.kind, self.job, self.partitions = path, kind, job, partitions
        self.position = 0
        """Offset of the next section."""
        self._sections: list[Section] = []
        self.fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)

    def add_section(self, task: int, segments: Iterable[tuple[int, int, int]]) -> None:
        """Register a section that compiled code has just written at `position`. `segments` has
        (offset, length, records) for each partition."""
        section = Section(task, tuple(segments))
        assert len(section.segments) == self.partitions, (len(section.segments), self.partitions)
        for offset, length, _records in section.segments:
            assert offset == self.position, (offset, self.position)
            self.position += length
        self._sections.append(section)

    def partition_bytes(self) -> tuple[int, ...]:
        """Return the size of each partition in all sections together."""
        rows = ([length for _, length, _ in section.segments] for section in self._sections)
        return tuple(map(sum, zip(*rows, strict=True)))

    def close(self) -> RunInfo:
        """Write the index and the trailer, and close the file. It is not synced, because a lost run
        can be produced again. Raises OSError."""
        sections = [[section.task, section.segments] for section in self._sections]
        index = msgpack.packb([VERSION, self.kind, self.job, self.partitions, sections])
        digest = crc32c(index)
        end = index + _TRAILER.pack(self.position, len(index), digest, _MAGIC)
        write_at(self.fd, end, self.position)
        os.close(self.fd)
        records = sum(segment[2] for section in self._sections for segment in section.segments)
        size = self.position + len(end)
        return RunInfo(self.path, size, digest, records, len(self._sections))

    def abandon(self) -> None:
        """Close and unlink the file; it may be missing already."""
        os.close(self.fd)
        unlink_if_exists(self.path)


# --- reading -------------------------------------------------------------------------------------


class RunReader(OpenFile):
    """An open run file (sorted map output) whose index has been verified. Its blocks are verified
    by the compiled code that reads them."""

    def __init__(self, path: str, fd: int, kind: int, sections: tuple[Section, ...]) -> None:
        super().__init__(fd)
        self.path, self.kind, self.sections = path, kind, sections


def open_run(
    path: str, *, job: int, partitions: int, size: int | None = None, digest: int | None = None
) -> RunReader:
    """Open a run and verify trailer and index; `size` and `digest` are those that its writer
    reported.

    Raises DamagedData if the file is missing, or not exactly a run of this job; OSError.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise DamagedData(path, 0, "the file is missing") from None
    try:
        index, start = _read_index(path, fd, size, digest)
        kind, sections = _parse_index(path, index, start, job, partitions)
    except BaseException:
        os.close(fd)
        raise
    return RunReader(path, fd, kind, sections)


def _read_index(path: str, fd: int, size: int | None, digest: int | None) -> tuple[bytes, int]:
    """Read and verify the index at the end of a run file. Return its bytes and its offset. Raises
    DamagedData."""
    actual = os.fstat(fd).st_size
    if size is not None and size != actual:
        raise DamagedData(path, min(size, actual), f"{actual} bytes long instead of {size}")
    end = actual - _TRAILER.size
    if end < 0:
        raise DamagedData(path, actual, "too short for a run")
    start, length, crc, magic = _TRAILER.unpack(_read(path, fd, end, _TRAILER.size))
    if magic != _MAGIC:
        raise DamagedData(path, end, "no trailer")
    if start + length != end or length > INDEX_BYTES_MAX:
        raise DamagedData(path, end, "the trailer points elsewhere")
    index = _read(path, fd, start, length)
    if crc32c(index) != crc:
        raise DamagedData(path, start, "the checksum of the index differs")
    if digest is not None and digest != crc:
        raise DamagedData(path, start, "not the run that was reported")
    return index, start


def _read(path: str, fd: int, offset: int, size: int) -> bytes:
    data = read_at(fd, size, offset)
    if len(data) < size:
        raise DamagedData(path, offset + len(data), "the file ends too soon")
    return data


def _parse_index(
    path: str, index: bytes, start: int, job: int, partitions: int
) -> tuple[int, tuple[Section, ...]]:
    """Decode the index of a run file, and return (kind, sections). Raises DamagedData unless every
    byte before `start` belongs to exactly one segment."""
    try:
        version, kind, its_job, its_partitions, listed = msgpack.unpackb(
            index, use_list=False, max_str_len=0, max_bin_len=0, max_map_len=0, max_ext_len=0
        )
        sections = tuple(Section(task, segments) for task, segments in listed)
        shapes = {len(section.segments) for section in sections}
        numbers = [n for section in sections for segment in section.segments for n in segment]
        triples = {len(segment) for section in sections for segment in section.segments}
        tasks = [section.task for section in sections]
    except (ValueError, TypeError) as error:
        raise DamagedData(path, start, f"the index is malformed: {error}") from None
    if version != VERSION or kind not in (COUNTS, GROUPS):
        raise DamagedData(path, start, f"version {version} and kind {kind} are unknown")
    if its_job != job:
        raise DamagedData(path, start, f"a run of job {its_job} instead of {job}")
    if its_partitions != partitions or shapes - {partitions} or triples - {3}:
        raise DamagedData(path, start, f"not a run of {partitions} partitions")
    if any(type(n) is not int or n < 0 for n in [*numbers, *tasks]):
        raise DamagedData(path, start, "the index is malformed: not a number")
    _check_bounds(path, sections, start)
    return kind, sections


def _check_bounds(path: str, sections: Sequence[Section], end: int) -> None:
    position = 0
    for section in sections:
        for offset, length, records in section.segments:
            if offset != position or (length == 0) != (records == 0):
                raise DamagedData(path, position, "the index names other segments")
            position += length
    if position != end:
        raise DamagedData(path, min(position, end), "segments and index do not meet")
