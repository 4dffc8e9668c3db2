"""Reading logs without verifying checksums: intact data as always, damaged data as if intact."""

from __future__ import annotations

import random
from array import array
from pathlib import Path

import pytest

from engine.errors import UsageError
from engine.kernels import wal_records
from engine.kernels.checksum import crc32c
from engine.storage.entries import COMMAND, CONFIG, Append, Entry, HardState, SnapshotMarker
from engine.storage.filesystem import LocalDirectory
from engine.storage.log_format import (
    HEADER_BYTES,
    crc_seed,
    make_position,
    parse_header,
    record_bytes,
    scan,
    segment_name,
)
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog
from engine.testing.chaos.mutants import (
    MUTANTS,
    check_mutant,
    decode_unchecked,
    scan_unchecked,
)

GROUP = 1
BODIES = [b"body %d" % number + bytes(number % 13) for number in range(40)]


@pytest.fixture
def segment(tmp_path: Path) -> bytes:
    """Return a segment with both kinds of entries, several terms, and hard states between them."""
    rng, directory = random.Random(7), LocalDirectory(str(tmp_path))
    log = WriteAheadLog.open(
        directory, WalConfig(segment_bytes=1 << 14), lambda: rng.getrandbits(64)
    )
    log.append((SnapshotMarker(GROUP, 0, 0, b"config"), HardState(GROUP, 0, 0)))
    index = 0
    while index < len(BODIES):
        part = BODIES[index : index + rng.randint(1, 5)]
        kinds = [rng.choice((COMMAND, COMMAND, CONFIG)) for _ in part]
        entries = [
            Entry(1 + index // 20, kind, crc32c(body), body)
            for kind, body in zip(kinds, part, strict=True)
        ]
        log.append((Append(GROUP, index + 1, tuple(entries)),))
        log.mark_synced(log.sync())
        index += len(part)
    log.close()
    directory.close()
    return (tmp_path / segment_name(1)).read_bytes()


def test_unchecked_scan_reads_intact_and_damaged_data_alike(
    segment: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = parse_header(segment, segment_name(1), 1)
    assert header is not None
    right = scan(segment, HEADER_BYTES, header, header.chain)
    assert len(right.sizes) > len(BODIES)
    assert len(right.configs) > 3
    at = segment.index(b"body 20")
    damaged = bytearray(segment)
    damaged[at] ^= 1
    bad = bytes(damaged)
    assert len(scan(bad, HEADER_BYTES, header, header.chain).sizes) < len(right.sizes)
    monkeypatch.setattr(wal_records, "scan", scan_unchecked)
    assert scan(segment, HEADER_BYTES, header, header.chain) == right
    assert scan(bad, HEADER_BYTES, header, header.chain) == right
    number = max(n for n, offset in enumerate(right.offsets) if offset < at)
    offset, index = right.offsets[number], right.indexes[number]
    data = bad[offset : offset + record_bytes(right.sizes[number])]
    begin = make_position(1, offset)
    args = (data, begin, GROUP, index, 1, crc_seed(header.salt), array("Q", [begin]))
    assert wal_records.decode(*args, Entry) is None
    (entry,) = decode_unchecked(*args, Entry)
    assert entry.body.startswith(b"cody 20")
    assert entry.crc == crc32c(entry.body)


def test_only_mutants_are_accepted() -> None:
    for name in MUTANTS:
        assert check_mutant(name) == name
    with pytest.raises(UsageError, match="Unknown unsafe switch 'no-votes'"):
        check_mutant("no-votes")
