"""Corruption of the write-ahead log: flipped bits and lost segments are always reported."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
from storage.memory_directory import MemoryDirectory
from storage.reference_log import (
    LogWriter,
    ReferenceLog,
    end_of,
    entry,
    log_contents,
    run_random_writes,
    salts,
)
from support import ci_or_full

from engine.errors import DamagedData, RefusedError
from engine.storage.entries import CONFIG, Append, HardState, LogEnd, SnapshotMarker
from engine.storage.log_format import HEADER_BYTES, SegmentHeader, offset_of, pack_header
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog

SMALL = WalConfig(segment_bytes=4096, spare_segments=0, cache_bytes=0)


def opened(folder: MemoryDirectory, seed: int = 2, settings: WalConfig = SMALL) -> WriteAheadLog:
    return WriteAheadLog.open(folder, settings, salts(seed))


def two_groups(writer: LogWriter) -> list[tuple[int, int]]:
    """Write nearly 4 KiB of all record kinds; return (records, offset) after each acknowledged
    batch."""
    writer.append_and_sync(SnapshotMarker(1, 0, 0, b"first config"), HardState(1, 1, 1))
    settled = []
    for index in range(1, 9):
        writes: list[Any] = [Append(1, index, (entry(1 + index // 4, b"one %d" % index * 3),))]
        if index % 2:
            writes.append(Append(2, index // 2 + 1, (entry(index, b"two", CONFIG),)))
        if index % 3 == 0:
            writes.append(HardState(2, index, 2))
        writer.append_and_sync(*writes)
        settled.append((len(writer.records), offset_of(writer.log._end)))
    assert 3000 < settled[-1][1] < 4096, settled
    return settled


def check_damage_reported(log: WriteAheadLog, writer: LogWriter) -> set[int]:
    """Check that each group has its acknowledged entries or reports them as missing; return the
    damaged groups."""
    full = writer.reference.snapshot()
    found = log_contents(log)
    lost = set()
    for number, book in full.items():
        have = found.get(number, ((0, 0), (0, 0, b""), ()))
        group = log.recovered.get(number)
        missing = group.missing_until if group else None
        if missing is not None:
            lost.add(number)
            assert missing >= end_of(book)
        else:
            assert end_of(have) >= end_of(book), (number, have, book)
        assert have[0] == book[0], "a vote was forgotten"
    return lost


def logs(groups: dict[int, Any]) -> dict[int, Any]:
    """Return the logs that are not empty, without their hard states."""
    return {n: group[1:] for n, group in groups.items() if group[1:] != ((0, 0, b""), ())}


def earlier_logs(writer: LogWriter) -> Iterator[dict[int, Any]]:
    """Yield the logs at each earlier moment."""
    reference = ReferenceLog()
    yield logs(reference.snapshot())
    for record in writer.records:
        reference.apply(record)
        yield logs(reference.snapshot())


def moments(writer: LogWriter, number: int) -> list[tuple[Any, ...]]:
    """Return all earlier states of a group's log."""
    shelf, found = ReferenceLog(), []
    for record in writer.records:
        shelf.apply(record)
        found.append(shelf.snapshot().get(number, ((0, 0), (0, 0, b""), ()))[1:])
    return found


def repair(log: WriteAheadLog, writer: LogWriter) -> None:
    """Append the missing entries again, as a leader would."""
    found = log_contents(log)
    for number, (_, base, entries) in writer.reference.snapshot().items():
        _, have, mine = found.get(number, ((0, 0), (0, 0, b""), ()))
        if have != base:
            log.append([SnapshotMarker(number, *base)])
            mine = () if have[0] < base[0] else mine
        same = 0
        while same < min(len(mine), len(entries)) and mine[same] == entries[same]:
            same += 1
        if entries[same:]:
            some = tuple(entry(term, body, kind) for term, kind, body in entries[same:])
            log.append([Append(number, base[0] + same + 1, some)])
    log.mark_synced(log.sync())


