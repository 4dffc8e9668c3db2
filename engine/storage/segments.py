"""Files of the write-ahead log: its segments, and a pool of spare ones.

A segment that grows costs a sync of its size each time (190 µs against 120), so segments are
filled with zeros in advance, in small steps that are synced one by one: a burst of zeros would
delay every other sync for a tenth of a second. Segments that are no longer needed are recycled.

A log begins with small segments, and each is twice as large as the last one, up to a limit. So a
store with few writes takes little space. On a disk with little free space they stay small. If
writes outrun the filling, a small *emergency* segment is filled while they wait.

Near the end of a segment, the reserve for starts and votes on a full disk lies in a spare. So a new
spare is synced together with the next batch.

A file is open only while it is written or synced, so descriptors do not depend on the log's size.

The file `opening` is the first segment of a starting process, and `spare-*` becomes the next one.
"""

from __future__ import annotations

import errno
from contextlib import closing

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
    """A segment; `header` is None if neither copy of it verifies. `file` is open from the first
    write until the last one is durable."""

    __slots__ = ("_directory", "file", "header", "limit", "number", "seed", "size")
    file: File

    def __init__(
        self, directory: Directory, number: int, header: SegmentHeader | None, size: int
    ) -> None:
        self._directory, self.number, self.header, self.size = directory, number, header, size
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

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, fewer only at the end of the file. Raises OSError."""
        with closing(self._directory.open(self.name)) as file:
            return file.read(offset, size)


def record_capacity(size: int) -> int:
    """Return the bytes of records that a segment of this size takes."""
    return max(0, size - 2 * HEADER_BYTES)


def find_segments(directory: Directory) -> list[Segment]:
    """Return all segments, by number. Raises RefusedError for one of another version, OSError."""
    segments: list[Segment] = []
    for name in directory.names():
        number = parse_segment_name(name)
        if number is None:
            continue
        with closing(directory.open(name)) as file:
            size = file.size()
            ends = file.read(0, HEADER_BYTES)
            if size >= 2 * HEADER_BYTES:
                ends += file.read(size - HEADER_BYTES, HEADER_BYTES)
        segments.append(Segment(directory, number, parse_header(ends, name, number), size))
    return segments


SMALL_SEGMENT: int = 1 << 20
"""Size of the segment that an open begins, and of an emergency segment."""
FIRST_SPARE: int = 4 << 20
SPARE_MIN: int = 2 << 20
FREE_SPACE_SHARE = 16
"""A spare above `SPARE_MIN` takes at most this fraction of the free space."""


def opening_segment_size(size: int, segment_bytes: int, more: int) -> int:
    """Return the size of the segment that an open begins, with `size` bytes of records and space
    for more."""
    size_with_room = size + 2 * HEADER_BYTES + min(segment_bytes, SMALL_SEGMENT)
    if record_capacity(segment_bytes) < size + more:
        return size_with_room
    return min(segment_bytes, SMALL_SEGMENT if 2 * size < SMALL_SEGMENT else size_with_room)


def rewrite(file: File, begin: int, end: int) -> None:
    """Write the bytes from `begin` to `end` again, zeros after them, and the second header. This
    needs no disk space. Raises OSError."""
    last = file.size() - HEADER_BYTES
    for offset in range(begin, end, len(ZEROS)):
        file.write(offset, [file.read(offset, min(len(ZEROS), end - offset))])
    write_zeros(file, end, last)
    file.write(last, [file.read(last, HEADER_BYTES)])


def erase_headers(file: File) -> None:
    """Overwrite both headers of a former segment with zeros, and sync the file. This needs no disk
    space. Raises OSError."""
    for offset in (0, max(0, file.size() - HEADER_BYTES)):
        header = file.read(offset, HEADER_BYTES)
        if any(header):
            write_zeros(file, offset, offset + len(header))
    file.sync()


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
        self.ready: list[tuple[str, int]] = []
        """(name, size), in order of use."""
        self.unsynced: set[str] = set()
        """Names of the spares that became ready since the last call of `open_unsynced`."""
        self._syncing: dict[str, tuple[int, File]] = {}
        """(mark of the sync, file) of the spares that a sync in progress covers, by name."""
        self._filling: tuple[str, File, int] | None = None
        self._next = 0
        for name in directory.names():
            if name.startswith(SPARE):
                self._add_leftover(name)
                self._next = max(self._next, int(name.removeprefix(SPARE)) + 1)

    def _add_leftover(self, name: str) -> None:
        """Take a spare of an earlier process as ready.

        After a power loss it may have the header of a segment whose number is used again. That
        header would become valid with the name, and end the log before it at an old position.
        """
        with closing(self.directory.open(name)) as file:
            erase_headers(file)
            self.ready.append((name, file.size()))

    def take_back(self, segment: Segment) -> None:
        """Make a segment behind the end of the recovered log a spare again. Raises OSError."""
        name = self._new_name()
        self.directory.rename(segment.name, name)
        self._add_leftover(name)

    def sort_out(self) -> None:
        """Keep only the spares that a new log would create. Not for a full disk, where they may
        hold the last space for votes. Raises OSError."""
        found, self.ready = self.ready, []
        for spare in found:
            self._adopt(*spare)

    def _adopt(self, name: str, size: int) -> None:
        if size == self.size and self._accepts_more:
            self.ready.append((name, size))
        elif size < self.size and self._filling is None and len(self.ready) < self.target:
            self._filling = (name, self.directory.open(name), size)
        else:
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
        return self.target - sum(size >= self.size for _, size in self.ready)

    def free_bytes(self, head: int) -> int:
        """Return the bytes of records that the ready ones take, if each begins with `head`
        bytes."""
        return sum([max(0, record_capacity(size) - head) for _, size in self.ready])

    def _new_name(self) -> str:
        self._next += 1
        return f"{SPARE}{self._next - 1:08d}"

    def create_ready(self, size: int) -> None:
        """Create a spare at once. Raises DiskFull, OSError."""
        name = self._new_name()
        try:
            create_filled_file(self.directory, name, size).close()
        except OSError as error:
            raise full_disk_error(error, f"for {size} bytes of log") from None
        self.ready.append((name, size))
        self.unsynced.add(name)

    def open_unsynced(self, mark: int) -> list[File]:
        """Return the files of the new spares, for the sync with this mark. Raises OSError."""
        names = [name for name, _ in self.ready if name in self.unsynced]
        self.unsynced.clear()
        for name in names:
            self._syncing[name] = mark, self.directory.open(name)
        return [self._syncing[name][1] for name in names]

    @property
    def is_syncing(self) -> bool:
        """Return whether a file of `open_unsynced` is still open."""
        return bool(self._syncing)

    def close_synced(self, durable: int) -> None:
        """Close the spares whose sync has a mark up to `durable`."""
        for name, (mark, file) in list(self._syncing.items()):
            if mark <= durable:
                del self._syncing[name]
                file.close()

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
        """Remove the first spare that holds `size` bytes of records, and return its name, its open
        file and its size; None if there is none. Raises OSError."""
        for index, (name, total) in enumerate(self.ready):
            if record_capacity(total) >= size:
                if total >= self.size and self._may_take(2 * self.size):
                    self.size = min(2 * self.size, self._size_max)
                del self.ready[index]
                if name in self._syncing:  # one sync takes a limited number of descriptors
                    return name, self._syncing.pop(name)[1], total
                return name, self.directory.open(name), total
        return None

    def _may_take(self, size: int) -> bool:
        """Return whether a spare of this size leaves enough of the disk to other files."""
        needed = FREE_SPACE_SHARE * self.disk_sharers * size
        return size <= SPARE_MIN or needed <= self.directory.free_bytes()

    def has_room_for(self, size: int) -> bool:
        """Return whether `take` would find a spare."""
        return any(record_capacity(total) >= size for _, total in self.ready)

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
        kept = [spare for spare in self.ready if 0 < needed <= record_capacity(spare[1])][:1]
        if needed and not kept:
            kept = self.ready  # only together do they hold that much
        removed = [name for name, size in self.ready if (name, size) not in kept]
        if self._filling is not None:
            removed.append(self._filling[0])
        self.close()
        self.ready = kept
        for name in removed:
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
            self.close()
            self.ready.append((name, done))
            self.unsynced.add(name)

    def recycle(self, segment: Segment) -> bool:
        """Take a segment that is no longer needed, if it is useful as a spare. Raises OSError."""
        if segment.size != self.size or not self._accepts_more:
            return False
        name = self._new_name()
        self.directory.rename(segment.name, name)
        self.ready.append((name, segment.size))
        return True

    def close(self) -> None:
        """Close the spare that is being filled, if there is one."""
        if self._filling is not None:
            self._filling[1].close()
            self._filling = None


def write_zeros(file: File, begin: int, end: int) -> None:
    """Write zeros from `begin` to `end`. Raises OSError."""
    while begin < end:
        size = min(end - begin, len(ZEROS))
        file.write(begin, [memoryview(ZEROS)[:size]])
        begin += size
