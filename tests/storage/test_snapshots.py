"""Snapshots: complete or absent, and every flipped bit is detected before use."""

from __future__ import annotations

import errno
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from storage.memory_directory import Crash, MemoryDirectory, crash_states, fail_at
from support import ci_or_full

from engine.errors import DamagedData, RefusedError
from engine.kernels.checksum import crc32c
from engine.storage import snapshots as module
from engine.storage.filesystem import LocalDirectory
from engine.storage.segments import DiskFull
from engine.storage.snapshots import HEADER, Snapshot, SnapshotStore, pack_header

PIECES = [b"first piece", b"x" * 100, b"\0" * 40, b"."]


def in_memory() -> tuple[MemoryDirectory, SnapshotStore]:
    folder = MemoryDirectory()
    return folder, SnapshotStore(folder, 1)


def write(
    snapshots: SnapshotStore, last: int, term: int = 1, pieces: list[bytes] = PIECES
) -> Snapshot:
    writer = snapshots.writer(last, term, b"config of %d" % last)
    for piece in pieces:
        writer.write(piece)
    return writer.finish()


def test_snapshot_round_trips(tmp_path: Path) -> None:
    folder = LocalDirectory(str(tmp_path))
    snapshots = SnapshotStore(folder, 3)
    assert snapshots.find() == []
    first, second = write(snapshots, 7), write(snapshots, 9, 2, [b"", *PIECES, b""])
    assert snapshots.find() == [second, first]
    assert (second.last, second.term, second.config) == (9, 2, b"config of 9")
    assert second.size == (tmp_path / second.name).stat().st_size
    for one in (first, second):
        assert list(snapshots.read_chunks(one)) == PIECES
        assert snapshots.verify(one)
    assert snapshots.read(first, 3, 5) == (tmp_path / first.name).read_bytes()[3:8]
    assert SnapshotStore(folder, 4).find() == []
    assert len(folder.names()) == 2


def test_empty_snapshot_round_trips() -> None:
    snapshots = SnapshotStore(MemoryDirectory(), 1)
    empty = write(snapshots, 1, 1, [])
    assert list(snapshots.read_chunks(empty)) == []
    assert snapshots.verify(empty)


