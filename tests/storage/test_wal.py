"""Write-ahead log in use: segments, disk space, sync marks, cache, maintenance."""

from __future__ import annotations

import errno
import os
import random
import threading
from pathlib import Path

import pytest
from storage.memory_directory import MemoryDirectory, crash_states, fail_at
from storage.reference_log import TINY, LogWriter, entry, log_contents, run_random_writes, salts
from support import ci_or_full

from engine.errors import EngineError
from engine.storage.entries import CONFIG, Append, HardState, LogEnd, SnapshotMarker
from engine.storage.filesystem import LocalDirectory
from engine.storage.log_format import STATE_BYTES, segment_of
from engine.storage.log_index import CACHED_ENTRIES_MAX, GroupIndex, encoded_size
from engine.storage.segments import SPARE_MIN, WalConfig
from engine.storage.wal import DiskFull, WriteAheadLog


def opened(folder: MemoryDirectory, settings: WalConfig = TINY, seed: int = 1) -> WriteAheadLog:
    return WriteAheadLog.open(folder, settings, salts(seed))


def finish_maintenance(log: WriteAheadLog) -> None:
    while log.maintain():
        pass


def test_empty_log_has_no_groups() -> None:
    folder = MemoryDirectory()
    log = opened(folder)
    assert log.recovered == {}
    assert log.findings == []
    assert log.free_bytes() > 0
    assert log.sync() == log.append([])
    log.close()
    log.close()
    assert opened(folder).recovered == {}


@pytest.mark.parametrize(
    ("column", "message"), [("cached", "columns differ"), ("configs", "not a known entry")]
)
def test_check_finds_a_column_that_a_snapshot_has_not_trimmed(monkeypatch, column, message):
    trim = GroupIndex._trim

    def trim_others(index, last):
        kept = getattr(index, column)[:]
        trim(index, last)
        setattr(index, column, kept)

    monkeypatch.setattr(GroupIndex, "_trim", trim_others)
    with pytest.raises(AssertionError, match=message):
        run_random_writes(LogWriter(opened(MemoryDirectory())), random.Random(1), 100)


def test_appended_entries_are_read_and_recovered() -> None:
    folder = MemoryDirectory()
    log = opened(folder)
    one, two = entry(3, b"one"), entry(4, b"two" * 50, CONFIG)
    mark = log.append([HardState(7, 4, 2), Append(7, 1, (one, two)), Append(9, 1, (entry(1),))])
    assert log.sync() == mark
    log.mark_synced(mark)
    assert log.entries(7, 1, 2, 1000) == (one, two)
    assert log.entries(7, 2, 1, 1000) == ()
    log = opened(folder)
    group = log.recovered[7]
    assert group == (4, 2, SnapshotMarker(7, 0, 0, b""), [3, 4], [3, 150], [(2, two.body)], None)
    assert sorted(log.recovered) == [7, 9]
    assert log.entries(7, 1, 2, 1000) == (one, two)


@pytest.mark.parametrize("cache", [0, 100, 1 << 20])
def test_read_is_limited_by_bytes(cache: int) -> None:
    folder = MemoryDirectory()
    log = opened(folder, WalConfig(2048, 1, cache))
    some = tuple(entry(1, b"." * (10 * (i % 4))) for i in range(1, 41))
    for index in range(0, 40, 4):
        log.append([Append(1, index + 1, some[index : index + 4])])
    for reread in (log, opened(folder.copy(), WalConfig(2048, 1, cache))):
        for first in range(1, 41, 3):
            for limit in (0, 1, 25, 60, 1000):
                found = reread.entries(1, first, 40, limit)
                count = len(found)
                assert found == some[first - 1 : first - 1 + count]
                sizes = [len(one.body) for one in some[first - 1 :]]
                assert count == 1 or sum(sizes[:count]) <= limit
                assert count == len(sizes) or sum(sizes[: count + 1]) > limit
        for first, last in ((0, 1), (40, 41), (41, 41)):
            with pytest.raises(ValueError, match="of a log from 1 to 40"):
                reread.entries(1, first, last, 100)


