"""Files of the write-ahead log: its segments, and a pool of spare files that become the next
segments.

Syncing a file that has grown also syncs its size (190 µs against 120). So spares are filled with
zeros in advance, in small steps that are synced one by one; a burst of zeros would delay every
other sync for a tenth of a second. Segments that are no longer needed are recycled as spares.

A log begins with small segments, and each is twice as large as the last one, up to a limit. So a
store with few writes takes little space. On a disk with little free space they stay small. If
writes outrun the filling, a small *emergency* segment is filled while they wait.

The log reserves some space so that a replica can start and vote on a full disk. Near the end of a
segment that reserve lies in a spare, so a new spare is synced together with the next batch.

A file is open only while it is written or synced, so the number of descriptors does not grow with
the log. Spares are named `spare-*`. The segment that a starting process writes is named `opening`
until it is durable.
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
    """Settings of the write-ahead log, with sizes in bytes.

    New segments get larger up to `segment_bytes`. `spare_segments` files are kept ready to become
    the next segments, and are filled with zeros in steps of `step_bytes`. `cache_bytes` of the
    newest entries stay in memory.
    """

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
    """Convert an error that means a full disk to DiskFull; return any other error unchanged. `what`
    completes the message "no space …", as in "for the snapshot"."""
    return DiskFull(f"no space {what}: free some") if is_disk_full(error) else error


class Segment:
    """One file of the write-ahead log.

    `header` is None if neither copy of the header verifies. `file` is open from the first write
    until the last write is durable.
    """

    __slots__ = ("_directory", "file", "header", "limit", "number", "seed", "size")
    file: File

    def __init__(
        self, directory: Directory, number: int, header: SegmentHeader | None, size: int
    ) -> None:
        self._directory, self.number, self.header, self.size = directory, number, header, size
        self.seed = crc_seed(header.salt) if header is not None else 0
        self.limit = make_position(number, size - HEADER_BYTES)
        """Log position beyond which no record of this segment may reach, because the second copy of
        the header follows."""

    @property
    def name(self) -> str:
        return segment_name(self.number)

    @property
    def start(self) -> int:
        """Return the log position of the segment's first record."""
        return first_record_position(self.number)

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, fewer only at the end of the file. Raises OSError."""
        with closing(self._directory.open(self.name)) as file:
            return file.read(offset, size)


def record_capacity(size: int) -> int:
    """Return how many bytes of records fit in a segment file of this size."""
    return max(0, size - 2 * HEADER_BYTES)


def find_segments(directory: Directory) -> list[Segment]:
    """Return all segments in the directory, in order of their numbers. Raises OSError, and
    RefusedError for a segment of another format version."""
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
"""Size of the segment that is created when the log is opened, and of a segment that is created in a
hurry because no spare is ready."""
FIRST_SPARE: int = 4 << 20
SPARE_MIN: int = 2 << 20
FREE_SPACE_SHARE = 16
"""A preallocated log file larger than `SPARE_MIN` may take at most 1/16 of this log's share of the
disk's free space."""


def opening_segment_size(size: int, segment_bytes: int, more: int) -> int:
    """Return the file size for the segment that is created when the log is opened. It must hold
    `size` bytes of initial records, and should have room for at least `more`."""
    size_with_room = size + 2 * HEADER_BYTES + min(segment_bytes, SMALL_SEGMENT)
    if record_capacity(segment_bytes) < size + more:
        return size_with_room
    return min(segment_bytes, SMALL_SEGMENT if 2 * size < SMALL_SEGMENT else size_with_room)


def rewrite(file: File, begin: int, end: int) -> None:
    """Prepare a segment file for further appends without using more disk space. Write its bytes
    from `begin` to `end` again, so that the next sync certainly makes them durable. Overwrite the
    rest with zeros, except the copy of the header at the end of the file, which is written again
    too. Raises OSError."""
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
    """Create a file of `size` zero bytes, and return it open. Raises OSError, after removing the
    file if it could not be filled."""
    file = directory.create(name)
    try:
        write_zeros(file, 0, size)
    except OSError:
        file.close()
        directory.remove(name)
        raise
    return file