def test_every_flipped_bit_is_detected_before_use() -> None:
    folder, snapshots = in_memory()
    good = write(snapshots, 5, 3)
    data = folder.files[good.name].data
    for bit in range(len(data) * 8):
        data[bit // 8] ^= 1 << bit % 8
        assert not snapshots.verify(good)
        found = SnapshotStore(folder, 1).find()
        assert not any(snapshots.verify(one) for one in found)
        got = []
        with pytest.raises(DamagedData) as caught:
            got += list(snapshots.read_chunks(good))
        assert caught.value.path == good.name
        assert got == PIECES[: len(got)]
        data[bit // 8] ^= 1 << bit % 8
    assert snapshots.verify(good)


def test_truncated_snapshot_is_detected() -> None:
    folder, snapshots = in_memory()
    good = write(snapshots, 5)
    whole = bytes(folder.files[good.name].data)
    for cut in range(len(whole)):
        for data in (whole[:cut], whole[:cut] + bytes(len(whole) - cut)):
            folder.files[good.name].data[:] = data
            assert not snapshots.verify(good) or data == whole
    folder.files[good.name].data[:] = whole + b"\0"
    assert not snapshots.verify(good)


def test_chunks_of_two_snapshots_do_not_mix() -> None:
    folder, snapshots = in_memory()
    one, other = write(snapshots, 5), write(snapshots, 6, 1, PIECES[::-1])
    first, second = folder.files[one.name].data, folder.files[other.name].data
    begin = HEADER.size + len(one.config)
    first[begin:] = second[begin:]
    with pytest.raises(DamagedData, match="a chunk does not verify"):
        list(snapshots.read_chunks(one))


# --- receiving -----------------------------------------------------------------------------------


def test_snapshot_transfer_continues_after_restart() -> None:
    source, target = SnapshotStore(MemoryDirectory(), 1), MemoryDirectory()
    sent = write(source, 8, 2)
    receiver = SnapshotStore(target, 1).receiver(8, 2, sent.size)
    while receiver.next_offset < sent.size:
        receiver.write(source.read(sent, receiver.next_offset, 33))
        receiver = SnapshotStore(target, 1).receiver(8, 2, sent.size)
    assert SnapshotStore(target, 1).find() == []
    assert receiver.finish() == sent
    assert SnapshotStore(target, 1).find() == [sent]
    assert list(SnapshotStore(target, 1).read_chunks(sent)) == PIECES
    assert target.names() == [sent.name]


def test_damaged_transfer_is_detected_and_removed() -> None:
    source, target = SnapshotStore(MemoryDirectory(), 1), MemoryDirectory()
    sent = write(source, 8, 2)
    whole = source.read(sent, 0, sent.size)
    for bit in range(0, len(whole) * 8, ci_or_full(11, 1)):
        data = bytearray(whole)
        data[bit // 8] ^= 1 << bit % 8
        receiver = SnapshotStore(target, 1).receiver(8, 2, sent.size)
        assert receiver.next_offset == 0
        receiver.write(bytes(data))
        with pytest.raises(DamagedData):
            receiver.finish()
        assert target.names() == []


def test_received_snapshot_must_match_announcement() -> None:
    source, target = SnapshotStore(MemoryDirectory(), 1), MemoryDirectory()
    sent = write(source, 8, 2)
    whole = source.read(sent, 0, sent.size)
    for last, term, group in ((9, 2, 1), (8, 3, 1), (8, 2, 2)):
        receiver = SnapshotStore(target, group).receiver(last, term, sent.size)
        receiver.write(whole)
        with pytest.raises(DamagedData, match="it is not the snapshot up to"):
            receiver.finish()
    receiver = SnapshotStore(target, 1).receiver(8, 2, sent.size)
    with pytest.raises(DamagedData, match="more bytes"):
        receiver.write(whole + b".")
    receiver.write(whole[:-1])
    with pytest.raises(DamagedData, match="were announced, and it has"):
        receiver.finish()
    assert target.names() == []


def test_new_transfer_replaces_partial_one() -> None:
    folder, snapshots = in_memory()
    snapshots.receiver(5, 1, 1000).write(b"half")
    SnapshotStore(folder, 2).receiver(5, 1, 1000).write(b"of another group")
    assert snapshots.receiver(6, 1, 1000).next_offset == 0
    assert len(folder.names()) == 2
    assert SnapshotStore(folder, 2).receiver(5, 1, 1000).next_offset == 16


# --- retention -----------------------------------------------------------------------------------


def test_newest_valid_snapshots_are_kept() -> None:
    folder, snapshots = in_memory()
    other = write(SnapshotStore(folder, 2), 1)
    several = [write(snapshots, last) for last in range(1, 6)]
    folder.files[several[4].name].data[-1] ^= 1
    folder.files[several[2].name].data[-1] ^= 1
    again = SnapshotStore(folder, 1)
    again.keep_newest(2)
    assert again.find() == [several[at] for at in (4, 3, 2, 1)]
    assert other.name in folder.names()
    again.keep_newest(1)
    assert again.find() == [several[4], several[3]]
    folder.files[several[3].name].data[-1] ^= 1
    SnapshotStore(folder, 1).keep_newest(1)
    assert len(again.find()) == 2, "as long as none verifies, nothing is thrown away"


def test_old_snapshots_can_be_removed_during_find(tmp_path: Path) -> None:
    """Another thread removes a snapshot after its name was listed."""
    folder = LocalDirectory(str(tmp_path))
    snapshots, taker = SnapshotStore(folder, 1), SnapshotStore(folder, 1)
    newest, looks = write(taker, 1).last, 0

    def take() -> None:
        last = 1
        while last <= ci_or_full(60, 1000) or looks <= 20:
            last += 1
            write(taker, last)
            taker.keep_newest(1)

    with ThreadPoolExecutor(1) as pool:
        taking = pool.submit(take)
        while not taking.done():
            found = snapshots.find()
            assert not found or found[0].last >= newest
            newest = found[0].last if found else newest
            for one in found:
                data = snapshots.read(one, 0, one.size)
                assert len(data) in (0, one.size)
            looks += 1
        taking.result()


@pytest.mark.parametrize("count", [1, 2])
def test_find_during_removal_does_not_miss_newest(count: int) -> None:
    """A newer snapshot is written and old ones are removed between any two steps of `find`."""
    for at in range(20):
        folder = MemoryDirectory()
        snapshots, taker = SnapshotStore(folder, 1), SnapshotStore(folder, 1)
        for last in range(1, 5):
            write(taker, last)
        steps: list[str] = []

        def change(
            operation: str,
            name: str,
            folder: MemoryDirectory = folder,
            taker: SnapshotStore = taker,
            steps: list[str] = steps,
            at: int = at,
        ) -> None:
            if len(steps) == at:
                folder.hook = lambda operation, name: None
                write(taker, 5)
                taker.keep_newest(count)
            steps.append(operation)

        folder.hook = change
        found = snapshots.find()
        assert not found or found[0].last >= 4
        if len(steps) <= at:
            break
    else:
        raise AssertionError("a look has more steps than were tried")


def test_removed_snapshot_is_not_found_or_read() -> None:
    """The file is removed after its name was listed."""
    folder, snapshots = in_memory()
    one, other = write(snapshots, 1), write(snapshots, 2)
    names = folder.names
    folder.names = lambda: sorted({*names(), one.name})  # type: ignore[method-assign]
    folder.remove(one.name)
    assert snapshots.find() == [other]
    assert snapshots.read(one, 0, one.size) == b""


# --- faults --------------------------------------------------------------------------------------


def test_power_failure_keeps_old_or_new_snapshot_whole() -> None:
    rng = random.Random(1)
    at = 0
    finished = False
    while not finished:
        at += 1
        folder = MemoryDirectory()
        before = write(SnapshotStore(folder, 1), 5)
        fail_at(folder, at, Crash)
        after: Snapshot | None = None
        try:
            after = write(SnapshotStore(folder, 1), 9)
            SnapshotStore(folder, 1).keep_newest(1)
            finished = True
        except Crash:
            folder.hook = lambda operation, name: None
        for left in crash_states(folder, ci_or_full(5, 50), rng):
            snapshots = SnapshotStore(left, 1)
            found = snapshots.find()
            assert all(snapshots.verify(one) for one in found)
            assert found[-1] == before or finished or found[0] == after
            assert after is None or found[0] == after
            write(snapshots, 9)
            assert all(".taking" not in name for name in left.names())
    assert at > 20


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_failed_write_leaves_no_files(number: int) -> None:
    for at in range(1, 6):
        folder = MemoryDirectory()
        snapshots = SnapshotStore(folder, 1)
        writes = iter(range(100))

        def hook(operation: str, name: str, writes=writes, at=at) -> None:  # type: ignore[no-untyped-def]
            if operation == "write" and next(writes) == at - 1:
                raise OSError(number, "broken")

        folder.hook = hook
        with pytest.raises(OSError, match="free some" if number == errno.ENOSPC else "broken"):
            write(snapshots, 5)
        assert folder.names() == []
        assert snapshots.verify(write(snapshots, 5))


def test_full_disk_keeps_partial_transfer() -> None:
    folder = MemoryDirectory()
    receiver = SnapshotStore(folder, 1).receiver(5, 1, 1000)
    receiver.write(b"." * 10)
    folder.capacity = 15
    with pytest.raises(DiskFull, match="free some"):
        receiver.write(b"." * 10)
    assert receiver.next_offset == 10
    folder.capacity = 1000
    receiver.write(b"." * 10)
    assert SnapshotStore(folder, 1).receiver(5, 1, 1000).next_offset == 20


def test_large_snapshots_are_synced_while_written() -> None:
    folder = MemoryDirectory()
    writer = SnapshotStore(folder, 1).writer(5, 1, b"")
    for _ in range(12):
        writer.write(bytes(1 << 20))
    assert sum(operation == "fdatasync" for operation, _ in folder.operations) >= 2
    writer.abandon()
    assert folder.names() == []


def test_snapshot_of_other_version_is_rejected() -> None:
    folder, snapshots = in_memory()
    one = write(snapshots, 5)
    data = folder.files[one.name].data
    data[8] = 2
    fixed = crc32c(one.config, crc32c(bytes(data[: HEADER.size - 4])))
    data[HEADER.size - 4 : HEADER.size] = fixed.to_bytes(4, "little")
    with pytest.raises(RefusedError, match="format 2"):
        snapshots.find()


def test_documented_example_encodes_as_described() -> None:
    assert module.__doc__
    example = module.__doc__.split("empty config::")[1].strip().split("\n\n")[0]
    assert pack_header(1, 5, 3, b"") == bytes.fromhex(example)
