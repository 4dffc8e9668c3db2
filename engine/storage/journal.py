"""Append-only journal of messages: what a service needs to continue after it was killed.

Grammar, version 1, little-endian::

    journal = header record*
    header  = magic:8 "ENJOURNL"  version:u32  zero:u32  salt:16  crc:u32        (36 bytes)
    record  = length:u32  sequence:u32  durable:u64  crc:u32  kind:u8  body      (21 + body bytes)
    body    = msgpack array of the message of this kind (`engine.wire.codec`)

`length` counts kind and body. Records are numbered 1, 2, 3 … by `sequence`. The header's `crc` is
the CRC32C of the bytes before it; a record's is of salt, length, sequence, durable, kind and body,
so that bytes of another journal, or of another offset in this one, never verify. `durable` is an
offset in the file: all bytes before it were durable when this record was written.

Worked example, with a salt of 16 zero bytes: the first record, of kind 70 with the one field 3::

    03 00 00 00  01 00 00 00  24 00 00 00 00 00 00 00  12 7f 4a a2  46  91 03

Recovery stops at the first record that does not verify. If a later record verifies and says that
this offset was durable, then acknowledged data is damaged: recovery raises `DamagedData` and
changes nothing. Otherwise it is the torn end of a write that was never acknowledged, and is
truncated. Valid records behind it do not prove damage: a disk writes the pages of one batch in any
order. A file whose header is incomplete or all zeros is an empty journal.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator

from engine.errors import DamagedData, RefusedError
from engine.kernels.checksum import crc32c
from engine.storage.files import OpenFile, read_at, sync_directory, sync_file, write_at
from engine.wire import codec

MAGIC = b"ENJOURNL"
VERSION = 1
HEADER = struct.Struct("<8sII16sI")
RECORD = struct.Struct("<IIQI")
RECORD_MAX = 1 << 30
"""Maximum size of a journal record in bytes, counting its kind and its body."""

_CHECKED = RECORD.size - 4
"""Number of bytes of a record's header that the CRC covers: all except the CRC field itself."""


class UnknownFormat(RefusedError):
    """Error for an intact journal whose format version, or one of whose records, is unknown."""


class Journal(OpenFile):
    """An open journal. One thread appends; another one may sync. `close` does not sync."""

    def __init__(self, path: str, fd: int, salt: bytes, end: int, sequence: int) -> None:
        super().__init__(fd)
        self.path, self._salt = path, crc32c(salt)
        self._end, self._sequence = end, sequence
        self._durable = HEADER.size
        self._name_synced = False

    @classmethod
    def create(cls, path: str) -> Journal:
        """Create an empty journal; it is durable after the first `sync`. Raises FileExistsError,
        OSError."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        return cls._begin(path, fd)

    @classmethod
    def _begin(cls, path: str, fd: int) -> Journal:
        salt = os.urandom(16)
        write_at(fd, _header(salt), 0)
        return cls(path, fd, salt, HEADER.size, 0)

    @classmethod
    def open(cls, path: str) -> tuple[Journal, list[object]]:
        """Return the journal and its records. A torn end is truncated, and the rest is made
        durable.

        Raises DamagedData or UnknownFormat (the file is left as it is), or OSError.
        """
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            data = read_at(fd, os.fstat(fd).st_size, 0)
            # Never synced: the process was killed or the power failed while it was created.
            if len(data) < HEADER.size or not any(data[: HEADER.size]):
                os.ftruncate(fd, 0)
                return cls._begin(path, fd), []
            salt = _read_salt(path, data)
            records, end = _recover(path, data, crc32c(salt))
            if end < len(data):
                os.ftruncate(fd, end)
            journal = cls(path, fd, salt, end, len(records))
            journal.sync()
            return journal, records
        except BaseException:
            os.close(fd)
            raise

    def append(self, records: Iterable[object]) -> int:
        """Append messages (of classes registered with the codec), and return the number of bytes
        written. After an OSError none of them is written. They are durable after `sync`."""
        group = bytearray()
        sequence = self._sequence
        for record in records:
            sequence += 1
            group += pack_record(self._salt, sequence, self._durable, *codec.encode(record))
        try:
            write_at(self._fd, group, self._end)
        except OSError:
            os.ftruncate(self._fd, self._end)
            raise
        self._end += len(group)
        self._sequence = sequence
        return len(group)

    def sync(self) -> None:
        """Return when everything appended before the call survives power loss.

        After an OSError the state of the appended records is unknown: the process must end.
        """
        end = self._end
        sync_file(self._fd)
        if not self._name_synced:
            sync_directory(os.path.dirname(self.path) or ".")
            self._name_synced = True
        self.mark_synced(end)

    @property
    def end(self) -> int:
        """Return the size of the journal in bytes."""
        return self._end

    def mark_synced(self, end: int) -> None:
        """Note that all bytes before the offset `end` are durable. Later records store this offset,
        which lets recovery tell damage from a torn write."""
        self._durable = end


def pack_record(salt: int, sequence: int, durable: int, kind: int, body: bytes) -> bytes:
    """Return the bytes of one record; `salt` is the CRC32C of the journal's salt."""
    tail = bytes((kind,)) + body
    if len(tail) > RECORD_MAX:
        raise ValueError(f"a record of {len(tail)} bytes; the limit is {RECORD_MAX}")
    head = RECORD.pack(len(tail), sequence, durable, 0)[:_CHECKED]
    return head + struct.pack("<I", crc32c(tail, crc32c(head, salt))) + tail