def test_every_flipped_bit_of_durable_data_is_reported() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    settled = two_groups(writer)
    name = writer.log._active.name
    whole = bytes(folder.files[name].data)
    last = offset_of(writer.log._written_watermark)
    used = settled[-1][1]
    seen = {"lost": 0, "harmless": 0, "torn": 0}
    full = writer.reference.snapshot()
    earlier = list(earlier_logs(writer))
    bits = range(0, len(whole) * 8, ci_or_full(7, 1))  # in CI a bit of each byte
    for bit in bits:
        left = MemoryDirectory()
        left.create(name).inode.data[:] = whole
        left.files[name].data[bit // 8] ^= 1 << bit % 8
        log = opened(left)
        found = log_contents(log)
        assert logs(found) in earlier
        lost = check_damage_reported(log, writer)
        inside = HEADER_BYTES <= bit // 8 < last
        assert any(finding.damage for finding in log.findings) == inside, bit
        seen["lost" if lost else "harmless" if found == full else "torn"] += 1
        if not inside:
            assert not lost
            assert found == full, "only the watermark behind the last batch may be dropped"
        if bit % ci_or_full(29, 5) == 0:
            again = opened(left, seed=3)
            assert log_contents(again) == found
            assert {n for n, group in again.recovered.items() if group.missing_until} == lost
            repair(again, writer)
            healed = opened(left, seed=4)
            assert check_damage_reported(healed, writer) == set()
            assert log_contents(healed) == full
    assert seen["torn"] == 0
    assert seen["lost"] > len(bits) * used // len(whole) // 2
    assert seen["harmless"] > 0


def test_damage_is_reported_with_unsynced_batch_behind_it() -> None:
    """The second batch was written before the first was known to be durable."""
    folder = MemoryDirectory()
    log = opened(folder)
    first = log.append([Append(1, 1, (entry(1, b"first"),))])
    log.sync()
    log.append([Append(1, 2, (entry(1, b"second"),))], deferred=True)
    log.mark_synced(first, write_watermark=False)
    log.write_watermark()
    left = folder.copy()
    data = left.files[log._active.name].data
    data[bytes(data).index(b"first")] ^= 1
    recovered = opened(left).recovered[1]
    assert recovered.terms == []
    assert recovered.missing_until is not None
    assert recovered.missing_until >= LogEnd(1, 1)


def test_torn_last_batch_is_not_reported_as_damage() -> None:
    """A flipped bit in a batch that no watermark covers may be a torn write: the batch is
    dropped."""
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    two_groups(writer)
    before = writer.reference.snapshot()
    begin = offset_of(writer.log._end)
    writer.log.append([Append(1, 9, (entry(9, b"never acknowledged"),))])
    name = writer.log._active.name
    for at in range(begin, offset_of(writer.log._end)):
        left = folder.copy()
        left.files[name].data[at] ^= 16
        log = opened(left)
        assert not any(finding.damage for finding in log.findings)
        found = log_contents(log)
        assert {n: book for n, book in found.items() if n == 2} == {2: before[2]}
        assert found[1][:2] == before[1][:2]
        assert found[1][2][:8] == before[1][2]


@pytest.mark.parametrize("seed", sorted({*range(ci_or_full(15, 300)), 224}))
def test_random_damage_in_many_segments_is_reported(seed: int) -> None:
    settings = WalConfig(segment_bytes=2048, spare_segments=1, cache_bytes=0, step_bytes=2048)
    rng = random.Random(seed)
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder, 1, settings))
    run_random_writes(writer, rng, 40)
    writer.sync()
    while writer.log.maintain():
        pass
    names = [name for name in folder.names() if name.startswith("log-")]
    for _ in range(10):
        left = folder.copy()
        name = rng.choice(names)
        data = left.files[name].data
        action = rng.randrange(4)
        if action == 0:
            left.remove(name)
        elif action == 1:
            del data[rng.randrange(len(data)) :]
        elif action == 2:
            begin = rng.randrange(len(data))
            data[begin : begin + 512] = bytes(len(data[begin : begin + 512]))
        else:
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        log = opened(left, 2, settings)
        if name == names[-1] or writer.log.has_unwritten_watermark:
            continue  # only its own end proves that it existed, or the record had no space
        lost = check_damage_reported(log, writer)
        for number, book in log_contents(log).items():
            assert (number in lost and not book[2]) or book[1:] in moments(writer, number)
        again = opened(left, 3, settings)
        assert log_contents(again) == log_contents(log)
        assert {n for n, group in again.recovered.items() if group.missing_until} == lost
        repair(again, writer)
        assert check_damage_reported(opened(left, 4, settings), writer) == set()


