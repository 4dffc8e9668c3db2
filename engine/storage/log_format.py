"""On-disk format of the write-ahead log's segments: headers, records, positions.

Grammar, version 1, little-endian. A segment is a file `log-` and its number (16 hex digits)::

    segment = header record* zeros header        (equal headers: the second in the last 64 bytes)
    header  = magic:8 "ENLOGSEG"  version:u32  zero:u32  number:u64  salt:u64  continues:u64
              chain:u32  zero:16  crc:u32                                            (64 bytes)
    record  = crc:u32  previous:u32  kind:u8  entry:u8  zero:u16  size:u32  body_crc:u32
              group:u32  index:u64  term:u64  watermark:u64  body  zeros to a multiple of 8
    kind    = 1 ENTRY  an entry of kind `entry`; the body is its body
            | 2 STATE  hard state: `term`; the body is vote:u64 and the term of the log's last
                       entry, whose index is `index`
            | 3 BASE   a snapshot covers all up to `index` of `term`; the body is its config;
                       with `entry` 1, earlier records of the group do not count any more
            | 4 LOST   the log is known to have reached `index` of `term`, and to be damaged

A *position* is a segment's number times 2^32 plus an offset in it. Numbers are never reused, so
positions only grow, and locate a byte without any table. A record's `crc` is the CRC32C of its
position and of its head from `previous` on, with the CRC32C of the salt's 8 bytes as the initial
value. So a record verifies by itself, but only at its own position, and only until its segment is
recycled. `previous` is the `crc` of the record before it, across segments, so records form one
chain. `watermark` is a position: all bytes before it were durable when the record was written.

`continues` is the position where the log before this segment ends, and `chain` the `crc` of the
record before it. A record is *live* if it lies below the `continues` of every later segment; other
records were dropped as torn or damaged, or were written again. Dead records are never read.

Every batch of records ends with the hard state of each group that it or the batch before wrote to,
and every segment begins with the BASE, STATE and LOST records of all groups. So wherever a later
watermark proves damage, there is also a later copy of each group's vote and of the end of its log.

Worked example: an entry of kind COMMAND, body `hi`, with index 5 and term 3 in group 1, the first
record of segment 1, whose salt is 0, written when nothing was durable::

    9c 6f 8d 04  00 00 00 00  01 01 00 00  02 00 00 00  c2 d9 9d f5  01 00 00 00
    05 00 00 00 00 00 00 00  03 00 00 00 00 00 00 00  00 00 00 00 00 00 00 00
    68 69 00 00 00 00 00 00
"""

from __future__ import annotations

import struct
from array import array

from engine.errors import RefusedError
from engine.kernels import wal_records as kernel
from engine.kernels.checksum import crc32c
from engine.record import Record

ENTRY, STATE, BASE, LOST = 1, 2, 3, 4
RESET = 1
HEAD_BYTES = 48
STATE_BYTES = HEAD_BYTES + 16
STATE_BODY = struct.Struct("<QQ")

MAGIC = b"ENLOGSEG"
VERSION = 1
HEADER = struct.Struct("<8sIIQQQI16sI")
HEADER_BYTES = HEADER.size
PREFIX = "log-"

_OFFSET_BITS = 32
OFFSET_MAX = (1 << _OFFSET_BITS) - 1
NUMBER_MAX = (1 << 31) - 1
"""Highest segment number. It keeps log positions (segment number * 2^32 + offset) below 2^63."""


def make_position(number: int, offset: int) -> int:
    """Combine a segment's number and an offset in it into one integer, a position in the whole
    log."""
    return number << _OFFSET_BITS | offset


def segment_of(position: int) -> int:
    """Return the number of the segment file that contains a log position."""
    return position >> _OFFSET_BITS


def offset_of(position: int) -> int:
    return position & OFFSET_MAX


def first_record_position(number: int) -> int:
    """Return the position of a segment's first record."""
    return make_position(number, HEADER_BYTES)


def segment_name(number: int) -> str:
    return f"{PREFIX}{number:016x}"


