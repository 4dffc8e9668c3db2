"""Format of log segments: golden files, reference decoder, positions, headers.

The golden files were written by version 1 and never change. `PYTHONPATH=tests python
tests/storage/test_log_format.py` writes them, for a new version.
"""

from __future__ import annotations

import struct
from pathlib import Path

import pytest
from storage import reference_log_format as oracle
from storage.memory_directory import MemoryDirectory
from storage.reference_log import (
    LogWriter,
    ReferenceGroup,
    ReferenceLog,
    entry,
    log_contents,
    salts,
)

from engine.kernels.wal_records import RecordBatch
from engine.storage import log_format
from engine.storage.entries import CONFIG, NOOP, Append, HardState, SnapshotMarker
from engine.storage.log_format import (
    HEADER_BYTES,
    SegmentHeader,
    make_position,
    offset_of,
    pack_header,
    parse_header,
    parse_segment_name,
    segment_name,
    segment_of,
)
from engine.storage.segments import WalConfig
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WriteAheadLog

GOLDEN = Path(__file__).parent / "golden"
SETTINGS = WalConfig(segment_bytes=1024, spare_segments=0)


def golden_writes(writer: LogWriter) -> None:
    writer.append_and_sync(SnapshotMarker(1, 0, 0, b"three members"), HardState(1, 1, 1))
    writer.append_and_sync(
        Append(1, 1, (entry(1, b"", NOOP), entry(1, b"hello"), entry(1, b"four", CONFIG)))
    )
    writer.append_and_sync(HardState(1, 2, 0), Append(2, 1, (entry(9, b"another group"),)))
    writer.append_and_sync(
        Append(1, 3, (entry(2, b"replaced"), entry(2, b"."))), SnapshotMarker(1, 2, 1, b"config")
    )
    writer.append_and_sync(HardState(2, 10, 3))


def written() -> tuple[dict[str, bytes], ReferenceLog]:
    """Return the files of the golden log, and its content."""
    folder = MemoryDirectory()
    writer = LogWriter(WriteAheadLog.open(folder, SETTINGS, salts(1)))
    golden_writes(writer)
    return {name: bytes(folder.files[name].data) for name in folder.names()}, writer.reference


def snapshot() -> dict[str, bytes]:
    folder = MemoryDirectory()
    taken = SnapshotStore(folder, 1).writer(5, 3, b"config")
    for piece in (b"first", b"second piece"):
        taken.write(piece)
    return {taken.finish().name: bytes(next(iter(folder.files.values())).data)}


def golden(version: int) -> dict[str, bytes]:
    return {
        path.stem: path.read_bytes()
        for path in sorted((GOLDEN / f"version-{version}").iterdir())
        if path.suffix in (".segment", ".snapshot")
    }


def test_golden_log_of_version_1_is_read() -> None:
    files = {name: data for name, data in golden(1).items() if name.startswith("log-")}
    folder = MemoryDirectory()
    for name, data in files.items():
        folder.create(name).inode.data[:] = data
    log = WriteAheadLog.open(folder, SETTINGS, salts(2))
    assert log_contents(log) == written()[1].snapshot()
    assert log.recovered[1].configs == []
    assert not log.findings


def test_golden_log_of_version_1_matches_reference_decoder() -> None:
    shelf = ReferenceLog()
    previous = end = 0
    files = {name: data for name, data in golden(1).items() if name.startswith("log-")}
    assert len(files) == 2
    for name, data in sorted(files.items()):
        header = oracle.parse_header(data)
        assert header == oracle.parse_header(data[-64:])
        assert header["version"] == 1
        assert name == f"log-{header['number']:016x}"
        assert (header["continues"], header["chain"]) == (end, previous)
        rows = oracle.scan(data, 64, header["salt"], header["number"], previous)
        previous, end = rows[-1].crc, (header["number"] << 32) + rows[-1].end
        assert not any(data[rows[-1].end : -64])
        for row in rows:
            assert row.watermark <= (header["number"] << 32) + row.offset
            if row.kind == 1:
                one = entry(row.term, row.body, row.entry)
                shelf.apply(Append(row.group, row.index, (one,)))
            elif row.kind == 2:
                vote, last = struct.unpack("<QQ", row.body)
                shelf.apply(HardState(row.group, row.term, vote))
                book = shelf.groups.get(row.group, ReferenceGroup())
                assert row.index == book.end
                assert last == (book.entries[-1][0] if book.entries else book.base[1])
            else:
                shelf.apply(SnapshotMarker(row.group, row.index, row.term, row.body))
    assert shelf.snapshot() == written()[1].snapshot()


def test_written_files_equal_golden_files() -> None:
    assert written()[0] | snapshot() == golden(1)


def test_golden_snapshot_of_version_1_is_read() -> None:
    (name, data), *_ = [item for item in golden(1).items() if item[0].startswith("snapshot-")]
    folder = MemoryDirectory()
    folder.create(name).inode.data[:] = data
    snapshots = SnapshotStore(folder, 1)
    (found,) = snapshots.find()
    assert (found.last, found.term, found.config) == (5, 3, b"config")
    assert list(snapshots.read_chunks(found)) == [b"first", b"second piece"]


def test_documented_example_encodes_as_described() -> None:
    assert log_format.__doc__
    example = log_format.__doc__.split("nothing was durable::")[1].strip()
    batch = RecordBatch(56, log_format.crc_seed(0), make_position(1, HEADER_BYTES), 0, 0)
    batch.put_entries(1, 5, (entry(3, b"hi"),))
    assert bytes(batch.data).hex(" ") == bytes.fromhex(example).hex(" ")


def test_positions_and_segment_names_round_trip() -> None:
    position = make_position(0x123, 0x456)
    assert (segment_of(position), offset_of(position)) == (0x123, 0x456)
    assert make_position(1, 2**32 - 1) < make_position(2, 0)
    assert parse_segment_name(segment_name(0xABC)) == 0xABC
    for name in ("log-", "log-12", "lock", "log-00000000000000AB", "spare-0000000000000001"):
        assert parse_segment_name(name) is None
    assert parse_segment_name("log-" + "f" * 16) is None


@pytest.mark.parametrize("copy", [0, 1])
def test_one_valid_header_copy_is_enough(copy: int) -> None:
    header = SegmentHeader(5, 2**64 - 1, 77, 88)
    packed = pack_header(header)
    assert len(packed) == HEADER_BYTES
    for byte in range(HEADER_BYTES):
        damaged = bytearray(packed + packed)
        damaged[copy * HEADER_BYTES + byte] ^= 4
        assert parse_header(bytes(damaged), "x", 5) == header
        damaged[(1 - copy) * HEADER_BYTES + byte] ^= 4
        assert parse_header(bytes(damaged), "x", 5) is None
    assert parse_header(packed + packed, "x", 6) is None
    assert parse_header(packed[:-1], "x", 5) is None
    assert parse_header(b"", "x", 5) is None


if __name__ == "__main__":
    folder = GOLDEN / f"version-{log_format.VERSION}"
    folder.mkdir(parents=True)
    for name, data in (written()[0] | snapshot()).items():
        suffix = ".segment" if name.startswith("log-") else ".snapshot"
        (folder / f"{name}{suffix}").write_bytes(data)