def files_after_random_appends(seed: int) -> dict[str, bytes]:
    folder, rng, last = MemoryDirectory(), random.Random(seed), {1: 0, 2: 0}
    log = opened(folder)
    for _ in range(100):
        group = 1 if rng.random() < 0.8 else 2
        first = max(1, last[group] + rng.choice((1, 1, 1, 0, -1)))
        entries = (entry(1, bytes(rng.randrange(100))),) * rng.randint(1, 3)
        last[group] = first + len(entries) - 1
        log.append([Append(group, first, entries)], deferred=rng.random() < 0.5)
        if rng.random() < 0.5:
            log.mark_synced(log.sync())
    log.flush()
    return {name: folder.open(name).read(0, 1 << 20) for name in folder.names()}


@pytest.mark.parametrize("seed", range(3))
def test_short_path_of_append_writes_the_same(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    short = files_after_random_appends(seed)
    monkeypatch.setattr(WriteAheadLog, "_continue_group", lambda *_: False)
    assert short == files_after_random_appends(seed)


def test_cached_entries_need_no_disk_read_and_cache_is_bounded() -> None:
    folder = MemoryDirectory()
    log = opened(folder, WalConfig(4096, 1, 400))
    for index in range(1, 30):
        log.append([Append(1, index, (entry(1, b"%04d" % index * 10),))])
    folder.operations.clear()
    assert log.entries(1, 26, 29, 1000)[0].body == b"0026" * 10
    assert folder.operations == []
    assert log.entries(1, 3, 3, 1000)[0].body == b"0003" * 10
    assert [operation for operation, _ in folder.operations] == ["open", "read"]
    log.append([Append(1, 28, (entry(2, b"new"),))])
    assert [one.body[:4] for one in log.entries(1, 27, 28, 1000)] == [b"0027", b"new"]
    log.append([SnapshotMarker(1, 27, 1, b"")])
    assert log.entries(1, 28, 28, 1000)[0].body == b"new"
    with pytest.raises(ValueError, match="entries 27 to 28"):
        log.entries(1, 27, 28, 1000)


@pytest.mark.parametrize("count", [1, 50])
def test_cache_holds_a_limited_number_of_small_entries(count: int) -> None:
    log = opened(MemoryDirectory(), WalConfig(1 << 20))
    for first in range(1, 2 * CACHED_ENTRIES_MAX, count):
        log.append([Append(1, first, (entry(1),) * count)])
    is_cached = [one is not None for one in log._groups[1].cached]
    assert is_cached == sorted(is_cached), "the newest entries stay"
    assert 0.9 * CACHED_ENTRIES_MAX < sum(is_cached) <= CACHED_ENTRIES_MAX


@pytest.mark.parametrize(
    "write",
    [
        Append(1, 1, ()),
        Append(1, 7, (entry(1),)),
        Append(1, 2, (entry(1),)),
        Append(2, 2, (entry(1),)),
    ],
)
def test_append_with_gap_raises(write: Append) -> None:
    log = opened(MemoryDirectory())
    log.append([Append(1, 1, tuple(entry(1) for _ in range(5))), SnapshotMarker(1, 2, 1, b"")])
    with pytest.raises(ValueError, match="from"):
        log.append([write])


def test_sync_marks_grow_and_cover_earlier_appends(tmp_path: Path) -> None:
    log = WriteAheadLog.open(LocalDirectory(str(tmp_path)), TINY, salts())
    marks = []
    for index in range(1, 60):
        marks.append(log.append([Append(1, index, (entry(1, b"." * 50),))]))
        if index % 3 == 0:
            assert log.sync() == marks[-1]
            log.mark_synced(marks[-1])
    assert marks == sorted(set(marks))
    log.close()
    assert (
        len(WriteAheadLog.open(LocalDirectory(str(tmp_path)), TINY, salts(2)).recovered[1].terms)
        == 59
    )


def test_watermark_record_is_written_after_last_sync() -> None:
    folder = MemoryDirectory()
    log = opened(folder)
    first = log.append([HardState(1, 1, 1)])
    log.sync()
    second = log.append([HardState(1, 2, 1)])  # written before the first was marked as synced
    writes = len(folder.operations)
    log.mark_synced(first)
    log.mark_synced(first)
    assert [operation for operation, _ in folder.operations[writes:]] == ["write"]
    log.sync()
    log.mark_synced(second, write_watermark=False)
    log.append([HardState(1, 3, 1)])  # has the watermark itself
    writes = len(folder.operations)
    log.write_watermark()
    assert len(folder.operations) == writes


def test_sync_and_maintenance_run_concurrently_with_appends(tmp_path: Path) -> None:
    log = WriteAheadLog.open(LocalDirectory(str(tmp_path)), WalConfig(8192, 2, 1000, 2048), salts())
    stop = threading.Event()
    marks: list[int] = []
    failed: list[BaseException] = []

    def run(step: object) -> None:
        try:
            while not stop.is_set():
                assert callable(step)
                step()
        except BaseException as error:
            failed.append(error)

    threads = [
        threading.Thread(target=run, args=(step,))
        for step in (lambda: marks.append(log.sync()), log.maintain)
    ]
    for thread in threads:
        thread.start()
    index = 0
    for _ in range(ci_or_full(300, 5000)):
        some = tuple(entry(1, b"%d" % (index + at + 1)) for at in range(5))
        log.append([Append(1, index + 1, some)])
        index += 5
        if marks:
            log.mark_synced(marks[-1])
        if index % 100 == 0:
            log.append([SnapshotMarker(1, index - 50, 1, b"")])
    stop.set()
    for thread in threads:
        thread.join()
    assert failed == []
    log.mark_synced(log.sync())
    left = log.recovered
    log.close()
    log = WriteAheadLog.open(LocalDirectory(str(tmp_path)), TINY, salts(2))
    assert left == {}
    last = log.recovered[1].base.last + len(log.recovered[1].terms)
    assert last == index
    assert log.entries(1, last, last, 10)[0].body == b"%d" % last


# --- segments ------------------------------------------------------------------------------------


def test_small_emergency_segment_does_not_count_as_spare() -> None:
    """Otherwise free space would stay low, and the member would report a full disk."""
    whole = 4 << 20
    log = opened(MemoryDirectory(), WalConfig(whole, spare_segments=1))
    first, last, body = log.free_bytes(), 0, bytes(1000)
    while log.free_bytes() <= first:  # until it creates a small segment, since no spare is ready
        log.append((Append(1, last + 1, (entry(1, body),) * 8),))
        last += 8
    finish_maintenance(log)
    assert log.free_bytes() > whole


def test_oversized_batch_gets_its_own_segment() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    writer.append_and_sync(HardState(1, 1, 1))
    writer.append_and_sync(Append(1, 1, (entry(1, random.Random(1).randbytes(10_000)),)))
    writer.append_and_sync(Append(1, 2, tuple(entry(1, b"." * 100) for _ in range(50))))
    writer.append_and_sync(Append(1, 52, (entry(1, b"small"),)))
    assert log_contents(opened(folder)) == writer.reference.snapshot()


def test_unneeded_segments_are_recycled() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    most = 0
    for index in range(1, 400):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 60),)))
        if index % 10 == 0:
            writer.append_and_sync(SnapshotMarker(1, index - 5, 1, b""))
        finish_maintenance(writer.log)
        most = max(most, len(folder.names()))
    assert most < 7
    operations = [operation for operation, _ in folder.operations]
    assert operations.count("rename") > 40
    assert operations.count("create") < operations.count("rename") / 4, "they are used again"
    assert log_contents(opened(folder)) == writer.reference.snapshot()


