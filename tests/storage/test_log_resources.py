"""Descriptors and disk space of the write-ahead log depend neither on its length nor on starts."""

from __future__ import annotations

import itertools
import random

import pytest
from storage.memory_directory import Crash, MemoryDirectory, crash_states, fail_at
from storage.reference_log import TINY, LogWriter, entry, log_contents, run_random_writes
from storage.test_recovery import check_whole
from storage.test_wal import finish_maintenance, opened
from support import ci_or_full

from engine.storage import wal
from engine.storage.entries import NOOP, Append, HardState, LogEnd, SnapshotMarker
from engine.storage.segments import SMALL_SEGMENT, WalConfig

OPEN_FILES_MAX = 4
"""The active segment, the one before until it is durable, a spare, and one that is read."""
ROOMY = WalConfig(segment_bytes=32 << 10, cache_bytes=0)


def segment_sizes(folder: MemoryDirectory) -> list[int]:
    return [len(folder.files[name].data) for name in folder.names() if name.startswith("log-")]


def start_and_lead(writer: LogWriter, folder: MemoryDirectory, settings: WalConfig) -> None:
    """Open the log again, and write what a new leader does: its vote and an empty entry."""
    group = writer.reference.groups.get(1)
    index = group.end + 1 if group else 1
    writer.log = opened(folder, settings, seed=index)
    writer.append_and_sync(HardState(1, 1000 + index, 1))
    writer.append_and_sync(Append(1, index, (entry(1000 + index, b"", NOOP),)))


def log_of_many_starts(
    folder: MemoryDirectory, starts: int, settings: WalConfig, seed: int = 0
) -> LogWriter:
    """Return a log as earlier releases leave it, with a mostly empty segment for each start."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wal, "choose_continuation", lambda recovery, _: recovery.durable_end())
        writer = LogWriter(opened(folder, settings))
        run_random_writes(writer, random.Random(seed), 5)
        writer.sync()
        for _ in range(starts):
            start_and_lead(writer, folder, settings)
    assert len(segment_sizes(folder)) > starts
    return writer


def test_long_log_is_written_read_recovered_and_removed_with_few_open_files() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    for index in range(1, 400):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 600),)))
        writer.log.maintain()
    assert len(segment_sizes(folder)) > 100
    assert len(writer.log.entries(1, 1, 399, 1 << 30)) == 399
    writer.log.close()
    assert not folder.open_files
    writer.log = opened(folder)
    assert log_contents(writer.log) == writer.reference.snapshot()
    writer.log.recycle_up_to(1 << 30)
    writer.append_and_sync(SnapshotMarker(1, 398, 1, b""))
    finish_maintenance(writer.log)
    assert len(segment_sizes(folder)) <= 2 < 100 < len(folder.names()), "they are spares now"
    writer.log.close()
    opened(folder).close()
    assert not folder.open_files
    assert folder.open_files_max <= OPEN_FILES_MAX


def test_writes_that_outrun_the_spares_keep_few_files_open() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder, WalConfig(segment_bytes=8 << 20, cache_bytes=0)))
    for index in range(1, 101):
        writer.append_and_sync(Append(1, index, (entry(1, bytes(200_000)),)))
    assert set(segment_sizes(folder)) == {SMALL_SEGMENT}
    assert folder.open_files_max <= OPEN_FILES_MAX


def test_starts_add_no_disk_space() -> None:
    folder, settings = MemoryDirectory(), WalConfig(segment_bytes=SMALL_SEGMENT // 4)
    writer = LogWriter(opened(folder, settings))
    writer.append_and_sync(Append(1, 1, (entry(1, b"the only key"),)))
    finish_maintenance(writer.log)
    used = folder.used_bytes()
    for _ in range(300):
        start_and_lead(writer, folder, settings)
        finish_maintenance(writer.log)
        assert folder.used_bytes() == used
    assert log_contents(opened(folder, settings)) == writer.reference.snapshot()


@pytest.mark.parametrize("is_reset", [False, True], ids=["damaged", "snapshot lost"])
def test_starts_with_missing_entries_keep_the_evidence_and_add_no_disk_space(is_reset) -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder, ROOMY))
    writer.append_and_sync(*(Append(1, i, (entry(1, b"body %d" % i),)) for i in range(1, 4)))
    (data,) = [inode.data for inode in folder.files.values()]
    if is_reset:
        writer.log.reset_group(1, LogEnd(1, 3))
        writer.sync()
    else:
        data[data.index(b"body 1")] ^= 1
    for seed in range(10):
        assert opened(folder, ROOMY, seed).recovered[1].missing_until == LogEnd(1, 3)
        assert len(segment_sizes(folder)) == 2
        assert b"body 3" in folder.files[folder.names()[0]].data


def test_start_replaces_the_mostly_empty_segments_of_earlier_releases() -> None:
    folder = MemoryDirectory()
    writer = log_of_many_starts(folder, 100, ROOMY)
    for index in range(1, 30):  # a full segment behind them
        writer.append_and_sync(Append(7, index, (entry(1, bytes(2000)),)))
    folder.open_files.clear()
    folder.open_files_max = 0
    for _ in range(2):
        log = opened(folder, ROOMY)
        check_whole(log, [writer.reference.snapshot()])
        log.check()
        log.close()
        assert len(segment_sizes(folder)) <= 2
    assert folder.open_files_max <= OPEN_FILES_MAX


def test_start_does_not_copy_full_segments() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    for index in range(1, 30):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 400),)))
    full = folder.names()[:-2]
    opened(folder)
    assert folder.names()[: len(full)] == full


@pytest.mark.parametrize("seed", range(ci_or_full(1, 30)))
def test_power_failure_while_segments_are_replaced_loses_nothing(seed: int) -> None:
    rng, first, settings = random.Random(seed), MemoryDirectory(), ROOMY._replace(spare_segments=0)
    expected = [log_of_many_starts(first, 3, settings, seed).reference.snapshot()]
    for at in itertools.count(1):
        folder = first.copy()
        fail_at(folder, at, Crash)
        try:
            opened(folder, settings)
        except Crash:
            for left in crash_states(folder, 1, rng):
                check_whole(opened(left, settings, seed=at), expected)
                assert len(segment_sizes(left)) <= 2, "the next start completes the removal"
        else:
            break
    assert len(segment_sizes(folder)) < len(segment_sizes(first))


@pytest.mark.parametrize("seed", range(ci_or_full(20, 500)))
def test_replaced_segments_keep_truncations_snapshots_and_votes(seed: int) -> None:
    """Each start continues the log at an older position, whose state its records must correct."""
    folder, rng, settings = (
        MemoryDirectory(),
        random.Random(seed),
        TINY._replace(segment_bytes=8192),
    )
    writer = LogWriter(opened(folder, settings))
    for life in range(12):
        run_random_writes(writer, rng, rng.choice((1, 2, 10)))
        writer.log = opened(folder, settings, seed=life)
        check_whole(writer.log, [writer.reference.snapshot()])
        writer.log.check()


def test_damage_to_copied_entries_is_reported() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder, ROOMY))
    writer.append_and_sync(HardState(1, 4, 2), Append(1, 1, (entry(4, b"copied"),)))
    opened(folder, ROOMY)
    (data,) = [inode.data for inode in folder.files.values()]
    data[data.index(b"copied")] ^= 1
    group = opened(folder, ROOMY).recovered[1]
    assert (group.term, group.vote, group.missing_until) == (4, 2, LogEnd(4, 1))