def parse_segment_name(name: str) -> int | None:
    """Return the number in the name of a segment; None for other files."""
    digits = name.removeprefix(PREFIX)
    if len(digits) != 16 or digits == name or set(digits) - set("0123456789abcdef"):
        return None
    number = int(digits, 16)
    return number if number <= NUMBER_MAX else None


def crc_seed(salt: int) -> int:
    return crc32c(salt.to_bytes(8, "little"))


def record_bytes(body: int) -> int:
    """Return the size of a record with a body of this many bytes."""
    return HEAD_BYTES + (body + 7 & ~7)


class SegmentHeader(Record):
    """Content of a segment's header."""

    number: int
    salt: int
    continues: int
    chain: int


def pack_header(header: SegmentHeader) -> bytes:
    number, salt, continues, chain = header
    unchecked = HEADER.pack(MAGIC, VERSION, 0, number, salt, continues, chain, bytes(16), 0)[:-4]
    return unchecked + crc32c(unchecked).to_bytes(4, "little")


def parse_header(data: bytes, name: str, number: int) -> SegmentHeader | None:
    """Return the header of a segment from either of its two copies, or None if neither verifies.
    Raises RefusedError for another format version."""
    for header in (data[:HEADER_BYTES], data[-HEADER_BYTES:]):
        if len(header) < HEADER_BYTES:
            break
        magic, version, zero, segment, salt, continues, chain, zeros, crc = HEADER.unpack(header)
        if magic != MAGIC or crc != crc32c(header[:-4]) or segment != number:
            continue
        if version != VERSION:
            raise RefusedError(
                f"{name} is a log segment of format {version}, and this program reads {VERSION}: "
                "continue with the program that wrote it."
            )
        if zero == 0 and zeros == bytes(16):
            return SegmentHeader(segment, salt, continues, chain)
    return None


class RecordColumns(Record):
    """Verified records of a log segment, stored as one array for each field.

    `offsets` are within the segment. `kinds` has two bytes for each record: the kind of the record
    and the kind of its entry. `runs` lists the records that begin a run. A run is either a series
    of consecutive entries of one group, or a single record of another kind. `configs` lists the
    CONFIG entries. `end` is the offset at which the last record ends, and `previous` is that
    record's CRC.
    """

    kinds: bytes
    groups: array[int]
    indexes: array[int]
    terms: array[int]
    watermarks: array[int]
    offsets: array[int]
    sizes: array[int]
    sums: array[int]
    runs: list[int]
    configs: list[int]
    end: int
    previous: int


def scan(
    data: bytes, start: int, header: SegmentHeader, previous: int, origin: int = 0
) -> RecordColumns:
    """Parse the log records in `data` from the offset `start` on. Stop at the first one whose
    checksum is wrong, or that does not name the checksum of the record before it (`previous`, for
    the first). `data` begins at the offset `origin` of its segment file. Offsets in the result
    refer to `data`."""
    seed, position = crc_seed(header.salt), make_position(header.number, origin)
    return _to_columns(kernel.scan(data, start, seed, position, previous))


def claimed_size(data: bytes) -> int:
    """Return the size that the first record in `data` claims to have. Its head is not verified."""
    return record_bytes(int.from_bytes(data[12:16], "little"))


def scan_for_records(
    data: bytes, start: int, header: SegmentHeader, origin: int = 0
) -> RecordColumns:
    """Search `data` from `start` on for all records that verify, even after invalid bytes. The
    search skips ahead by a record's length only if that record is valid."""
    seed, position = crc_seed(header.salt), make_position(header.number, origin)
    return _to_columns(kernel.search(data, start, seed, position))


def _to_columns(columns: kernel.PackedColumns) -> RecordColumns:
    kinds, *numbers, runs, configs, end, previous = columns
    arrays = map(array, "IQQQQII", numbers)  # groups to sums: 32 or 64 bits
    return RecordColumns._make((kinds, *arrays, runs, configs, end, previous))