@pytest.mark.parametrize("recycles", [True, False])
def test_long_log_between_snapshots_is_written_into_recycled_segments(recycles) -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    writer.log.recycle_up_to(20 * TINY.segment_bytes if recycles else 0)
    for index in range(1, 400):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 60),)))
        if index % 40 == 0:
            writer.append_and_sync(SnapshotMarker(1, index - 40, 1, b""))
        if index == 160:
            folder.operations.clear()
        finish_maintenance(writer.log)
    created = [operation for operation, _ in folder.operations].count("create")
    assert created <= 1 if recycles else created > 10
    assert log_contents(opened(folder)) == writer.reference.snapshot()


@pytest.mark.parametrize("part_bytes", [48, 100, 333])
def test_recovery_reads_segments_in_parts(monkeypatch, part_bytes) -> None:
    monkeypatch.setattr("engine.storage.recovery.PART_BYTES", part_bytes)
    for seed in range(10):
        folder = MemoryDirectory()
        writer = LogWriter(opened(folder))
        run_random_writes(writer, random.Random(seed), 60)
        assert log_contents(opened(folder)) == writer.reference.snapshot()


def compacted_log(folder: MemoryDirectory) -> LogWriter:
    """Return a log of many segments, of which only the last ones are needed."""
    writer = LogWriter(opened(folder))
    for index in range(1, 100):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 60),)))
    writer.append_and_sync(SnapshotMarker(1, 98, 1, b""))
    assert sum(name.startswith("log-") for name in folder.names()) > 6
    return writer