class SegmentPool:
    """Pool of spares: preallocated files, full of zeros or obsolete records, that become the next
    segments of the log."""

    def __init__(self, directory: Directory, settings: WalConfig) -> None:
        """Put all preallocated log files (spares) in the directory into the pool; `sort_out` later
        removes those that are not worth keeping. Raises OSError."""
        self.directory, self._size_max = directory, settings.segment_bytes
        self.size = min(FIRST_SPARE, self._size_max)
        """Size in bytes of the next spare file to create."""
        self.target, self.step = settings.spare_segments, settings.step_bytes
        self.recycled_bytes = 0
        """Total size up to which obsolete segments are kept as spares, even if the pool already has
        its `target` number."""
        self.disk_sharers = 1
        """Number of logs that share the free space of the disk."""
        self.ready: list[tuple[str, int]] = []
        """(name, size) of the spare files that are ready, in the order in which they will be
        used."""
        self.unsynced: set[str] = set()
        """Names of the preallocated files that have become ready for use, but that no sync of the
        log has covered yet."""
        self._syncing: dict[str, tuple[int, File]] = {}
        """The open spare files that a sync in progress covers: name -> (log position that this sync
        makes durable, file)."""
        self._filling: tuple[str, File, int] | None = None
        self._next = 0
        for name in directory.names():
            if name.startswith(SPARE):
                self._add_leftover(name)
                self._next = max(self._next, int(name.removeprefix(SPARE)) + 1)

    def _add_leftover(self, name: str) -> None:
        """Add a preallocated log file that an earlier process has left to the pool, after erasing
        its headers.

        After a power loss, the file may still have the header of a segment whose number will be
        used again. If the file were renamed to that number, the header would become valid, and
        would cut the log off at an old position.
        """
        with closing(self.directory.open(name)) as file:
            erase_headers(file)
            self.ready.append((name, file.size()))

    def take_back(self, segment: Segment) -> None:
        """Turn a segment that lies after the end of the recovered log back into a spare file.
        Raises OSError."""
        name = self._new_name()
        self.directory.rename(segment.name, name)
        self._add_leftover(name)

    def sort_out(self) -> None:
        """Go through the preallocated log files that an earlier process has left, and remove those
        that the pool does not want, because of their size or their number. Do not call it on a full
        disk, where they may hold the last space for recording Raft votes. Raises OSError."""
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
        """Return whether the pool takes another obsolete segment. Recycling saves writing zeros, so
        the pool keeps one more spare than its `target`, or spares of up to `recycled_bytes` in
        total."""
        size = len(self.ready) * self.size
        is_wanted = size < self.recycled_bytes and self._may_take(size)
        return self.target > 0 and (self.target >= len(self.ready) or is_wanted)

    @property
    def missing(self) -> int:
        """Return how many more log files must be preallocated for the pool to reach its `target`
        number. Files smaller than the size that is currently wanted do not count."""
        return self.target - sum(size >= self.size for _, size in self.ready)

    def free_bytes(self, head: int) -> int:
        """Return how many bytes of records fit in the ready spare files, if each must begin with
        `head` bytes of initial records."""
        return sum([max(0, record_capacity(size) - head) for _, size in self.ready])

    def _new_name(self) -> str:
        self._next += 1
        return f"{SPARE}{self._next - 1:08d}"

    def create_ready(self, size: int) -> None:
        """Create and fill a spare file in one step, while the caller waits. Raises DiskFull,
        OSError."""
        name = self._new_name()
        try:
            create_filled_file(self.directory, name, size).close()
        except OSError as error:
            raise full_disk_error(error, f"for {size} bytes of log") from None
        self.ready.append((name, size))
        self.unsynced.add(name)

    def open_unsynced(self, mark: int) -> list[File]:
        """Open and return the new spare files, so that the next sync covers them. `mark` is the log
        position that this sync makes durable. Raises OSError."""
        names = [name for name, _ in self.ready if name in self.unsynced]
        self.unsynced.clear()
        for name in names:
            self._syncing[name] = mark, self.directory.open(name)
        return [self._syncing[name][1] for name in names]

    @property
    def is_syncing(self) -> bool:
        """Return whether a newly preallocated file is still open, waiting for its sync."""
        return bool(self._syncing)

    def close_synced(self, durable: int) -> None:
        """Close the spare files whose sync has finished, given that the log is durable up to the
        position `durable`."""
        for name, (mark, file) in list(self._syncing.items()):
            if mark <= durable:
                del self._syncing[name]
                file.close()

    def ensure_space(self, head: int, size: int, rest: int, reserve: int) -> None:
        """Create spare files as needed, so that `size` bytes of records fit and `reserve` bytes
        remain.

        `rest` is the space left in the active segment after these records; it is negative if they
        do not fit. Each new segment begins with `head` bytes of initial records. Raises DiskFull,
        OSError.
        """
        size_min, needed = min(self.size, SMALL_SEGMENT), 2 * HEADER_BYTES + head + size
        if reserve and rest < reserve:
            free = self.free_bytes(head) + (rest if rest >= 0 else -size)
            if free < reserve:
                self.create_ready(max(size_min, needed + reserve))
        if rest < 0 and not self.has_room_for(head + size):
            self.create_ready(max(size_min, needed))

    def take(self, size: int) -> tuple[str, File, int] | None:
        """Take the first spare file that has room for `size` bytes of records out of the pool.
        Return (name, open file, file size), or None if there is no such spare. Raises OSError."""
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
        """Return whether the disk has enough free space for the pool to use `size` bytes for spare
        files."""
        needed = FREE_SPACE_SHARE * self.disk_sharers * size
        return size <= SPARE_MIN or needed <= self.directory.free_bytes()

    def has_room_for(self, size: int) -> bool:
        """Return whether a ready spare file can hold `size` bytes of records."""
        return any(record_capacity(total) >= size for _, total in self.ready)

    def next_fill(self) -> tuple[str, File, int] | None:
        """Return the spare file that is being filled with zeros, as (name, file, bytes filled), and
        create one if there is none. Return None on a full disk. Raises OSError."""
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
        """Remove preallocated log files to free disk space, but keep room for `needed` bytes of
        records. If `needed` is 0, all are replaced by one small file, which lets the log be opened
        on a full disk. Raises OSError."""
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
        """Write and sync the next `step` bytes of zeros in a spare file. Return the number of bytes
        filled so far, or 0 if the disk is full. Raises OSError."""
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
        """Record that a spare file is filled with zeros up to `done`. If that completes it, mark it
        as ready."""
        if done < self.size:
            self._filling = (name, file, done)
        else:
            self.close()
            self.ready.append((name, done))
            self.unsynced.add(name)

    def recycle(self, segment: Segment) -> bool:
        """Turn an obsolete segment into a spare file if the pool can use it, and return whether it
        did. Raises OSError."""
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
