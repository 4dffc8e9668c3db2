"""Snapshots of a group: files of verified chunks, published atomically.

Grammar, version 1, little-endian. A snapshot is a file `snapshot-` and group (8 hex digits), last
index and its term (16 each), with a `-` between::

    snapshot = header config chunk* trailer
    header   = magic:8 "ENSNAPSH"  version:u32  group:u32  last:u64  term:u64  size:u32  crc:u32
    chunk    = size:u32  crc:u32  body                                     (size is not 0)
    trailer  = zero:u32  zero:u32  length:u64  digest:32

The header's `size` is that of `config`, and its `crc` the CRC32C of the header before it and of the
config. A chunk's `crc` is the CRC32C of its body, with the previous `crc` (the header's, for the
first chunk) as the initial value. So chunks verify one by one, and only in their order. `length` is
that of the whole file, and `digest` the BLAKE2b-256 (RFC 7693) of all bytes before it.

Worked example: the header of group 1 up to entry 5 of term 3, with an empty config::

    45 4e 53 4e 41 50 53 48  01 00 00 00  01 00 00 00  05 00 00 00 00 00 00 00
    03 00 00 00 00 00 00 00  00 00 00 00  4e 66 a1 b4

A snapshot is written, or received, under a temporary name (with the suffix `.taking` or
`.receiving`). It is verified, synced, and only then renamed. The previous snapshot stays until that
has happened.

The CRCs and the length cover every byte but the digest, which takes many times as long to check.
So a member checks it only for a file that it receives or sends, and not when it loads its own.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import closing

from engine.errors import DamagedData, RefusedError
from engine.kernels.checksum import crc32c, new_digest
from engine.record import Record
from engine.storage.files import is_disk_full
from engine.storage.filesystem import Directory, File
from engine.storage.segments import full_disk_error

MAGIC = b"ENSNAPSH"
VERSION = 1
HEADER = struct.Struct("<8sIIQQII")
CHUNK = struct.Struct("<II")
TRAILER = struct.Struct("<IIQ32s")
DIGEST_BYTES = 32
CHUNK_BYTES_MAX = 1 << 30
SYNC_BYTES = 1 << 20
"""Number of bytes after which a snapshot that is being written is synced. One large sync at the end
would delay the syncs of the log."""
TAKING, RECEIVING = ".taking", ".receiving"


class Snapshot(Record):
    """Description of a snapshot file that covers all log entries up to the index `last`.

    `term` is the term of that entry, and `config` the membership configuration at that index.
    `size` is the length of the file `name` in bytes.
    """

    last: int
    term: int
    config: bytes
    size: int
    name: str


class SnapshotStore:
    """Snapshots of one group, in a directory that may also contain other groups' and the log."""

    def __init__(self, directory: Directory, group: int) -> None:
        self.directory, self.group = directory, group
        self._prefix = f"snapshot-{group:08x}-"
        self._verified: set[str] = set()

    def file_name(self, last: int, term: int) -> str:
        return f"{self._prefix}{last:016x}-{term:016x}"

    def find(self) -> list[Snapshot]:
        """Return the snapshots with a valid header, newest first. Raises OSError, RefusedError for
        another version.

        Another thread may remove old ones meanwhile (`keep_newest`), the oldest first. Because this
        method opens the newest first, it never returns an old one without its successors.
        """
        found = []
        for name in reversed(self.directory.names()):
            if name.startswith(self._prefix) and "." not in name:
                try:
                    file = self.directory.open(name)
                except FileNotFoundError:
                    continue
                with closing(file):
                    header = read_header(file, name, self.group)
                if header is not None and self.file_name(header.last, header.term) == name:
                    found.append(header)
        return found

    def verify(self, snapshot: Snapshot) -> bool:
        """Return whether every byte of a snapshot is intact. Raises OSError."""
        try:
            for _ in self.read_chunks(snapshot):
                pass
        except DamagedData, FileNotFoundError:
            self._verified.discard(snapshot.name)
            return False
        self._verified.add(snapshot.name)
        return True

    def read_chunks(self, snapshot: Snapshot, *, check_digest: bool = True) -> Iterator[bytes]:
        """Yield the chunks of a snapshot, each verified; at the end the whole file is verified.

        Raises DamagedData, OSError.
        """
        with closing(self.directory.open(snapshot.name)) as file:
            yield from read_file_chunks(file, snapshot, check_digest=check_digest)

    def load[T](self, snapshot: Snapshot, decode: Callable[[Iterator[bytes]], T]) -> T:
        """Read a snapshot once, pass an iterator of its chunks to `decode`, and return the result.

        Raises DamagedData, even if the damage is in chunks that `decode` did not read, and OSError.
        """
        chunks = self.read_chunks(snapshot, check_digest=False)
        state = decode(chunk for chunk in chunks)  # `decode` cannot close `chunks`
        for _ in chunks:
            pass
        self._verified.add(snapshot.name)
        return state

    def read(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """Read raw bytes of a snapshot file, for sending to another replica. The result is short at
        the end of the file, and empty if the file was removed. Raises OSError."""
        try:
            with closing(self.directory.open(snapshot.name)) as file:
                return file.read(offset, size)
        except FileNotFoundError:
            return b""

    def writer(self, last: int, term: int, config: bytes) -> SnapshotWriter:
        """Return a writer for a new snapshot, after removing any that an earlier writer left
        unfinished. Raises DiskFull, OSError."""
        self._remove_partial(TAKING)
        return SnapshotWriter(self, last, term, config)

    def receiver(self, last: int, term: int, size: int) -> SnapshotReceiver:
        """Return a receiver for a snapshot of `size` bytes from another replica. It resumes an
        interrupted transfer of the same snapshot; other partly received ones are removed. Raises
        OSError."""
        name = f"{self.file_name(last, term)}{RECEIVING}-{size:x}"
        self._remove_partial(RECEIVING, keep=name)
        return SnapshotReceiver(self, Snapshot(last, term, b"", size, name))

    def remove_leftovers(self, last: int) -> None:
        """Remove the unfinished snapshots that an earlier process left. A partly received snapshot
        that ends after entry `last` is kept, since its transfer may resume. Raises OSError."""
        self._remove_partial(TAKING)
        self.remove_received_up_to(last)

    def remove_received_up_to(self, last: int) -> None:
        """Remove the partly received snapshots that cover no entry beyond the index `last`. Raises
        OSError."""
        later = self.file_name(last + 1, 0)
        for name in self.directory.names():
            if name.startswith(self._prefix) and RECEIVING in name and name < later:
                self.directory.remove(name)

    def keep_newest(self, count: int = 2) -> None:
        """Keep the newest `count` intact snapshots, and remove all older ones. Raises OSError.

        A damaged snapshot that is newer than these stays, in case the check itself was wrong.
        """
        valid, old = 0, []
        for snapshot in self.find():
            if valid >= count:
                old.append(snapshot.name)
            elif snapshot.name in self._verified or self.verify(snapshot):
                valid += 1
        for name in reversed(old):
            self._verified.discard(name)
            self.directory.remove(name)

    def commit(self, file: File, expected: Snapshot, *, check_digest: bool) -> Snapshot:
        """Verify the temporary file of a snapshot, make it durable, give it its final name and
        close it.

        Raises OSError, and DamagedData after removing a file that fails verification.
        """
        try:
            return self._publish(file, expected, check_digest)
        except DamagedData:
            self.directory.remove(expected.name)
            raise
        finally:
            file.close()

    def _publish(self, file: File, expected: Snapshot, check_digest: bool) -> Snapshot:
        last, term, _, announced, temporary = expected
        size = file.size()
        if size != announced:
            why = f"{announced} bytes were announced, and it has {size}"
            raise DamagedData(temporary, size, why)
        header = read_header(file, temporary, self.group)
        if header is None or (header.last, header.term) != (last, term):
            raise DamagedData(temporary, 0, f"it is not the snapshot up to {last} of term {term}")
        for _ in read_file_chunks(file, header, check_digest=check_digest):
            pass
        file.sync()
        name = self.file_name(last, term)
        self.directory.rename(temporary, name)
        self.directory.sync()
        self._verified.add(name)
        return header._replace(name=name)

    def _remove_partial(self, kind: str, keep: str = "") -> None:
        for name in self.directory.names():
            if name.startswith(self._prefix) and kind in name and name != keep:
                self.directory.remove(name)


class SnapshotWriter:
    """A snapshot that is being written."""

    def __init__(self, store: SnapshotStore, last: int, term: int, config: bytes) -> None:
        self._store, self._last, self._term = store, last, term
        self._name = store.file_name(last, term) + TAKING
        self._file = store.directory.create(self._name)
        self._digest = new_digest()
        self._offset = self._synced_offset = 0
        header = pack_header(store.group, last, term, config)
        self._crc = int.from_bytes(header[-4:], "little")
        self._append(header, config)

    def write(self, chunk: bytes) -> None:
        """Append a chunk. On DiskFull or OSError the snapshot is removed."""
        if len(chunk) > CHUNK_BYTES_MAX:
            raise ValueError(f"a chunk of {len(chunk)} bytes; the limit is {CHUNK_BYTES_MAX}")
        if chunk:
            self._crc = crc32c(chunk, self._crc)
            self._append(CHUNK.pack(len(chunk), self._crc), chunk)
        if self._offset - self._synced_offset > SYNC_BYTES:
            self._file.sync()
            self._synced_offset = self._offset

    def finish(self) -> Snapshot:
        """Complete the snapshot: write its trailer, verify the file, make it durable and give it
        its final name. Raises DiskFull, OSError."""
        self._append(TRAILER.pack(0, 0, self._offset + TRAILER.size, b"")[:-DIGEST_BYTES])
        self._append(self._digest.digest())
        written = Snapshot(self._last, self._term, b"", self._offset, self._name)
        return self._store.commit(self._file, written, check_digest=False)

    def abandon(self) -> None:
        """Remove the unfinished snapshot, if it still exists. Raises OSError."""
        self._file.close()
        try:
            self._store.directory.remove(self._name)
        except OSError as error:  # a full disk may refuse even that; the next writer tries again
            if not isinstance(error, FileNotFoundError) and not is_disk_full(error):
                raise

    def _append(self, *buffers: bytes) -> None:
        for buffer in buffers:
            self._digest.update(buffer)
        try:
            self._file.write(self._offset, buffers)
        except OSError as error:
            self.abandon()
            raise full_disk_error(error, f"for the snapshot {self._name}") from None
        self._offset += sum(map(len, buffers))


class SnapshotReceiver:
    """A snapshot that arrives in chunks, in order; received data survives a restart."""

    def __init__(self, store: SnapshotStore, expected: Snapshot) -> None:
        self._store, self._expected = store, expected
        directory = store.directory
        try:
            self._file = directory.open(expected.name)
        except FileNotFoundError:
            self._file = directory.create(expected.name)
        self.next_offset = self._file.size()
        """Offset of the next expected byte."""

    def write(self, data: bytes) -> None:
        """Write received bytes at `next_offset`. Raises DamagedData if they go beyond the
        snapshot's announced size, and DiskFull or OSError if writing fails."""
        if self.next_offset + len(data) > self._expected.size:
            why = "more bytes than were announced"
            raise DamagedData(self._expected.name, self.next_offset, why)
        try:
            self._file.write(self.next_offset, [data])
        except OSError as error:
            raise full_disk_error(error, f"to receive {self._expected.name}") from None
        synced_blocks = self.next_offset // SYNC_BYTES
        self.next_offset += len(data)
        if self.next_offset // SYNC_BYTES > synced_blocks:
            self._file.sync()

    def finish(self) -> Snapshot:
        """Verify the received file, make it durable and give it its final name. Raises OSError, and
        DamagedData after removing a file that fails verification."""
        return self._store.commit(self._file, self._expected, check_digest=True)

    def close(self) -> None:
        """Close the file; a later receiver may continue it."""
        self._file.close()


# --- the format ----------------------------------------------------------------------------------


def pack_header(group: int, last: int, term: int, config: bytes) -> bytes:
    unchecked = HEADER.pack(MAGIC, VERSION, group, last, term, len(config), 0)[:-4]
    return unchecked + crc32c(config, crc32c(unchecked)).to_bytes(4, "little")


def read_header(file: File, name: str, group: int) -> Snapshot | None:
    """Return the header of a snapshot; None if it does not verify. Raises RefusedError, OSError."""
    data = file.read(0, HEADER.size)
    size = file.size()
    if len(data) < HEADER.size:
        return None
    magic, version, file_group, last, term, length, crc = HEADER.unpack(data)
    if magic != MAGIC or file_group != group or length > min(size, CHUNK_BYTES_MAX):
        return None
    config = file.read(HEADER.size, length)
    if crc != crc32c(config, crc32c(data[:-4])):
        return None
    if version != VERSION:
        raise RefusedError(
            f"{name} is a snapshot of format {version}, and this program reads {VERSION}: "
            "continue with the program that wrote it."
        )
    return Snapshot(last, term, config, size, name)


def read_file_chunks(
    file: File, snapshot: Snapshot, *, check_digest: bool = True
) -> Iterator[bytes]:
    """Yield the verified chunks of an open snapshot file, whose header `snapshot` describes. Raises
    DamagedData, OSError."""
    name, size = snapshot.name, file.size()
    digest = new_digest()
    offset = HEADER.size + len(snapshot.config)
    head = file.read(0, offset)
    digest.update(head)
    if size < offset + TRAILER.size or head[HEADER.size :] != snapshot.config:
        raise DamagedData(name, 0, "its header has changed, or the file is truncated")
    crc = int.from_bytes(head[HEADER.size - 4 : HEADER.size], "little")
    if crc != crc32c(snapshot.config, crc32c(head[: HEADER.size - 4])):
        raise DamagedData(name, 0, "its header does not verify")
    while True:
        head = file.read(offset, CHUNK.size)
        digest.update(head)
        if len(head) < CHUNK.size:
            raise DamagedData(name, offset, "the file is truncated")
        length, expected = CHUNK.unpack(head)
        offset += CHUNK.size
        if length == 0:
            break
        body = file.read(offset, length) if length <= min(size - offset, CHUNK_BYTES_MAX) else b""
        crc = crc32c(body, crc)
        if not body or crc != expected:
            raise DamagedData(name, offset, "a chunk does not verify")
        if check_digest:
            digest.update(body)
        offset += length
        yield body
    rest = file.read(offset, TRAILER.size - CHUNK.size + 1)
    digest.update(rest[: TRAILER.size - CHUNK.size - DIGEST_BYTES])
    length = int.from_bytes(rest[:8], "little")
    is_complete = length == size == offset + len(rest) == offset + TRAILER.size - CHUNK.size
    if expected or not is_complete or (check_digest and rest[8:] != digest.digest()):
        raise DamagedData(name, offset, "its end does not verify")
