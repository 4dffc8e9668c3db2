"""Simulated disk: effects of power loss, failed syncs, a full disk and corruption on files.

The reference functions compute every allowed state, which is possible because the scripts are
short.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from itertools import pairwise, product
from pathlib import Path
from random import Random

import pytest
from support import ci_or_full

from engine.storage.filesystem import Directory, LocalDirectory
from engine.testing.simulator.disk import SimulatedDisk, SimulatedFile
from engine.testing.simulator.event_queue import Crashed
from engine.testing.simulator.inode import SECTOR

SEEDS = ci_or_full(ci=400, full=20_000)


def make_disk(seed: int = 0, *, capacity: int | None = None) -> SimulatedDisk:
    return SimulatedDisk(Random(seed), capacity)


@pytest.fixture
def disk() -> SimulatedDisk:
    return make_disk()


def durable_file(disk: SimulatedDisk, name: str, data: bytes) -> SimulatedFile:
    """Create a file that a power loss cannot change."""
    disk.restore_file(name, data)
    return disk.open(name)


def finish_syncs(disk: SimulatedDisk) -> None:
    disk.finish_syncs(disk.take_syncs())


def content(disk: SimulatedDisk, name: str) -> bytes:
    file = disk.open(name)
    return file.read(0, file.size())


def write_at(data: bytes, offset: int, piece: bytes) -> bytes:
    data = data.ljust(offset, b"\0")
    return data[:offset] + piece + data[offset + len(piece) :]


# --- page cache ----------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(20))
def test_reads_see_all_writes_across_syncs_and_process_exits(seed: int) -> None:
    rng = Random(seed)
    disk, expected = make_disk(seed), b""
    file = disk.create("log")
    for _ in range(100):
        offset, data = rng.randrange(2000), rng.randbytes(rng.randrange(700))
        file.write(offset, [data[:5], memoryview(data)[5:9], bytearray(data[9:])])
        expected = write_at(expected, offset, data) if data else expected
        if rng.random() < 0.2:
            file.sync()
        if rng.random() < 0.2:
            finish_syncs(disk)
        if rng.random() < 0.1:
            disk.process_died()
            file = disk.open("log")
        assert file.size() == len(expected)
        assert file.read(0, file.size() + 9) == expected
        start, size = rng.randrange(2500), rng.randrange(900)
        assert file.read(start, size) == expected[start : start + size]
    file.sync()
    disk.sync()
    finish_syncs(disk)
    assert disk.durable_content("log") == expected
    assert disk.unsynced_count() == 0


def run_random_script(directory: Directory, seed: int) -> list[object]:
    """Run a random script on a directory; return all results, including errors."""
    rng = Random(seed)
    names = ("a", "b", "c")
    results: list[object] = []
    for _ in range(400):
        name, other = rng.choice(names), rng.choice(names)
        offset, data = rng.randrange(900), rng.randbytes(rng.randrange(9))
        kind = rng.randrange(7)
        try:
            if kind == 0:
                directory.create(name).close()
            elif kind == 1:
                directory.rename(name, other)
            elif kind == 2 and rng.random() < 0.5:
                directory.remove(name)
            elif kind == 3:
                directory.sync()
            else:
                file = directory.open(name)
                file.write(offset, [data, memoryview(data), bytearray(data)])
                file.sync()
                results += [file.size(), file.read(0, 2000), file.read(offset + 5, 7)]
                file.close()
        except OSError as error:
            results.append(type(error).__name__)
        results.append(directory.names())
    return results


@pytest.mark.parametrize("seed", range(10))
def test_simulated_disk_behaves_like_a_real_directory(seed: int, tmp_path: Path) -> None:
    results = run_random_script(LocalDirectory(str(tmp_path)), seed)
    assert run_random_script(make_disk(seed), seed) == results
    assert {"FileExistsError", "FileNotFoundError"} <= {
        kind for kind in results if isinstance(kind, str)
    }


def test_empty_write_changes_nothing(disk: SimulatedDisk) -> None:
    file = durable_file(disk, "log", b"data")
    file.write(10, [])
    file.write(10, [b""])
    file.sync()
    finish_syncs(disk)
    assert content(disk, "log") == disk.durable_content("log") == b"data"


def test_create_rename_and_remove(disk: SimulatedDisk) -> None:
    disk.create("b").write(0, [b"of b"])
    disk.create("a").write(0, [b"of a"])
    assert disk.names() == ["a", "b"]
    with pytest.raises(FileExistsError):
        disk.create("a")
    disk.rename("b", "a")
    assert disk.names() == ["a"]
    assert content(disk, "a") == b"of b"
    disk.remove("a")
    assert disk.names() == []
    operations: list[Callable[[], object]] = [
        lambda: disk.open("a"),
        lambda: disk.remove("a"),
        lambda: disk.rename("a", "b"),
    ]
    for operation in operations:
        with pytest.raises(FileNotFoundError):
            operation()


@pytest.mark.parametrize("end_process", [SimulatedDisk.process_died, SimulatedDisk.lose_power])
def test_files_are_closed_when_their_process_dies(
    end_process: Callable[[SimulatedDisk], None],
) -> None:
    disk = make_disk()
    file = durable_file(disk, "log", b"data")
    end_process(disk)
    uses: list[Callable[[], object]] = [
        file.size,
        file.sync,
        lambda: file.read(0, 1),
        lambda: file.write(0, [b"x"]),
    ]
    for use in uses:
        with pytest.raises(OSError, match="Bad file descriptor"):
            use()
    assert content(disk, "log") == b"data"


# --- power loss: bytes ---------------------------------------------------------------------------


def sector_outcomes(offset: int, data: bytes) -> Iterator[list[tuple[int, bytes]]]:
    """Return all possible outcomes of a write: each sector is kept, lost, or zeros."""
    edges = [offset, *(o for o in range(offset + 1, offset + len(data)) if o % SECTOR == 0)]
    edges.append(offset + len(data))
    sectors = list(pairwise(edges))
    for outcome in product(("kept", "gone", "zeros"), repeat=len(sectors)):
        yield [
            (a, data[a - offset : b - offset] if kind == "kept" else bytes(b - a))
            for kind, (a, b) in zip(outcome, sectors, strict=True)
            if kind != "gone"
        ]


def allowed_states(base: bytes, pending: list[tuple[int, bytes]]) -> set[bytes]:
    """Return every content that a power loss may leave, by trying all outcomes."""
    states = {base}
    for offset, data in pending:
        states = {
            apply_writes(state, outcome)
            for state in states
            for outcome in sector_outcomes(offset, data)
        }
    return states


def apply_writes(data: bytes, pieces: list[tuple[int, bytes]]) -> bytes:
    for offset, piece in pieces:
        data = write_at(data, offset, piece)
    return data


def test_power_loss_keeps_any_subset_of_writes() -> None:
    writes = [(0, b"one"), (10, b"two"), (20, b"three")]
    seen = set()
    for seed in range(400):
        disk = make_disk(seed)
        file = durable_file(disk, "log", b"." * 30)
        for offset, data in writes:
            file.write(offset, [data])
        disk.lose_power()
        seen.add(content(disk, "log"))
    subsets = {
        apply_writes(
            b"." * 30, [write for write, survives in zip(writes, kept, strict=True) if survives]
        )
        for kept in product((True, False), repeat=3)
    }
    assert subsets <= seen <= allowed_states(b"." * 30, writes)
    assert seen - subsets, "no write was ever replaced by zeros"


@pytest.mark.parametrize(
    ("base", "offset"), [(b"." * 2000, 300), (b"", 0), (b"." * 100, 100), (b"." * 100, 700)]
)
def test_power_loss_tears_writes_at_sector_boundaries(base: bytes, offset: int) -> None:
    data = b"x" * 900
    possible = allowed_states(base, [(offset, data)])
    seen = set()
    for seed in range(2000):
        disk = make_disk(seed)
        durable_file(disk, "log", base).write(offset, [data])
        disk.lose_power()
        seen.add(content(disk, "log"))
    assert seen <= possible
    kept = {state for state in possible if b"\0" not in state}
    some = {s for s in seen if b"x" in s and s != write_at(base, offset, data)}
    assert write_at(base, offset, data) in seen
    assert base in seen
    assert write_at(base, offset, bytes(900)) in seen, "it was never only its size"
    assert len(some) >= 3, "it was hardly ever torn"
    if offset == 300:
        assert kept & seen == kept, "a subset of its sectors never survived alone"


def test_power_loss_leaves_an_allowed_state() -> None:
    eventful = 0
    for seed in range(SEEDS):
        rng = Random(seed)
        disk, base = make_disk(seed), rng.randbytes(rng.randrange(1200))
        file = durable_file(disk, "log", base)
        pending: list[tuple[int, bytes]] = []
        covered = 0
        for _ in range(rng.randrange(6)):
            kind = rng.randrange(4)
            if kind < 2 and len(pending) < 4:
                offset, data = rng.randrange(1500), rng.randbytes(rng.randrange(1, 600))
                file.write(offset, [data])
                pending.append((offset, data))
            elif kind == 2:
                file.sync()
                covered = len(pending)
            elif kind == 3:
                finish_syncs(disk)
                base = apply_writes(base, pending[:covered])
                pending, covered = pending[covered:], 0
        assert disk.durable_content("log") == base
        disk.lose_power()
        after = content(disk, "log")
        assert after in allowed_states(base, pending), f"seed {seed}"
        assert disk.durable_content("log") == after, "what is there after a power cut is durable"
        eventful += after not in (base, apply_writes(base, pending))
    assert eventful > SEEDS / 10


def test_power_loss_keeps_all_none_or_a_prefix_of_many_writes() -> None:
    seen = set()
    for seed in range(100):
        disk = make_disk(seed)
        file = durable_file(disk, "log", bytes(30))
        for place in range(30):
            file.write(place, [b"x"])
        disk.lose_power()
        after = content(disk, "log").rstrip(b"\0")
        seen.add("holes" if b"\0" in after else {0: "none", 30: "all"}.get(len(after), "first"))
    assert seen == {"holes", "none", "all", "first"}


# --- power loss: names ---------------------------------------------------------------------------

CHANGES = (
    ("", "new"),
    ("log", "kept"),
    ("new", "log"),
    ("old", ""),
    ("", "old"),
)
"""Changes made in this order on a disk that has `log` and `old`: (removed name, added name)."""


def apply_change(disk: SimulatedDisk, change: tuple[str, str]) -> None:
    removed, added = change
    if not removed:
        disk.create(added).write(0, [added.encode()])
        file = disk.open(added)
        file.sync()
        finish_syncs(disk)
    elif added:
        disk.rename(removed, added)
    else:
        disk.remove(removed)


def possible_names() -> set[tuple[tuple[str, bytes], ...]]:
    """Return the result of every set of changes that keeps the order of those which share a
    name."""
    states = set()
    for kept in product((True, False), repeat=len(CHANGES)):
        names = {"log": b"first log", "old": b"first old"}
        missed: set[str] = set()
        possible = True
        for change, survives in zip(CHANGES, kept, strict=True):
            touched = set(change) - {""}
            if not survives:
                missed |= touched
                continue
            possible = possible and not touched & missed
            moved = names.pop(change[0], b"")
            if change[1]:
                names[change[1]] = moved if change[0] else change[1].encode()
        if possible:
            states.add(tuple(sorted(names.items())))
    return states


def test_power_loss_keeps_name_changes_in_order() -> None:
    seen = set()
    for seed in range(1000):
        disk = make_disk(seed)
        disk.restore_file("log", b"first log")
        disk.restore_file("old", b"first old")
        for change in CHANGES:
            apply_change(disk, change)
        disk.lose_power()
        seen.add(tuple((name, content(disk, name)) for name in disk.names()))
    assert seen == possible_names()


@pytest.mark.parametrize("seed", range(20))
def test_synced_rename_survives_power_loss_with_its_content(seed: int) -> None:
    disk = make_disk(seed)
    disk.restore_file("log", b"before")
    file = disk.create("private")
    file.write(0, [b"after"])
    file.sync()
    disk.rename("private", "log")
    disk.sync()
    finish_syncs(disk)
    disk.remove("log")
    disk.process_died()
    disk.lose_power()
    assert disk.names() in (["log"], [])
    assert disk.names() == [] or content(disk, "log") == b"after"


# --- syncs ---------------------------------------------------------------------------------------


def test_sync_covers_earlier_writes_once_finished(disk: SimulatedDisk) -> None:
    file = durable_file(disk, "log", b"")
    file.write(0, [b"a"])
    file.sync()
    first = disk.take_syncs()
    file.write(1, [b"b"])
    file.sync()
    file.write(2, [b"c"])
    second = disk.take_syncs()
    disk.create("other")
    disk.sync()
    third = disk.take_syncs()
    assert disk.durable_content("log") == b""
    disk.finish_syncs(first)
    assert disk.durable_content("log") == b"a"
    disk.finish_syncs(third)
    assert disk.durable_content("other") == b""
    disk.finish_syncs(second)
    assert disk.durable_content("log") == b"ab"
    assert disk.unsynced_count() == 1


def test_syncs_finish_in_any_order(disk: SimulatedDisk) -> None:
    file = durable_file(disk, "log", b"")
    file.write(0, [b"a"])
    file.sync()
    first = disk.take_syncs()
    file.write(0, [b"b"])
    file.sync()
    disk.finish_syncs(disk.take_syncs())
    assert disk.durable_content("log") == b"b"
    disk.finish_syncs(first)
    assert disk.durable_content("log") == b"b"


@pytest.mark.parametrize("end_process", [SimulatedDisk.process_died, SimulatedDisk.lose_power])
def test_syncs_of_a_dead_process_have_no_effect(
    end_process: Callable[[SimulatedDisk], None],
) -> None:
    disk = make_disk(3)
    file = durable_file(disk, "log", b"")
    file.write(0, [b"a"])
    file.sync()
    ticket = disk.take_syncs()
    end_process(disk)
    before = disk.durable_content("log")
    disk.open("log").write(1, [b"b"])
    disk.finish_syncs(ticket)
    disk.finish_syncs(disk.take_syncs())
    assert disk.durable_content("log") == before


def test_synchronous_disk_syncs_at_once(disk: SimulatedDisk) -> None:
    disk.synchronous = True
    file = disk.create("log")
    file.write(0, [b"a"])
    file.sync()
    assert disk.durable_content("log") is None
    disk.sync()
    assert disk.durable_content("log") == b"a"
    assert disk.unsynced_count() == 0


@pytest.mark.parametrize("synchronous", [True, False])
def test_failed_sync_drops_the_writes_it_covered(synchronous: bool) -> None:
    for seed in range(20):
        disk = make_disk(seed)
        disk.synchronous = synchronous
        file = durable_file(disk, "log", b"....")
        file.write(0, [b"a"])
        file.sync()
        file.write(1, [b"b"])
        disk.fail_sync()
        with pytest.raises(OSError, match="Input/output"):
            file.sync()
        file.write(2, [b"c"])
        file.sync()
        finish_syncs(disk)
        assert content(disk, "log") == b"abc."
        disk.process_died()
        assert content(disk, "log") == b"abc."
        assert disk.durable_ranges("log") == [(0, 1), (2, 4)]
        disk.lose_power()
        assert content(disk, "log") == b"a.c."


def test_failed_directory_sync_drops_name_changes() -> None:
    for seed in range(20):
        disk = make_disk(seed)
        disk.create("a")
        disk.sync()
        disk.create("b")
        disk.fail_sync(1)
        with pytest.raises(OSError, match="Input/output"):
            disk.sync()
        disk.create("c")
        disk.sync()
        finish_syncs(disk)
        assert disk.names() == ["a", "b", "c"]
        disk.lose_power()
        assert disk.names() == ["a", "c"]


# --- failed operations and a full disk -----------------------------------------------------------


@pytest.mark.parametrize("operation", ["read", "write", "sync", "create", "open", "rename"])
@pytest.mark.parametrize("nth", [1, 3])
def test_fail_affects_only_the_nth_call(disk: SimulatedDisk, operation: str, nth: int) -> None:
    file = durable_file(disk, "log", b"data")
    number = 0

    def call() -> None:
        nonlocal number
        number += 1
        calls: dict[str, Callable[[], object]] = {
            "read": lambda: file.read(0, 1),
            "write": lambda: file.write(0, [b"x"]),
            "sync": file.sync,
            "create": lambda: disk.create(f"new {number}"),
            "open": lambda: disk.open("log"),
            "rename": lambda: disk.rename("log", "log"),
        }
        calls[operation]()

    disk.fail(operation, nth)
    for _ in range(nth - 1):
        call()
    with pytest.raises(OSError, match="Input/output") as failed:
        call()
    assert failed.value.errno == errno.EIO
    call()
    assert not disk.armed


def test_failed_write_leaves_a_prefix_of_sectors() -> None:
    seen = set()
    for seed in range(50):
        disk = make_disk(seed)
        file = durable_file(disk, "log", b"." * 1500)
        disk.fail("write")
        with pytest.raises(OSError, match="Input/output"):
            file.write(500, [b"x" * 600])
        data = content(disk, "log")
        seen.add(data.count(b"x"))
        assert data == write_at(b"." * 1500, 500, b"x" * data.count(b"x"))
    assert seen == {0, 12, 524}


def test_full_disk_accepts_a_partial_write() -> None:
    disk = make_disk(capacity=100)
    file = durable_file(disk, "log", b"." * 60)
    disk.restore_file("other", b"." * 30)
    file.write(50, [b"x" * 20])
    with pytest.raises(OSError, match="No space") as failed:
        file.write(68, [b"y" * 20])
    assert failed.value.errno == errno.ENOSPC
    assert content(disk, "log") == b"." * 50 + b"x" * 18 + b"yy"
    with pytest.raises(OSError, match="No space") as failed:
        disk.create("third")
    assert failed.value.errno == errno.ENOSPC
    file.write(0, [b"z" * 70])
    with pytest.raises(OSError, match="No space"):
        file.write(200, [b"far beyond the end"])
    assert file.size() == 70
    disk.remove("other")
    file.write(70, [b"z" * 30])
    with pytest.raises(OSError, match="No space"):
        file.write(100, [b"z"])
    disk.capacity = 101
    file.write(100, [b"z"])
    assert content(disk, "log") == b"z" * 101


# --- crash points --------------------------------------------------------------------------------


def rewrite(disk: SimulatedDisk) -> None:
    """Run six operations with a cleanup step, which a dead process must not be able to run."""
    file = disk.create("private")
    try:
        file.write(0, [b"first"])
        file.write(5, [b"second"])
        file.sync()
        disk.rename("private", "log")
        disk.sync()
    finally:
        if "private" in disk.names():
            disk.remove("private")


@pytest.mark.parametrize("nth", range(1, 7))
def test_crashed_process_performs_no_further_operation(disk: SimulatedDisk, nth: int) -> None:
    disk.synchronous = True
    disk.restore_file("log", b"before")
    disk.crash_at(nth)
    with pytest.raises(Crashed):
        rewrite(disk)
    with pytest.raises(Crashed):
        disk.open("log")
    disk.process_died()
    assert disk.names() == (["log"] if nth in (1, 6) else ["log", "private"])
    assert content(disk, "log") == (b"firstsecond" if nth == 6 else b"before")
    if nth in (3, 4):
        assert content(disk, "private") == b"firstsecond"[: 5 if nth == 3 else 11]
    rewrite_again = disk.names() == ["log"]
    if rewrite_again:
        rewrite(disk)
        assert disk.durable_content("log") == b"firstsecond"


def test_crash_leaves_earlier_writes_unsynced() -> None:
    seen = set()
    for seed in range(100):
        disk = make_disk(seed)
        file = durable_file(disk, "log", b"..")
        file.write(0, [b"a"])
        disk.crash_at(1)
        with pytest.raises(Crashed):
            file.sync()
        disk.lose_power()
        seen.add(content(disk, "log"))
    assert seen == {b"..", b"a.", b"\0."}


# --- corruption ----------------------------------------------------------------------------------


def test_flipped_bit_shows_on_disk_and_in_cache(disk: SimulatedDisk) -> None:
    file = durable_file(disk, "log", bytes(10))
    file.write(8, [b"\0\0\0"])
    disk.flip_bit("log", 3 * 8 + 1)
    disk.flip_bit("log", 8 * 8)
    expected = bytes([0, 0, 0, 2, 0, 0, 0, 0, 1, 0, 0])
    assert content(disk, "log") == expected
    assert disk.durable_content("log") == expected[:10]
    file.sync()
    finish_syncs(disk)
    assert disk.durable_content("log") == expected


def test_random_bit_flip_hits_only_durable_bytes_in_range() -> None:
    hit = set()
    for seed in range(600):
        disk = make_disk(seed)
        file = durable_file(disk, "log", bytes(20))
        file.write(6, [bytes(2)])
        file.write(7, [bytes(2)])
        file.write(19, [bytes(10)])
        bit = disk.flip_random_bit("log", 4, 12)
        assert bit is not None
        hit.add(bit)
        data = content(disk, "log")
        assert data == write_at(bytes(29), bit // 8, bytes([1 << bit % 8]))
        assert disk.flip_random_bit("log", 6, 9) is None
        assert disk.flip_random_bit("log", 25) is None
    assert hit == {byte * 8 + bit for byte in (4, 5, 9, 10, 11) for bit in range(8)}


def test_file_without_durable_name_has_no_durable_ranges(disk: SimulatedDisk) -> None:
    file = disk.create("log")
    file.write(0, [b"data"])
    file.sync()
    finish_syncs(disk)
    assert disk.durable_ranges("log") == []
    disk.sync()
    finish_syncs(disk)
    assert disk.durable_ranges("log") == [(0, 4)]


# --- randomness ----------------------------------------------------------------------------------


def test_equal_seeds_lose_the_same_writes() -> None:
    def after(seed: int) -> list[tuple[str, bytes]]:
        disk = make_disk(seed)
        for number in range(12):
            file = disk.create(f"file {number}")
            file.write(number, [bytes([number]) * 1000])
            file.write(100, [b"x" * 700])
        disk.lose_power()
        return [(name, content(disk, name)) for name in disk.names()]

    assert [after(seed) for seed in range(20)] == [after(seed) for seed in range(20)]
    assert len({tuple(after(seed)) for seed in range(20)}) > 10
