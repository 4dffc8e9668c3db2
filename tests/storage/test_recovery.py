"""Recovery after a kill or a power failure: acknowledged writes always survive."""

from __future__ import annotations

import errno
import itertools
import random
from bisect import bisect_right
from typing import Any

import pytest
from storage.memory_directory import Crash, MemoryDirectory, crash_states, fail_at
from storage.reference_log import (
    TINY,
    LogWriter,
    ReferenceGroup,
    ReferenceLog,
    entry,
    log_contents,
    run_random_writes,
    salts,
    torn_batch_steps,
)
from support import ci_or_full, seed_count

from engine.storage.entries import CONFIG, Append, HardState, SnapshotMarker
from engine.storage.log_format import offset_of
from engine.storage.segments import WalConfig
from engine.storage.wal import DiskFull, WriteAheadLog


def reopened(folder: MemoryDirectory, settings: WalConfig = TINY, seed: int = 2) -> WriteAheadLog:
    return WriteAheadLog.open(folder, settings, salts(seed))


def check_whole(log: WriteAheadLog, versions: list[dict[int, tuple[Any, ...]]]) -> int:
    """Check that the log equals one of these states, with nothing missing; return its index."""
    assert not [finding for finding in log.findings if finding.damage], log.findings
    assert all(group.missing_until is None for group in log.recovered.values())
    found = log_contents(log)
    assert found in versions, (found, versions)
    return versions.index(found)


@pytest.mark.parametrize("seed", range(ci_or_full(12, 200)))
def test_log_is_recovered_after_kill(seed: int) -> None:
    folder = MemoryDirectory()
    rng = random.Random(seed)
    writer = LogWriter(reopened(folder))
    for life in range(4):
        run_random_writes(writer, rng, 15)
        writer.log.close()
        writer = LogWriter(reopened(folder, seed=life), writer.reference)
        assert log_contents(writer.log) == writer.reference.snapshot()
        assert not writer.log.findings


# --- torn writes ---------------------------------------------------------------------------------


def filled_log(
    size: int, folder: MemoryDirectory, settings: WalConfig
) -> tuple[LogWriter, list[int]]:
    """Return a log of one segment, and the number of whole records by the offset of each record's
    end."""
    writer = LogWriter(WriteAheadLog.open(folder, settings, salts()))
    rng = random.Random(5)
    ends = []
    index = 0
    while offset_of(mark := writer.log.append([])) < size:
        some = tuple(entry(1, rng.randbytes(rng.randint(0, 700))) for _ in range(rng.randint(1, 4)))
        at = offset_of(mark)
        writer.append(Append(1, index + 1, some))
        for one in some:
            at += 48 + (len(one.body) + 7 & ~7)
            ends.append(at)
        index += len(some)
    return writer, ends


@pytest.mark.parametrize("zeros", [False, True])
def test_truncation_keeps_whole_records_before_it(zeros: bool) -> None:
    settings = WalConfig(segment_bytes=68 << 10, spare_segments=0)
    folder = MemoryDirectory()
    writer, ends = filled_log(64 << 10, folder, settings)
    name = writer.log._active.name
    whole = bytes(folder.files[name].data)
    terms = [1] * len(ends)
    step = ci_or_full(97 if zeros else 3 * 97, 1)
    near = {end + by for end in ends for by in (-1, 0, 1)}
    for cut in sorted({*range(0, 64 << 10, step), *near}):
        left = MemoryDirectory()
        inode = left.create(name).inode
        inode.data[:] = whole[:cut] + (bytes(len(whole) - cut) if zeros else b"")
        log = reopened(left, settings)
        # Replacing zeros by zeros changes nothing.
        kept = bisect_right(ends, len(whole) - len(whole[cut:].lstrip(b"\0")) if zeros else cut)
        found = log.recovered[1].terms if 1 in log.recovered else []
        assert found == terms[:kept], cut
        assert all(group.missing_until is None for group in log.recovered.values())
        if cut % 97 == 0 and kept:
            bodies = [one.body for one in log.entries(1, 1, kept, 1 << 20)]
            assert bodies == [body for _, _, body in writer.reference.groups[1].entries[:kept]]
        log.close()


# --- power failures ------------------------------------------------------------------------------


def rotate(writer: LogWriter) -> None:
    for index in range(1, 40):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 40),)))
        writer.log.maintain()


def overwrite(writer: LogWriter) -> None:
    writer.append_and_sync(
        HardState(1, 1, 1), Append(1, 1, tuple(entry(1, b"old %d" % i) for i in range(9)))
    )
    writer.append_and_sync(
        HardState(1, 2, 0), Append(1, 4, (entry(2, b"new"),)), HardState(2, 2, 2)
    )
    writer.append(Append(1, 5, (entry(2, b"newer"),)))
    writer.append_and_sync(Append(1, 5, (entry(3, b"newest", CONFIG),)), HardState(1, 3, 3))