def test_damage_is_reported_until_log_reaches_old_end() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    writer.append_and_sync(
        HardState(1, 5, 3), *(Append(1, i, (entry(i, b"%d" % i),)) for i in range(1, 4))
    )
    writer.append_and_sync(Append(1, 4, (entry(4, b"4"),)))
    name = writer.log._active.name
    at = bytes(folder.files[name].data).index(b"2\0\0\0\0\0\0\0")
    folder.files[name].data[at] ^= 1
    for life in range(3):
        log = opened(folder, seed=life)
        group = log.recovered[1]
        assert (group.term, group.vote, group.terms, group.missing_until) == (
            5,
            3,
            [1],
            LogEnd(4, 4),
        )
        assert any(finding.damage for finding in log.findings) == (life == 0)
    log.append([Append(1, 2, (entry(2, b"2"), entry(3, b"3")))])
    log.mark_synced(log.sync())
    log = opened(folder, seed=7)
    assert log.recovered[1].missing_until == LogEnd(4, 4)
    while not log.maintain():
        log.append([HardState(2, log._end, 0)])  # through several segments
        log.mark_synced(log.sync())
        if len(log._segments) > 8:
            break
    log = opened(folder, seed=8)
    assert log.recovered[1].missing_until == LogEnd(4, 4)
    assert name in folder.names(), "the damaged segment stays"
    log.append([Append(1, 4, (entry(5, b"another"),))])
    log = opened(folder, seed=9)
    assert log.recovered[1].missing_until is None
    assert log.recovered[1].terms == [1, 2, 3, 5]


def test_damaged_segments_are_kept_while_entries_are_missing() -> None:
    """An operator may want to recover their content."""
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    writer.append_and_sync(*(Append(1, i, (entry(i, b"body %d" % i),)) for i in range(1, 4)))
    name = writer.log._active.name
    folder.files[name].data[bytes(folder.files[name].data).index(b"body 1")] ^= 1

    def go_on(log: WriteAheadLog) -> None:
        for term in range(300):
            log.append([HardState(2, term, 0)])
            log.mark_synced(log.sync())
            log.maintain()

    log = opened(folder)
    assert (log.recovered[1].terms, log.recovered[1].missing_until) == ([], LogEnd(3, 3))
    go_on(log)
    assert name in folder.names()
    log.append([SnapshotMarker(1, 3, 3, b"")])
    go_on(log)
    assert name not in folder.names()


def test_read_entries_are_verified() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    writer.append_and_sync(*(Append(1, i, (entry(i, b"body %d" % i),)) for i in range(1, 5)))
    name = writer.log._active.name
    at = bytes(folder.files[name].data).index(b"body 3")
    folder.files[name].data[at] ^= 1
    assert len(writer.log.entries(1, 1, 2, 1000)) == 2
    with pytest.raises(DamagedData) as caught:
        writer.log.entries(1, 2, 4, 1000)
    assert caught.value.path == name


def test_log_of_other_version_is_rejected() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    name = writer.log._active.name
    data = folder.files[name].data
    import struct

    from engine.kernels.checksum import crc32c

    other = pack_header(SegmentHeader(1, 1, 0, 0))
    other = other[:8] + struct.pack("<I", 2) + other[12:-4]
    data[:HEADER_BYTES] = other + struct.pack("<I", crc32c(other))
    with pytest.raises(RefusedError, match="format 2"):
        opened(folder)


def test_recycled_segment_contents_do_not_verify() -> None:
    """The bytes of one segment under the name of another, as after a lost rename."""
    folder = MemoryDirectory()
    settings = WalConfig(segment_bytes=2048, spare_segments=0, cache_bytes=0)
    writer = LogWriter(opened(folder, 1, settings))
    for index in range(1, 60):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 60),)))
    names = [name for name in folder.names() if name.startswith("log-")]
    folder.files[names[1]].data[:] = folder.files[names[2]].data
    log = opened(folder, 2, settings)
    assert check_damage_reported(log, writer) == {1}
