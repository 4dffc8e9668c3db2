"""Records on disk: the write-ahead log of a replica, and the journal of a job.

The first byte of an input selects the check. Inputs get valid checksums where they need them.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator
from functools import cache
from unittest.mock import patch

from mutation import ODD_BYTES
from sample_messages import sample_messages
from storage import reference_log_format as reference
from storage.memory_directory import MemoryDirectory
from storage.reference_log import TINY, LogWriter, end_of, log_contents, run_random_writes, salts

from engine.errors import DamagedData, RefusedError
from engine.kernels.checksum import crc32c
from engine.storage import journal, log_format
from engine.storage.entries import HardState, SnapshotMarker
from engine.storage.log_format import HEADER_BYTES, SegmentHeader, make_position
from engine.storage.wal import WriteAheadLog
from engine.wire import codec
from engine.wire.handshake import Welcome
from targets import rows, scratch_folder

KERNELS = ("wal_records", "checksum")
ROUNDS = 2500
TOKENS = ODD_BYTES
SALT = bytes(16)
JOURNAL_HEADER = journal._header(SALT)


def seeds() -> Iterator[bytes]:
    for number in range(8):
        yield bytes([0, number, 0, 1, 3 * number, 1, 8, 1, 2, 40 * number % 256, 0, 99])
    base, state = (2, 0, 1, 0, 0, 0, 3, 0), (1, 0, 1, 2, 1, 2, 16, 0)
    entries = (0, 1, 1, 1, 1, 0, 5, 0), (0, 2, 1, 2, 1, 1, 8, 0)
    for last in (
        state,
        (2, 0, 1, 1, 1, 4, 0, 0),
        (2, 1, 1, 0, 0, 4, 0, 0),
        (3, 0, 1, 5, 2, 4, 0, 0),
    ):
        for spoiled in (0, 200):
            yield b"\1" + b"".join(map(bytes, (base, *entries, (*state[:7], spoiled), last, state)))
    messages = [one for one in sample_messages() if "mapreduce" in type(one).__module__]
    for message in messages:
        data = JOURNAL_HEADER
        for sequence, record in enumerate((message, Welcome(1, 2), Welcome(3, 4)), 1):
            data += journal.pack_record(crc32c(SALT), sequence, len(data), *codec.encode(record))
        yield from (b"\2" + data, b"\3" + data)


def check(data: bytes) -> None:
    checks = check_damaged_log, check_forged_log, check_journal, check_sealed_journal
    checks[sum(data[:1]) % len(checks)](data[1:])


# --- a real log with damage ----------------------------------------------------------------------


@cache
def written_log(seed: int) -> tuple[MemoryDirectory, LogWriter]:
    """Return a synced log of several segments, whose last records have the state of all groups."""
    folder = MemoryDirectory()
    writer = LogWriter(WriteAheadLog.open(folder, TINY, salts(seed)))
    run_random_writes(writer, random.Random(seed), 3 + seed)
    while True:  # a segment that is nearly full has no room for the watermark
        writer.append_and_sync(*[HardState(group, 100, 1) for group in (1, 2, 3)])
        if not writer.log.has_unwritten_watermark:
            return folder, writer


def check_damaged_log(data: bytes) -> None:
    """Overwrite parts of a log, but for its last records and the last header.

    Recovery must return only what was written, and report all that is missing.
    """
    original, writer = written_log(sum(data[:1]) % 8)
    folder = original.copy()
    names = [name for name in folder.names() if log_format.parse_segment_name(name)]
    for file, high, low, kind, size in rows(data[1:], 5, 8):
        name = names[file % len(names)]
        segment = folder.files[name].data
        end = log_format.offset_of(writer.log._end) - 3 * 64 if name == names[-1] else len(segment)
        start = (high << 8 | low) % end
        old = segment[start : min(start + size, end)]
        shifted = segment[8 * (kind // 3) :]
        new = (bytes(size), bytes(byte ^ kind for byte in old), shifted)[kind % 3]
        segment[start : start + len(old)] = new[: len(old)]
    for _ in range(2):  # the second time from what the first recovery wrote
        log = WriteAheadLog.open(folder, TINY, salts(99 + len(folder.operations)))
        found = log_contents(log)
        for group, expected in writer.reference.snapshot().items():
            assert found[group][0] == expected[0], "a vote is lost"
            known_end = log.recovered[group].missing_until or end_of(found[group])
            assert known_end >= end_of(expected), "entries are lost without a report"
            check_written(writer, group, *found[group][1:])


def check_written(writer: LogWriter, group: int, base: tuple, entries: tuple) -> None:
    assert base == (0, 0, b"") or SnapshotMarker(group, *base) in writer.records
    for index, (term, kind, body) in enumerate(entries, base[0] + 1):
        assert (group, index, ((term, kind, crc32c(body), body),)) in writer.records


# --- any records with valid checksums ------------------------------------------------------------


@patch.object(reference, "crc32c", crc32c)  # its own would take most of the time
def check_forged_log(data: bytes) -> None:
    """Compare the kernel with the reference, and check that the log is usable or refused."""
    header = SegmentHeader(1, 7, 0, 0)
    segment = bytearray(log_format.pack_header(header))
    offsets, previous = [0], 0
    for kind, entry, group, index, term, watermark, size, spoiled in rows(data, 8, 12):
        offsets.append(len(segment))
        durable = make_position(1, offsets[watermark % len(offsets)])
        body = struct.pack("<QQ8x", entry, term % 4)[: size % 25]
        fields = kind % 4 + 1, entry, group % 3, widen(index), widen(term)
        fields += (widen(watermark) if watermark > 200 else durable, body)
        record = reference.encode(7, 1, reference.DecodedRecord(len(segment), 0, previous, *fields))
        segment += record
        previous = int.from_bytes(record[:4], "little")
        if spoiled > 128:
            segment[-1 - spoiled % len(record)] ^= 1
    written = bytes(segment)
    chained = log_format.scan(written, HEADER_BYTES, header, 0)
    check_columns(chained, reference.scan(written, HEADER_BYTES, 7, 1, 0))
    rest = log_format.scan_for_records(written, chained.end, header)
    check_columns(rest, reference.scan_for_records(written, chained.end, 7, 1))
    folder = MemoryDirectory()
    folder.create(log_format.segment_name(1)).write(0, [written])
    try:
        log_contents(WriteAheadLog.open(folder, TINY, salts()))
    except DamagedData:
        assert folder.names() == [log_format.segment_name(1)]


def widen(byte: int) -> int:
    """Return a small number, or for the greatest bytes one at a limit of 32 or 64 bits."""
    return byte % 8 if byte < 244 else (1 << (32, 63, 64)[byte % 3]) - 1 - (255 - byte) // 3


def check_columns(found: log_format.RecordColumns, records: list[reference.DecodedRecord]) -> None:
    columns = found.offsets, found.sums, found.kinds[::2], found.kinds[1::2], found.groups
    columns += found.indexes, found.terms, found.watermarks, found.sizes
    expected = [(*record[:2], *record[3:-1], len(record.body)) for record in records]
    assert list(zip(*columns, strict=True)) == expected


# --- journals ------------------------------------------------------------------------------------


def check_sealed_journal(data: bytes) -> None:
    """Check a journal after recomputing the checksums of its records."""
    sealed, start = bytearray(JOURNAL_HEADER + data[len(JOURNAL_HEADER) :]), len(JOURNAL_HEADER)
    while start + 20 < len(sealed):
        end = start + 20 + int.from_bytes(sealed[start : start + 4], "little")
        crc = crc32c(SALT + sealed[start : start + 16] + sealed[start + 20 : end])
        sealed[start + 16 : start + 20], start = crc.to_bytes(4, "little"), end
    check_journal(bytes(sealed))


def check_journal(data: bytes) -> None:
    """Compare with the reference. A refused journal is unchanged; any other can be continued."""
    expected = reference_journal(data)
    with scratch_folder() as folder:
        path = folder / "journal"
        path.write_bytes(data)
        try:
            opened, records = journal.Journal.open(str(path))
        except DamagedData, RefusedError:
            assert (expected, path.read_bytes()) == (None, data)
            return
        with opened:
            opened.append([Welcome(5, 6)])
        reopened, more = journal.Journal.open(str(path))
        reopened.close()
    assert repr(records) == repr(expected)
    assert repr(more) == repr([*records, Welcome(5, 6)])


def reference_journal(data: bytes) -> list[object] | None:
    """Return the messages of a journal, or None if it must be refused."""
    if len(data) < 36 or not any(data[:36]):
        return []
    salt = data[16:32]
    if data[:36] != journal._header(salt):
        return None
    messages: list[object] = []
    start = end = 36
    while start + 20 < len(data):
        length, sequence, durable, crc = struct.unpack_from("<IIQI", data, start)
        tail = data[start + 20 : start + 20 + length]
        is_whole = 0 < length == len(tail) and durable <= start
        is_misnumbered = start == end and sequence != len(messages) + 1  # so its length is doubted
        if is_misnumbered or not is_whole or crc != crc32c(salt + data[start : start + 16] + tail):
            start += 1
            continue
        if start == end:
            try:
                messages.append(codec.decode(tail[0], tail[1:]))
            except codec.DecodeError:
                return None
            end += 20 + length
        elif sequence > len(messages) and durable > end:
            return None
        start += 20 + length
    return messages