def test_idle_log_frees_its_unneeded_segments() -> None:
    """A power loss after any step leaves a complete log."""
    folder = MemoryDirectory()
    writer = compacted_log(folder)
    while writer.log.maintain():
        for left in crash_states(folder, 4, random.Random(1)):
            log = opened(left)
            assert not log.findings
            assert log_contents(log) == writer.reference.snapshot()
    assert sum(name.startswith("log-") for name in folder.names()) <= 2


def test_log_fails_if_a_removal_cannot_be_synced() -> None:
    folder = MemoryDirectory()
    log = compacted_log(folder).log
    fail_at(folder, 2, lambda: OSError(errno.EIO, "sync failed"))  # after the first rename
    for operation in (log.maintain, log.maintain, log.sync):
        with pytest.raises(OSError, match="sync failed"):
            operation()


def test_oldest_segment_stays_while_a_group_needs_it() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder))
    first = next(name for name in folder.names() if name.startswith("log-"))
    writer.append_and_sync(Append(5, 1, (entry(1, b"old"),)), HardState(6, 1, 1))
    for index in range(1, 200):
        writer.append_and_sync(Append(1, index, (entry(1, b"." * 60),)))
        if index % 10 == 0:
            writer.append_and_sync(SnapshotMarker(1, index, 1, b""))
        writer.log.maintain()
    assert first in folder.names()
    writer.append(SnapshotMarker(5, 1, 1, b""))
    finish_maintenance(writer.log)
    assert first in folder.names(), "the base is not durable yet"
    writer.sync()
    for term in range(2, 200):
        finish_maintenance(writer.log)
        writer.append_and_sync(HardState(6, term, 1))
    assert first not in folder.names()
    assert log_contents(opened(folder)) == writer.reference.snapshot()


def test_reset_group_starts_empty_log() -> None:
    folder = MemoryDirectory()
    log = opened(folder)
    log.append(
        [HardState(1, 3, 2), Append(1, 1, (entry(1), entry(2))), SnapshotMarker(1, 1, 1, b"gone")]
    )
    log.mark_synced(log.sync())
    log.reset_group(1, LogEnd(2, 2))
    for life in range(3):
        log = opened(folder, seed=life)
        group = log.recovered[1]
        assert group == (3, 2, SnapshotMarker(1, 0, 0, b""), [], [], [], LogEnd(2, 2))
    log.append([Append(1, 1, (entry(1, b"again"),))])
    log = opened(folder, seed=8)
    assert log.recovered[1].terms == [1]
    assert log.recovered[1].missing_until == LogEnd(2, 2)
    log.append([Append(1, 2, (entry(2, b"again"),))])
    log = opened(folder, seed=9)
    assert (log.recovered[1].terms, log.recovered[1].missing_until) == ([1, 2], None)
    assert log.entries(1, 1, 2, 100)[1].body == b"again"


@pytest.mark.parametrize("seed", range(ci_or_full(10, 100)))
def test_equal_histories_give_equal_bytes(seed: int) -> None:
    folders = [MemoryDirectory(), MemoryDirectory()]
    for folder in folders:
        run_random_writes(LogWriter(opened(folder)), random.Random(seed), 30)
    first, second = ({n: bytes(f.files[n].data) for n in f.names()} for f in folders)
    assert first == second


# --- space ---------------------------------------------------------------------------------------


