"""Files of the write-ahead log: its segments, and a pool of spare ones.

A segment that grows costs a sync of its size each time (190 µs against 120), so segments are
filled with zeros in advance, in small steps that are synced one by one: a burst of zeros would
delay every other sync for a tenth of a second. Segments that are no longer needed are recycled.

A log begins with small segments, and each is twice as large as the last one, up to a limit. So a
store with few writes takes little space. On a disk with little free space they stay small.

The file `opening` is the first segment of a starting process, and `spare-*` becomes the next one.
"""

from __future__ import annotations

import errno

from engine.errors import EngineError
from engine.record import Record
from engine.storage.files import is_disk_full
from engine.storage.filesystem import Directory, File
from engine.storage.log_format import (
    HEADER_BYTES,
    SegmentHeader,
    crc_seed,
    first_record_position,
    make_position,
    parse_header,
    parse_segment_name,
    segment_name,
)

SPARE = "spare-"
OPENING = "opening"
ZEROS = bytes(1 << 18)


class WalConfig(Record):
    """Sizes in bytes. Segments grow to `segment_bytes`. `spare_segments` are kept ready, filled in
    steps of `step_bytes`."""

    segment_bytes: int = 64 << 20
    spare_segments: int = 1
    cache_bytes: int = 64 << 20
    step_bytes: int = 256 << 10


class DiskFull(EngineError, OSError):
    """The disk is full: nothing was written, and earlier data is unchanged."""

    def __init__(self, what: str) -> None:
        OSError.__init__(self, errno.ENOSPC, what)

    def __str__(self) -> str:
        return str(self.strerror)


def full_disk_error(error: OSError, what: str) -> OSError:
    """Return DiskFull, which says that there is no space `what`, if that is the reason of an error;
    otherwise the error itself."""
    return DiskFull(f"no space {what}: free some") if is_disk_full(error) else error


class Segment:
    """An open segment; `header` is None if neither copy of it verifies."""

    __slots__ = ("file", "header", "limit", "number", "seed", "size")

    def __init__(self, number: int, file: File, header: SegmentHeader | None, size: int) -> None:
        self.number, self.file, self.header, self.size = number, file, header, size
        self.seed = crc_seed(header.salt) if header is not None else 0
        self.limit = make_position(number, size - HEADER_BYTES)
        """The last record must not reach beyond this position."""

    @property
    def name(self) -> str:
        return segment_name(self.number)

    @property
    def start(self) -> int:
        """Return the position of its first record."""
        return first_record_position(self.number)


def record_capacity(size: int) -> int:
    """Return the bytes of records that a segment of this size takes."""
    return max(0, size - 2 * HEADER_BYTES)


def open_segments(directory: Directory) -> list[Segment]:
    """Open all segments, by number. Raises RefusedError for one of another version, OSError."""
    segments: list[Segment] = []
    try:
        for name in directory.names():
            number = parse_segment_name(name)
            if number is None:
                continue
            file = directory.open(name)
            size = file.size()
            segments.append(Segment(number, file, None, size))
            ends = file.read(0, HEADER_BYTES)
            if size >= 2 * HEADER_BYTES:
                ends += file.read(size - HEADER_BYTES, HEADER_BYTES)
            header = parse_header(ends, name, number)
            segments[-1] = Segment(number, file, header, size)
    except BaseException:
        close_all(segments)
        raise
    return segments


def close_all(segments: list[Segment]) -> None:
    for segment in segments:
        segment.file.close()


SMALL_SEGMENT: int = 1 << 20
"""Size of a segment that is created while an append waits for it."""
FIRST_SPARE: int = 4 << 20
SPARE_MIN: int = 2 << 20
FREE_SPACE_SHARE = 16
"""A spare above `SPARE_MIN` takes at most this fraction of the free space."""


def opening_segment_size(size: int, segment_bytes: int, more: int) -> int:
    """Return the size of the segment that an open begins, with `size` bytes of records and space
    for more."""
    size_with_room = size + 2 * HEADER_BYTES + min(segment_bytes, SMALL_SEGMENT)
    fits_segment = record_capacity(segment_bytes) >= size + more
    return min(segment_bytes, size_with_room) if fits_segment else size_with_room