def compact(writer: LogWriter) -> None:
    for index in range(1, 80):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 40),)))
        if index % 10 == 0:
            writer.append_and_sync(SnapshotMarker(1, index - 3, 1, b"config %d" % index))
        while writer.log.maintain():
            pass


def install(writer: LogWriter) -> None:
    writer.append_and_sync(
        Append(1, 1, (entry(1, b"a"), entry(1, b"b"))), Append(2, 1, (entry(1, b"c"),))
    )
    writer.append_and_sync(SnapshotMarker(1, 50, 4, b"installed"))
    writer.append_and_sync(HardState(1, 5, 0), Append(1, 51, (entry(5, b"d"),)))
    writer.append_and_sync(SnapshotMarker(1, 51, 5, b"own"))


def terms_and_votes(writer: LogWriter) -> None:
    for term in range(1, 30):
        writer.append(HardState(term % 3 + 1, term, term % 2))
        if term % 2:
            writer.sync()


SCRIPTS = [rotate, overwrite, compact, install, terms_and_votes]


def run_to_crash(
    folder: MemoryDirectory, play: Any, at: int, start: ReferenceLog
) -> LogWriter | None:
    """Open the log and write until the n-th operation crashes; return the durable state, or None if
    all operations succeeded."""
    writer: LogWriter | None = None
    fail_at(folder, at, Crash)
    try:
        log = reopened(folder)
        writer = LogWriter(log)
        play(writer)
    except Crash:
        folder.hook = lambda operation, name: None
        if writer is None:
            writer = LogWriter.__new__(LogWriter)
            writer.records, writer.durable, writer.reference = [], 0, start
        return writer
    return None


@pytest.mark.parametrize("play", SCRIPTS)
def test_power_failure_loses_no_acknowledged_write(play: Any) -> None:
    rng = random.Random(3)
    at = ci_or_full(3, 1)
    while True:
        folder = MemoryDirectory()
        writer = run_to_crash(folder, play, at, ReferenceLog())
        if writer is None:
            break
        versions = writer.possible_states()
        for left in crash_states(folder, ci_or_full(3, 20), rng):
            log = reopened(left)
            check_whole(log, versions)
            before = log_contents(log)
            log.close()
            again = reopened(left, seed=9)
            assert log_contents(again) == before
            again.close()
        at += ci_or_full(5, 1)
    assert at > 15


def test_power_failure_while_opening_loses_nothing() -> None:
    """After a kill with a torn end, recovery itself is interrupted at every operation,
    repeatedly."""
    rng = random.Random(8)
    for seed in range(ci_or_full(1, 40)):
        first = MemoryDirectory()
        writer = LogWriter(reopened(first))
        run_random_writes(writer, random.Random(seed), 12)
        versions = writer.possible_states()
        for torn in crash_states(first, ci_or_full(2, 8), rng):
            at = 1
            while True:
                folder = torn.copy()
                fail_at(folder, at, Crash)
                try:
                    log = reopened(folder, seed=seed)
                except Crash:
                    folder.hook = lambda operation, name: None
                else:
                    folder.hook = lambda operation, name: None
                    break
                for left in crash_states(folder, ci_or_full(1, 4), rng):
                    fail_at(left, rng.randint(1, 30), Crash)
                    try:
                        check_whole(reopened(left, seed=at), versions)
                    except Crash:
                        pass
                    left.hook = lambda operation, name: None
                    for final in crash_states(left, 1, rng):
                        check_whole(reopened(final, seed=at + 1), versions)
                at += 1
            check_whole(log, versions)


def test_recovered_entries_are_durable_after_open() -> None:
    """After a kill, data is only in the page cache; after an open, it must survive a power
    failure."""
    rng = random.Random(4)
    for seed in range(ci_or_full(20, 200)):
        folder = MemoryDirectory()
        writer = LogWriter(reopened(folder))
        run_random_writes(writer, random.Random(seed), 10)
        log = reopened(folder, seed=seed)
        found = log_contents(log)
        assert found == writer.reference.snapshot()
        for left in crash_states(folder, 3, rng):
            assert log_contents(reopened(left)) == found