def test_full_disk_rejects_appends_until_space_is_freed() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder, WalConfig(8192, 1, 1000, 2048)))
    finish_maintenance(writer.log)
    folder.capacity = folder.used_bytes()
    assert writer.log.free_bytes() > 10_000
    index = 0
    some = tuple(entry(1, b"." * 100) for _ in range(3))
    while True:
        names, used, state = folder.names(), folder.used_bytes(), contents_of(writer)
        if refusal := refused(writer.log, Append(1, index + 1, some)):
            break
        writer.reference.apply(Append(1, index + 1, some))
        index += 3
        writer.sync()
        assert not writer.log.maintain()
    assert (folder.names(), folder.used_bytes(), contents_of(writer)) == (names, used, state)
    assert refusal.errno == errno.ENOSPC
    assert isinstance(refusal, EngineError)
    assert "free some" in str(refusal)
    assert index > 50
    assert writer.log.free_bytes() < 2 * 520, "it took nearly as much as it promised"
    for term in range(2, 10):
        writer.append_and_sync(HardState(1, term, 1))  # these use the reserve
    writer.append_and_sync(SnapshotMarker(1, index - 3, 1, b"snapshot"))
    assert log_contents(opened(folder.copy())) == writer.reference.snapshot()
    folder.capacity += 100_000
    writer.append_and_sync(Append(1, index + 1, some))
    assert log_contents(opened(folder)) == writer.reference.snapshot()


def refused(log: WriteAheadLog, *writes: Append) -> DiskFull | None:
    try:
        log.append(writes)
    except DiskFull as error:
        return error
    return None


def contents_of(writer: LogWriter) -> tuple[object, ...]:
    log = writer.log
    return (log._end, log._chain, sorted(log._segments), segment_of(log._end), log.free_bytes())


def test_compaction_frees_space_on_full_disk() -> None:
    folder = MemoryDirectory()
    writer = LogWriter(opened(folder, WalConfig(4096, 1, 1000, 4096)))
    finish_maintenance(writer.log)
    folder.capacity = folder.used_bytes() + 4096
    index = 0
    times = 0
    for _ in range(300):
        write = Append(1, index + 1, (entry(1, b"." * 100),))
        if refused(writer.log, write):
            times += 1
            writer.append(SnapshotMarker(1, index, 1, b""))
        else:
            writer.reference.apply(write)
            index += 1
        writer.sync()
        finish_maintenance(writer.log)
    assert times > 3
    assert index > 200
    assert log_contents(opened(folder)) == writer.reference.snapshot()


def test_maintenance_does_nothing_without_space() -> None:
    folder = MemoryDirectory()
    log = opened(folder, WalConfig(8192, 2, 1000, 2048))
    folder.capacity = folder.used_bytes() + 3000
    assert [log.maintain() for _ in range(6)] == [True, False, False, False, False, False]
    assert log.free_bytes() < 8192
    assert folder.used_bytes() < folder.capacity, "it uses more space than it needs"
    folder.capacity += 100_000
    assert not log.maintain(), "a snapshot may need the space"
    log.preallocate = True
    finish_maintenance(log)
    assert log.free_bytes() > 16_000


def test_released_spares_free_space_but_keep_reserve_for_votes() -> None:
    """Terms and votes can still be written after other programs have used the freed space."""
    # At the beginning of a segment, and where the reserve is in the next one.
    for many, given_back in ((1, 8192), (21, 0)):
        folder = MemoryDirectory()
        writer = LogWriter(opened(folder, WalConfig(8192, 2, 1000, 2048)))
        finish_maintenance(writer.log)
        for index in range(1, many + 1):
            writer.append_and_sync(Append(1, index, (entry(1, b"." * 300),)))
        used = folder.used_bytes()
        writer.log.release()
        assert folder.used_bytes() == used - given_back
        folder.capacity = folder.used_bytes()
        for term in range(2, 12):
            writer.append_and_sync(HardState(1, term, 1))
        assert log_contents(opened(folder.copy())) == writer.reference.snapshot()


