"""The log's reserve for starts and votes on a full disk survives a power loss."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator

import pytest
from storage.memory_directory import Crash, MemoryDirectory, crash_states, fail_at
from storage.reference_log import LogWriter, entry, log_contents, salts

from engine.storage.entries import Append, HardState, SnapshotMarker
from engine.storage.log_format import STATE_BYTES, segment_of
from engine.storage.log_index import encoded_size
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog

SETTINGS = WalConfig(segment_bytes=8192, spare_segments=1, cache_bytes=1000, step_bytes=8192)
STARTS = 4
"""Starts, each with a vote, that the reserve of these small segments must last for."""
SEEDS = itertools.count(1)


def opened(folder: MemoryDirectory) -> WriteAheadLog:
    return WriteAheadLog.open(folder, SETTINGS, salts(next(SEEDS)))


def new_writer(folder: MemoryDirectory) -> LogWriter:
    writer = LogWriter(opened(folder))
    writer.append_and_sync(SnapshotMarker(1, 0, 0, b"members"), HardState(1, 1, 1))
    return writer


def next_entry(writer: LogWriter, size: int) -> Append:
    return Append(1, writer.reference.groups[1].end + 1, (entry(1, b"." * size),))


def after_power_loss(folder: MemoryDirectory) -> MemoryDirectory:
    """Return a full disk that has lost everything that was not synced."""
    left = folder.after_crash(lambda: False, lambda size: size)
    left.capacity = 0
    return left


def start_and_vote_on_full_disk(folder: MemoryDirectory) -> dict[int, tuple[object, ...]]:
    """Start several times, with a vote and a power loss each. Return what the first start found."""
    folder.capacity = 0
    log = opened(folder)
    found = log_contents(log)
    for term in range(2, 2 + STARTS):
        log.append([HardState(1, term, 1)])
        log.mark_synced(log.sync())
        while log.maintain():
            pass
        log.check()
        folder = after_power_loss(folder)
        log = opened(folder)
        assert log_contents(log) == {1: ((term, 1), *found[1][1:])}
    return found


@pytest.mark.parametrize("spare", ["emergency", "reserved", "filled", "released", "inherited"])
def test_log_starts_on_full_disk_after_power_loss_at_every_fill_level(spare: str) -> None:
    """Near the end of a segment the reserve lies in a spare, which has one of several origins."""
    for size in range(5000, 8400, 56):
        folder = MemoryDirectory()
        writer = new_writer(folder)
        write = next_entry(writer, size)
        if spare in ("reserved", "inherited"):
            assert writer.log.reserve(encoded_size(write) + STATE_BYTES)
        if spare == "inherited":  # from a process that was killed before any sync
            folder.capacity = 0
            writer.log = opened(folder)
            folder.capacity = 1 << 20
        elif spare == "filled":
            writer.log.maintain()
        elif spare == "released":
            writer.log.release()
        writer.append_and_sync(write)
        found = start_and_vote_on_full_disk(after_power_loss(folder))
        assert found == writer.reference.snapshot()


def torn_rotations(left_bytes: int) -> Iterator[tuple[LogWriter, MemoryDirectory]]:
    """Yield the full disks that a power loss can leave while the log moves into its only spare,
    from a segment with about `left_bytes` of free space."""
    folder = MemoryDirectory()
    writer = new_writer(folder)
    writer.log.maintain()
    writer.append_and_sync(next_entry(writer, 7400 - left_bytes))
    folder.capacity = 0
    before = writer.append(next_entry(writer, 0))
    assert segment_of(writer.append(next_entry(writer, 3000))) == segment_of(before) + 1
    for left in crash_states(folder, 20, random.Random(left_bytes)):
        left.capacity = 0
        yield writer, left


def test_spare_of_a_torn_rotation_stays_the_reserve() -> None:
    for writer, left in torn_rotations(0):
        assert start_and_vote_on_full_disk(left) in writer.possible_states()


def test_interrupted_start_after_a_torn_rotation_keeps_the_reserve() -> None:
    rng = random.Random(1)
    for writer, torn in itertools.islice(torn_rotations(0), 12):
        for at in itertools.count(1):
            folder = torn.copy()
            folder.capacity = 0
            fail_at(folder, at, Crash)
            try:
                opened(folder)
            except Crash:
                left = folder.after_crash(lambda: rng.random() < 0.5, lambda size: size)
                assert start_and_vote_on_full_disk(left) in writer.possible_states()
            else:
                break


def test_header_of_a_torn_rotation_does_not_hide_later_votes() -> None:
    """The spare gets the same number again. Its old header would end the segment before it at the
    old position, in front of the votes."""
    for _, folder in torn_rotations(2000):
        log = opened(folder)
        last = len(log.recovered[1].terms)
        for term in range(2, 6):
            log.append([HardState(1, term, 1)])
            log.mark_synced(log.sync())
        folder.capacity = 1 << 20
        log.append([Append(1, last + 1, (entry(5, b"." * 3000),))], deferred=True)
        assert opened(folder.copy()).recovered[1].term == 5


def test_spare_stays_open_until_the_sync_that_covers_it_is_done() -> None:
    folder = MemoryDirectory()
    writer = new_writer(folder)
    earlier = writer.log.sync()
    writer.append(next_entry(writer, 7000))
    mark, files, names = writer.log.begin_sync()
    writer.log.mark_synced(earlier)
    assert (len(files), names) == (2, True)
    assert folder.open_files == set(files)
    writer.log.mark_synced(mark)
    assert len(folder.open_files) == 1


def test_spare_that_becomes_a_segment_during_its_sync_is_opened_once() -> None:
    folder = MemoryDirectory()
    writer = new_writer(folder)
    writer.append(next_entry(writer, 7000))
    mark, files, _ = writer.log.begin_sync()
    writer.append(next_entry(writer, 3000))
    assert folder.open_files == set(files)
    writer.log.mark_synced(mark)
    assert folder.open_files == set(files)