def _header(salt: bytes) -> bytes:
    unchecked = HEADER.pack(MAGIC, VERSION, 0, salt, 0)[:-4]
    return unchecked + struct.pack("<I", crc32c(unchecked))


def _read_salt(path: str, data: bytes) -> bytes:
    magic, version, zero, salt, crc = HEADER.unpack_from(data)
    if magic != MAGIC:
        raise DamagedData(path, 0, "not a journal")
    if crc != crc32c(data[: HEADER.size - 4]) or zero:
        raise DamagedData(path, 0, "its header does not verify")
    if version != VERSION:
        raise UnknownFormat(f"{path} is a journal of format {version}, not {VERSION}.")
    return bytes(salt)


def _recover(path: str, data: bytes, salt: int) -> tuple[list[object], int]:
    """Decode the journal's records. Return them, and the offset of the first record that does not
    verify. Raises DamagedData if that record is known to have been durable."""
    records: list[object] = []
    end = HEADER.size
    while (record := _verify(data, end, salt)) and record[0] == len(records) + 1:
        tail, next_offset = end + RECORD.size, record[2]
        try:
            records.append(codec.decode(data[tail], data[tail + 1 : next_offset]))
        except codec.DecodeError as error:
            raise UnknownFormat(f"{path} has an unknown record at byte {end}: {error}.") from None
        end = next_offset
    for start, sequence, durable in _later_records(data, end, salt):
        if sequence > len(records) and durable > end:
            why = f"but the later record {sequence} at byte {start} is valid"
            raise DamagedData(path, end, why)
    return records, end


def _later_records(data: bytes, invalid: int, salt: int) -> Iterator[tuple[int, int, int]]:
    """Find the valid records after the invalid one at the offset `invalid`. For each, yield its
    offset, its sequence number, and the offset up to which the journal was durable when it was
    written. The search goes byte by byte, because the invalid record's length cannot be trusted."""
    start = invalid + 1
    while start < len(data) - RECORD.size:
        if record := _verify(data, start, salt):
            sequence, durable, end = record
            yield start, sequence, durable
            start = end
        else:
            start += 1


def _verify(data: bytes, start: int, salt: int) -> tuple[int, int, int] | None:
    """Check the record at the offset `start`. Return its sequence number, the offset up to which
    the journal was durable when it was written, and the offset of its end, or None if it is
    invalid."""
    if start + RECORD.size >= len(data):
        return None
    length, sequence, durable, crc = RECORD.unpack_from(data, start)
    tail = start + RECORD.size
    if not 0 < length <= min(RECORD_MAX, len(data) - tail) or durable > start:
        return None
    view = memoryview(data)
    if crc != crc32c(view[tail : tail + length], crc32c(view[start : start + _CHECKED], salt)):
        return None
    return sequence, durable, tail + length