def test_reserved_space_is_kept_for_next_append() -> None:
    """Releasing spares and a change of the term leave what `reserve` has granted."""
    body = b"." * 300
    for count in range(1, 60):
        folder = MemoryDirectory()
        writer = LogWriter(opened(folder, WalConfig(8192, 2, 1000, 2048)))
        finish_maintenance(writer.log)
        for index in range(1, count):
            writer.append_and_sync(Append(1, index, (entry(1, body),)))
        write = Append(1, count, (entry(2, body),))
        assert writer.log.reserve(encoded_size(write) + STATE_BYTES)
        folder.capacity = 0  # other programs use what is released
        writer.log.release()
        writer.append_and_sync(HardState(1, 2, 0), write)
        for term in range(3, 8):
            writer.append_and_sync(HardState(1, term, 1))
        folder.capacity = 1 << 20
        assert log_contents(opened(folder)) == writer.reference.snapshot()


def test_configurations_may_use_reserve() -> None:
    folder = MemoryDirectory()
    log = opened(folder, WalConfig(8192, 0, 1000, 2048))
    folder.capacity = folder.used_bytes()
    index = 1
    while not refused(log, Append(1, index, (entry(1, b"." * 100),))):
        index += 1
    assert not refused(log, Append(1, index, (entry(1, b"." * 100, CONFIG),)))


def test_log_on_full_disk_opens_again_and_again_and_takes_votes() -> None:
    folder, settings = MemoryDirectory(), WalConfig(16384, 1, 1000, 2048)
    writer = LogWriter(opened(folder, settings))
    finish_maintenance(writer.log)
    folder.capacity, index = 0, 1  # other programs use what is released
    while not refused(writer.log, write := Append(1, index, (entry(1, b"." * 300),))):
        writer.reference.apply(write)
        index += 1
    for term in range(2, 10):
        writer.log = opened(folder, settings, term)
        assert log_contents(writer.log) == writer.reference.snapshot()
        writer.append_and_sync(HardState(1, term, 1))
        writer.log.check()
    folder.capacity = 1 << 20
    assert log_contents(opened(folder, settings)) == writer.reference.snapshot()


def test_damaged_log_on_full_disk_is_never_overwritten() -> None:
    """The records behind the damage are the only evidence that entries are missing."""
    folder, settings = MemoryDirectory(), WalConfig(8192, 1, 1000, 2048)
    writer = LogWriter(opened(folder, settings))
    for index in range(1, 5):
        writer.append_and_sync(Append(1, index, (entry(1, b"entry %d" % index),)))
    data = folder.files[folder.names()[0]].data
    data[data.index(b"entry 2")] ^= 1
    before, folder.capacity = bytes(data), 0
    with pytest.raises(DiskFull, match="no space to open the log"):
        opened(folder, settings)
    assert [inode.data for inode in folder.files.values()] == [before]
    folder.capacity = 1 << 20
    finish_maintenance(writer.log)
    folder.capacity = 0
    assert opened(folder, settings).recovered[1].missing_until == LogEnd(1, 4), "in the spare"


def test_segments_stay_small_on_a_small_disk() -> None:
    folder = MemoryDirectory()
    folder.capacity = 40 << 20
    log = opened(folder, WalConfig(cache_bytes=0, step_bytes=1 << 20))
    for index in range(1, 20):
        finish_maintenance(log)
        log.append([Append(1, index, (entry(1, bytes(1 << 19)),))])
    assert max(len(inode.data) for inode in folder.files.values()) == SPARE_MIN


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system")
def test_log_survives_full_real_disk(tmp_path: Path) -> None:
    """On 8 MiB of ext4, entries are refused, terms are written, and appends work again once space
    is free."""
    import shutil
    import subprocess

    if not (shutil.which("mkfs.ext4") and shutil.which("mount")):
        pytest.skip("mkfs.ext4 or mount is missing")
    image, mount = tmp_path / "image", tmp_path / "mount"
    image.write_bytes(b"")
    os.truncate(image, 8 << 20)
    mount.mkdir()
    made = subprocess.run(["mkfs.ext4", "-q", str(image)], capture_output=True, check=False)
    command = ["mount", "-o", "loop", str(image), str(mount)]
    if made.returncode or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("no loop devices here")
    try:
        log = WriteAheadLog.open(LocalDirectory(str(mount)), WalConfig(1 << 20, 1), salts())
        index = 0
        some = tuple(entry(1, os.urandom(1000)) for _ in range(50))
        while not refused(log, Append(1, index + 1, some)):
            index += 50
            log.mark_synced(log.sync())
            log.maintain()
        assert index > 1000
        for term in range(20):
            log.append([HardState(1, term, 1)])
        log.append([SnapshotMarker(1, index, 1, b"")])
        log.mark_synced(log.sync())
        for _ in range(40):
            finish_maintenance(log)
            log.append([HardState(1, 30, 1)])
            log.mark_synced(log.sync())
        log.append([Append(1, index + 1, some)])
        log.mark_synced(log.sync())
        log.close()
        log = WriteAheadLog.open(LocalDirectory(str(mount)), WalConfig(1 << 20, 1), salts(2))
        assert (log.recovered[1].base.last, len(log.recovered[1].terms)) == (index, 50)
        log.close()
    finally:
        subprocess.run(["umount", str(mount)], check=True)