@pytest.mark.parametrize("seed", range(seed_count(3, 200)))
def test_log_continues_on_full_disk_after_power_failures(seed: int) -> None:
    """The open is interrupted at each operation. What it has found stays, and so does what is
    written over a torn batch."""
    rng, first, settings = random.Random(seed), MemoryDirectory(), WalConfig(2048, 1, 100, 2048)
    writer = LogWriter(reopened(first, settings))
    run_random_writes(writer, rng, 25)
    versions, continued = writer.possible_states(), 0
    for torn in crash_states(first, 4, rng):
        for at in itertools.count(1):
            folder = torn.copy()
            folder.capacity = 0
            fail_at(folder, at, Crash)
            try:
                log = reopened(folder, settings)
            except (Crash, DiskFull) as error:
                for left in crash_states(folder, 2, rng):
                    check_whole(reopened(left, settings, seed=at), versions)
                if isinstance(error, Crash):
                    continue
                break
            folder.hook, folder.capacity = lambda operation, name: None, 1 << 20
            found = versions[check_whole(log, versions)]
            log.mark_synced(log.sync())
            log.append([HardState(77, 1, 1)])
            log.mark_synced(log.sync())
            log.check()
            for left in crash_states(folder, 2, rng):
                later = log_contents(reopened(left, settings, seed=3))
                assert later.pop(77)[0] == (1, 1)
                assert later == found
            continued += 1
            break
    assert continued


def test_torn_batch_does_not_return_on_full_disk() -> None:
    """A torn batch's later records would verify again if its first one were written again."""
    folder, settings = MemoryDirectory(), WalConfig(8192, 1, 1000, 2048)
    log = reopened(folder, settings)
    log.append([Append(1, 1, (entry(1, b"kept"),))])
    log.mark_synced(log.sync())
    log.append([Append(1, 2, (entry(1, b"lost" * 400), entry(1, b"torn")))])
    (data,) = [inode.data for inode in folder.files.values()]
    data[data.index(b"lost")] ^= 1
    folder.capacity = 0
    assert len(reopened(folder, settings).recovered[1].terms) == 1
    assert b"torn" not in data


@pytest.mark.parametrize("capacity", [0, 1 << 20], ids=["full", "free"])
def test_unsynced_tail_is_rewritten_after_failed_sync(capacity: int) -> None:
    folder = MemoryDirectory()
    writer = LogWriter(reopened(folder))
    writer.append_and_sync(HardState(1, 1, 1), Append(1, 1, (entry(1, b"safe"),)))
    writer.append(Append(1, 2, (entry(1, b"in the cache only"),)))

    def broken(operation: str, name: str) -> None:
        if operation == "fdatasync":
            for inode in folder.files.values():
                inode.pending = []  # marked as clean, and never written
            raise OSError(errno.EIO, "broken")

    folder.hook = broken
    with pytest.raises(OSError, match="broken"):
        writer.log.sync()
    folder.hook = lambda operation, name: None
    with pytest.raises(OSError, match="broken"):
        writer.log.sync()
    with pytest.raises(OSError, match="broken"):
        writer.log.append([HardState(1, 2, 2)])
    folder.capacity = capacity
    log = reopened(folder)
    assert [one.body for one in log.entries(1, 1, 2, 100)] == [b"safe", b"in the cache only"]
    left = folder.after_crash(lambda: False, lambda size: size)
    assert log_contents(reopened(left)) == log_contents(log)


# --- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_log_survives_failure_of_each_disk_operation(number: int) -> None:
    """An error ends the process, or changes nothing; acknowledged data is there afterwards."""
    at = 0
    passed = False
    while not passed:
        at += ci_or_full(3, 1)
        folder = MemoryDirectory()
        writer: LogWriter | None = None
        fail_at(folder, at, lambda: OSError(number, "broken"))
        try:
            writer = LogWriter(reopened(folder))
            compact(writer)
            passed = len(folder.operations) < at
        except OSError as error:
            if error.errno != number:
                raise
        folder.hook = lambda operation, name: None
        if writer is None:
            continue
        versions = writer.possible_states()
        check_whole(reopened(folder), versions)
        check_whole(reopened(folder.after_crash(lambda: False, lambda size: size)), versions)
    assert at > 100


def test_reference_log_detects_difference() -> None:
    """Test of the model itself: overwritten entries, a base inside the log, and one beyond it."""
    book = ReferenceGroup()
    for write in (
        Append(1, 1, (entry(1, b"a"), entry(1, b"b"), entry(1, b"c"))),
        *torn_batch_steps(Append(1, 2, (entry(2, b"B"), entry(2, b"C")))),
        SnapshotMarker(1, 2, 2, b"x"),
    ):
        book.apply(write)
    assert book.snapshot() == ((0, 0), (2, 2, b"x"), ((2, 1, b"C"),))
    book.apply(SnapshotMarker(1, 3, 9, b"y"))
    assert book.snapshot() == ((0, 0), (3, 9, b"y"), ())