def rewrite(segment: Segment, begin: int, end: int) -> None:
    """Write the bytes from `begin` to `end` again, zeros after them, and the second header. This
    needs no disk space. Raises OSError."""
    file, last = segment.file, segment.size - HEADER_BYTES
    for offset in range(begin, end, len(ZEROS)):
        file.write(offset, [file.read(offset, min(len(ZEROS), end - offset))])
    write_zeros(file, end, last)
    file.write(last, [file.read(last, HEADER_BYTES)])


def create_filled_file(directory: Directory, name: str, size: int) -> File:
    """Create a file full of zeros. Raises OSError, and then there is no file."""
    file = directory.create(name)
    try:
        write_zeros(file, 0, size)
    except OSError:
        file.close()
        directory.remove(name)
        raise
    return file


class SegmentPool:
    """Preallocated files, of zeros or obsolete records, that are used as the next segments."""

    def __init__(self, directory: Directory, settings: WalConfig) -> None:
        """Take all existing spare files as ready, until `sort_out`. Raises OSError."""
        self.directory, self._size_max = directory, settings.segment_bytes
        self.size = min(FIRST_SPARE, self._size_max)
        """Size of the next spare."""
        self.target, self.step = settings.spare_segments, settings.step_bytes
        self.recycled_bytes = 0
        """Size of the obsolete segments that are kept beyond the target."""
        self.disk_sharers = 1
        """Number of logs that share the free space of the disk."""
        self.ready: list[tuple[str, File, int]] = []
        """(name, file, size), in order of use."""
        self._filling: tuple[str, File, int] | None = None
        self._next = 0
        for name in directory.names():
            if name.startswith(SPARE):
                file = directory.open(name)
                self.ready.append((name, file, file.size()))
                self._next = max(self._next, int(name.removeprefix(SPARE)) + 1)

    def sort_out(self) -> None:
        """Keep only the spares that a new log would create. Not for a full disk, where they may
        hold the last space for votes. Raises OSError."""
        found, self.ready = self.ready, []
        for spare in found:
            self._adopt(*spare)

    def _adopt(self, name: str, file: File, size: int) -> None:
        if size == self.size and self._accepts_more:
            self.ready.append((name, file, size))
        elif size < self.size and self._filling is None and len(self.ready) < self.target:
            self._filling = (name, file, size)
        else:
            file.close()
            self.directory.remove(name)

    @property
    def _accepts_more(self) -> bool:
        """Return whether a segment can be recycled: one more than the target is kept, or up to
        `recycled_bytes`, which saves writing zeros."""
        size = len(self.ready) * self.size
        is_wanted = size < self.recycled_bytes and self._may_take(size)
        return self.target > 0 and (self.target >= len(self.ready) or is_wanted)

    @property
    def missing(self) -> int:
        """Return the number of spares to create. Smaller emergency ones do not count as spares."""
        return self.target - sum(size >= self.size for _, _, size in self.ready)

    def free_bytes(self, head: int) -> int:
        """Return the bytes of records that the ready ones take, if each begins with `head`
        bytes."""
        return sum([max(0, record_capacity(size) - head) for _, _, size in self.ready])

    def _new_name(self) -> str:
        self._next += 1
        return f"{SPARE}{self._next - 1:08d}"

    def create_ready(self, size: int) -> None:
        """Create a spare at once. Raises DiskFull, OSError."""
        name = self._new_name()
        try:
            file = create_filled_file(self.directory, name, size)
        except OSError as error:
            raise full_disk_error(error, f"for {size} bytes of log") from None
        self.ready.append((name, file, size))

    def ensure_space(self, head: int, size: int, rest: int, reserve: int) -> None:
        """Create the segments that are missing for records of `size` bytes and for a reserve. The
        active segment has `rest` bytes left, less than 0 if the records do not fit. Segments begin
        with `head` bytes. Raises DiskFull, OSError."""
        size_min, needed = min(self.size, SMALL_SEGMENT), 2 * HEADER_BYTES + head + size
        if reserve and rest < reserve:
            free = self.free_bytes(head) + (rest if rest >= 0 else -size)
            if free < reserve:
                self.create_ready(max(size_min, needed + reserve))
        if rest < 0 and not self.has_room_for(head + size):
            self.create_ready(max(size_min, needed))

    def take(self, size: int) -> tuple[str, File, int] | None:
        """Remove and return the first spare that holds `size` bytes of records; None if there is
        none."""
        for index, spare in enumerate(self.ready):
            if record_capacity(spare[2]) >= size:
                if spare[2] >= self.size and self._may_take(2 * self.size):
                    self.size = min(2 * self.size, self._size_max)
                return self.ready.pop(index)
        return None

    def _may_take(self, size: int) -> bool:
        """Return whether a spare of this size leaves enough of the disk to other files."""
        needed = FREE_SPACE_SHARE * self.disk_sharers * size
        return size <= SPARE_MIN or needed <= self.directory.free_bytes()

    def has_room_for(self, size: int) -> bool:
        """Return whether `take` would find a spare."""
        return any(record_capacity(spare[2]) >= size for spare in self.ready)

    def next_fill(self) -> tuple[str, File, int] | None:
        """Return the spare to fill in the next step: (name, file, bytes done). None on a full disk.
        Raises OSError."""
        if self._filling is None:
            while not self._may_take(self.size):
                self.size = max(self.size // 2, SPARE_MIN)
            name = self._new_name()
            try:
                self._filling = (name, self.directory.create(name), 0)
            except OSError as error:
                if is_disk_full(error):
                    return None
                raise
        return self._filling

    def shrink(self, needed: int) -> None:
        """Free the disk space of all spares but one that holds `needed` bytes of records, or, if
        none are needed, a small one, which is needed to open a log. Raises OSError."""
        kept = [spare for spare in self.ready if 0 < needed <= record_capacity(spare[2])][:1]
        if needed and not kept:
            kept = self.ready  # only together do they hold that much
        removed = [spare for spare in self.ready if spare not in kept]
        if self._filling is not None:
            removed = [*removed, self._filling]
        self.ready, self._filling = kept, None
        for name, file, _ in removed:
            file.close()
            self.directory.remove(name)
        if not kept:
            try:
                self.create_ready(min(self.size, SMALL_SEGMENT))
            except DiskFull:
                pass  # another program has used the space

    def fill_step(self, name: str, file: File, done: int) -> int:
        """Fill and sync the next step of a spare. Return the bytes done so far, 0 if there is no
        space. Raises OSError."""
        end = min(done + self.step, self.size)
        try:
            write_zeros(file, done, end)
            file.sync()
        except OSError as error:
            if is_disk_full(error):
                return 0
            raise
        return end

    def record_step(self, name: str, file: File, done: int) -> None:
        """Record that a step is done."""
        if done < self.size:
            self._filling = (name, file, done)
        else:
            self._filling = None
            self.ready.append((name, file, done))

    def recycle(self, segment: Segment) -> bool:
        """Take a segment that is no longer needed, if it is useful as a spare. Raises OSError."""
        if segment.size != self.size or not self._accepts_more:
            return False
        name = self._new_name()
        self.directory.rename(segment.name, name)
        self.ready.append((name, segment.file, segment.size))
        return True

    def remove(self, segment: Segment) -> None:
        """Remove a segment that was not recycled. Raises OSError."""
        segment.file.close()
        self.directory.remove(segment.name)

    def close(self) -> None:
        for _, file, _ in self.ready:
            file.close()
        if self._filling is not None:
            self._filling[1].close()


def write_zeros(file: File, begin: int, end: int) -> None:
    """Write zeros from `begin` to `end`. Raises OSError."""
    while begin < end:
        size = min(end - begin, len(ZEROS))
        file.write(begin, [memoryview(ZEROS)[:size]])
        begin += size