# --- deferred writes -----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(ci_or_full(40, 2000)))
def test_deferred_writes_give_same_files(seed: int) -> None:
    """Other batches, syncs, watermarks, maintenance steps and reads may come in between."""
    folders = MemoryDirectory(), MemoryDirectory()
    logs = [opened(folder, seed=seed) for folder in folders]
    rng = random.Random(seed)
    last, mark = 0, 0
    for log in logs:
        log.append([SnapshotMarker(1, 0, 0, b""), HardState(1, 1, 0)])
    for _ in range(60):
        some = tuple(entry(1, rng.randbytes(rng.randrange(90))) for _ in range(rng.randrange(1, 4)))
        for log, later in zip(logs, (False, True), strict=True):
            log.append([Append(1, last + 1, some)], deferred=later)
        last += len(some)
        match rng.randrange(6):
            case 0:
                marks = {log.sync() for log in logs}
                (mark,) = marks
                synced = [{n: f.durable for n, f in one.files.items()} for one in folders]
                assert synced[0] == synced[1]
                write_watermark = rng.random() < 0.5
                for log in logs:
                    log.mark_synced(mark, write_watermark=write_watermark)
            case 1:
                for log in logs:
                    log.write_watermark()
            case 2:
                for log in logs:
                    log.maintain()
            case 3:
                first = rng.randint(1, last)
                one, other = (log.entries(1, first, last, 300) for log in logs)
                assert one == other
            case 4:
                logs[1].flush()
    for log in logs:
        log.close()
    assert folders[0].names() == folders[1].names()
    for name in folders[0].names():
        assert folders[0].files[name].data == folders[1].files[name].data, name


def test_deferred_write_is_not_in_file_before_flush() -> None:
    folder = MemoryDirectory()
    log = opened(folder)
    log.append([SnapshotMarker(1, 0, 0, b"")])
    before = len(folder.operations)
    log.append([HardState(1, 1, 1)], deferred=True)
    assert [o for o, _ in folder.operations[before:]] == []
    log.flush()
    log.flush()
    assert [o for o, _ in folder.operations[before:]] == ["write"]


def test_log_without_spare_segments_removes_unused_ones() -> None:
    folder = MemoryDirectory()
    log = opened(folder, WalConfig(segment_bytes=512, spare_segments=0))
    for size in (600, 1500, 4000):
        assert log.reserve(size)
    log.mark_synced(log.append([HardState(1, 1, 1)]))
    assert sum(name.startswith("spare-") for name in folder.names()) == 3
    finish_maintenance(log)
    assert sum(name.startswith("spare-") for name in folder.names()) == 1


def test_segments_start_small_and_grow_to_their_limit():
    folder = MemoryDirectory()
    log = opened(folder, WalConfig(segment_bytes=16 << 20, step_bytes=1 << 20))

    def megabytes():
        finish_maintenance(log)
        return [round(folder.open(name).size() / (1 << 20)) for name in folder.names()]

    assert megabytes() == [1, 4]
    for index in range(1, 60):
        log.append([Append(1, index, (entry(1, bytes(1 << 19)),))])
        log.mark_synced(log.sync())
        sizes = megabytes()
    assert sizes == [1, 4, 8, 16, 16, 16]
    log = opened(folder, WalConfig(segment_bytes=16 << 20, step_bytes=1 << 20))
    assert megabytes() == [1, 4, 8, 16, 4, 4], "the last segment was mostly empty"
    assert len(log.recovered[1].terms) == 59
