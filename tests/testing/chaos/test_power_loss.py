"""Power loss for real processes, and disk faults: each guarantee and each refusal.

`test_power_loss_reference.py` compares random programs with models, `test_power_loss_engine.py`
tests the engine's own files.
"""

from __future__ import annotations

import errno
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support import IN_CI, ci_or_full, eventually, run

from engine.errors import EngineError, RefusedError, UsageError
from engine.testing.chaos.power_loss import controller as module
from engine.testing.chaos.power_loss.controller import PowerLoss
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.chaos.small_disk import SmallDisk

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="it is preloaded, on Linux"),
]

REFUSED = 97
"""Exit code of a program that did something that cannot be undone."""
DIE = "os.kill(os.getpid(), 9)\n"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "watched"
    made.mkdir()
    return made


@pytest.fixture
def power(folder: Path) -> Iterator[PowerLoss]:
    with PowerLoss(folder, 7) as made:
        yield made


def program(power: PowerLoss, text: str, code: int = -signal.SIGKILL, site: bool = False) -> str:
    """Run a program in the recorded folder until it kills itself, and return its output."""
    flags = [] if site else ["-I", "-S"]
    ended = run(
        [sys.executable, *flags, "-c", "import errno, os, sys\n" + text],
        cwd=power.folders[0],
        env={**os.environ, **power.environment()},
    )
    assert ended.code == code, ended.err
    return ended.out if code != REFUSED else ended.err


def start(power: PowerLoss, text: str, **options: Any) -> subprocess.Popen[str]:
    """Start a program in the recorded folder, with pipes for its input and unbuffered output."""
    command = [sys.executable, "-u", "-I", "-S", "-c", "import errno, os, sys\n" + text]
    options |= {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    environ = {**os.environ, **power.environment()}
    return subprocess.Popen(command, cwd=power.folders[0], env=environ, **options)


def names(folder: Path) -> list[str]:
    return sorted(os.listdir(folder))


# --- lost and kept changes -----------------------------------------------------------------------

RECORDS = """
fd = os.open("log", os.O_WRONLY | os.O_CREAT, 0o600)
if {named}:
    os.fsync(os.open(".", os.O_RDONLY))
for number in range(20):
    os.write(fd, b"%03d\\n" % number)
    if number == 12:
        os.fdatasync(fd)
        print(number + 1)
sys.stdout.flush()
"""


def test_only_synced_writes_survive(power: PowerLoss, folder: Path) -> None:
    acknowledged = int(program(power, RECORDS.format(named=True) + DIE))
    assert len((folder / "log").read_text().split()) == 20  # SIGKILL alone loses nothing
    loss = power.apply("all")
    assert (folder / "log").read_text().split() == [f"{n:03d}" for n in range(acknowledged)]
    assert (loss.synced, loss.writes_lost, loss.writes_kept, loss.sizes_lost) == (14, 7, 0, 1)


def test_file_vanishes_without_folder_sync(power: PowerLoss, folder: Path) -> None:
    program(power, RECORDS.format(named=False) + DIE)
    assert names(folder) == ["log"]
    assert power.apply("all").names_lost == 1
    assert names(folder) == []


def test_overwritten_bytes_are_restored(power: PowerLoss, folder: Path) -> None:
    old = os.urandom(5000)
    (folder / "a").write_bytes(old)
    text = (
        "fd = os.open('a', os.O_WRONLY)\n"
        "os.pwrite(fd, b'x' * 2000, 1000)\n"
        "os.pwritev(fd, [b'y' * 10, b'z' * 900], 2990)\n"
        "os.lseek(fd, 4990, 0)\n"
        "os.writev(fd, [b'1' * 30, b'2'])\n"
        "os.posix_fallocate(fd, 0, 9000)\n"
    )
    program(power, text + DIE)
    assert os.path.getsize(folder / "a") == 9000
    assert power.apply("all").writes_lost == 4
    assert (folder / "a").read_bytes() == old


@pytest.mark.parametrize(
    "how",
    ["os.truncate('a', 100)", "os.ftruncate(os.open('a', os.O_RDWR), 0)", "open('a', 'w')"],
)
def test_truncated_bytes_are_restored(power: PowerLoss, folder: Path, how: str) -> None:
    old = os.urandom(5000)
    (folder / "a").write_bytes(old)
    program(power, how + "\n" + DIE)
    assert os.path.getsize(folder / "a") <= 100
    power.apply("all")
    assert (folder / "a").read_bytes() == old


@pytest.mark.parametrize(
    "how",
    [
        "os.remove('a')",
        "os.rename('b', 'a')",
        "os.unlink('a', dir_fd=os.open('.', os.O_RDONLY))",
        "os.mkdir('c'); os.rename('a', 'c/a'); os.remove('c/a'); os.rmdir('c')",
        "os.link('b', 'd'); os.rename('d', 'a'); os.remove('b')",
    ],
)
def test_removed_files_are_restored(power: PowerLoss, folder: Path, how: str) -> None:
    for name in "ab":
        (folder / name).write_text(name * 1000)
    program(power, how + "\n" + DIE)
    assert names(folder) != ["a", "b"] or (folder / "a").read_text() != "a" * 1000
    power.apply("all")
    assert names(folder) == ["a", "b"]
    assert [(folder / name).read_text() for name in "ab"] == ["a" * 1000, "b" * 1000]


@pytest.mark.parametrize("synced", [False, True])
def test_unsynced_rename_may_be_undone(tmp_path: Path, synced: bool) -> None:
    found = set()
    text = "os.rename('b', 'a')\n"
    if synced:
        text += "os.fsync(os.open('.', os.O_RDONLY))\n"
    for seed in range(30):
        folder = tmp_path / str(seed)
        folder.mkdir()
        for name in "ab":
            (folder / name).write_text(name)
        with PowerLoss(folder, seed) as power:
            program(power, text + DIE)
            power.apply()
        found.add((tuple(names(folder)), (folder / "a").read_text()))
    assert found == ({(("a",), "b")} if synced else {(("a",), "b"), (("a", "b"), "a")})


def test_removed_file_is_freed_after_folder_sync(power: PowerLoss, folder: Path) -> None:
    (folder / "a").write_text("a")
    (graves,) = folder.parent.glob(".power-*")
    look = f"print(os.listdir({str(graves)!r}))\n"
    text = f"os.remove('a')\n{look}os.fsync(os.open('.', os.O_RDONLY))\n{look}"
    before, after = program(power, text, 0).splitlines()
    assert (before != "[]", after) == (True, "[]")
    power.apply("all")
    assert names(folder) == []


def test_synced_rename_between_folders_keeps_file(power: PowerLoss, folder: Path) -> None:
    """The file survives even if the target folder is new and its own name was not synced."""
    (folder / "a").write_text("a")
    (folder / "b").mkdir()
    text = "os.mkdir('b/c')\nos.rename('a', 'b/c/a')\nos.fsync(os.open('b/c', os.O_RDONLY))\n"
    program(power, text + DIE)
    power.apply("all")
    assert names(folder) == ["b"]
    assert (folder / "b/c/a").read_text() == "a"


def test_unsynced_write_is_torn_at_sector_boundaries(tmp_path: Path) -> None:
    seen = set()
    for seed in range(20):
        folder = tmp_path / str(seed)
        folder.mkdir()
        (folder / "a").write_bytes(b"o" * 4096)
        with PowerLoss(folder, seed) as power:
            program(power, "os.write(os.open('a', os.O_WRONLY), b'n' * 4096)\n" + DIE)
            loss = power.apply("torn")
        data = (folder / "a").read_bytes()
        sectors = [data[at : at + 512] for at in range(0, 4096, 512)]
        assert set(sectors) <= {b"o" * 512, b"n" * 512}
        assert (loss.writes_kept, loss.writes_torn, loss.writes_lost) in {
            (1, 0, 0),
            (0, 1, 0),
            (0, 0, 1),
        }
        assert loss.writes_torn == (len(set(sectors)) == 2)
        seen.add(loss[2:5])
    assert len(seen) == 3


def test_equal_seeds_give_equal_losses(tmp_path: Path) -> None:
    text = (
        "for n in range(9):\n"
        "    fd = os.open(str(n), os.O_WRONLY | os.O_CREAT)\n"
        "    os.write(fd, b'.' * 2000)\n"
    )

    def left(again: int, seed: int) -> list[tuple[str, bytes]]:
        folder = tmp_path / f"{again} {seed}"
        folder.mkdir()
        with PowerLoss(folder, seed) as power:
            program(power, text + DIE)
            power.apply()
        return [(name, (folder / name).read_bytes()) for name in names(folder)]

    results = [left(0, seed) for seed in range(8)]
    assert results == [left(1, seed) for seed in range(8)]
    assert len(set(map(str, results))) > 3


SYNCING = """
import _thread
done = _thread.allocate_lock()
done.acquire()
fd = os.open("a", os.O_WRONLY)
os.write(fd, b"early")
def sync():
    os.fsync(fd)
    done.release()
_thread.start_new_thread(sync, ())
sys.stdin.readline()
os.write(fd, b" late")
print(flush=True)
done.acquire()
print(flush=True)
sys.stdin.readline()
"""


@pytest.mark.parametrize(("returns", "left"), [(False, "old"), (True, "early")])
def test_sync_keeps_only_earlier_writes(
    power: PowerLoss, folder: Path, returns: bool, left: str
) -> None:
    """The sync must have returned, and writes during the sync are not kept."""
    (folder / "a").write_text("old")
    power.delay_syncs(500 if returns else 100_000)
    with start(power, SYNCING) as process:
        eventually(lambda: power.injected.slow_syncs == 1, description="the sync to begin")
        process.stdin.write("go on\n")
        process.stdin.flush()
        assert process.stdout.readline()
        assert not returns or process.stdout.readline()
        process.kill()
    assert (folder / "a").read_text() == "early late"
    power.apply("all")
    assert (folder / "a").read_text() == left


def test_journal_lock_is_recovered_from_killed_process(power: PowerLoss) -> None:
    """The next process must not wait forever."""
    with subprocess.Popen([sys.executable, "-S", "-c", ""]) as exited:
        pass
    power._set(ready=exited.pid << 2 | 1)
    assert program(power, "print('alive', flush=True)\n" + DIE) == "alive\n"
    assert power._get("ready") == 2


def test_mark_durable_keeps_unsynced_changes(power: PowerLoss, folder: Path) -> None:
    program(power, "open('a', 'w').write('a')\n", 0)
    power.mark_durable()
    program(power, "open('b', 'w').write('b')\n" + DIE)
    power.apply("all")
    assert names(folder) == ["a"]


THREADS = """
import _thread, json
done = _thread.allocate_lock()
def work(name):
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.fsync(os.open(".", os.O_RDONLY))
    number = 0
    while True:
        number += 1
        os.write(fd, b"%08d\\n" % number)
        if number % 5 == 0:
            os.fdatasync(fd)
            os.write(1, b"%s %d\\n" % (name.encode(), number))
if {fork} and os.fork() == 0:
    work("fork")
for name in ("one", "two", "three"):
    _thread.start_new_thread(work, (name,))
done.acquire()
done.acquire()
"""


@pytest.mark.parametrize("fork", [False, True])
def test_threads_and_children_are_covered(folder: Path, power: PowerLoss, fork: bool) -> None:
    writers = {"one", "two", "three"} | ({"fork"} if fork else set())
    lost = 0
    for _ in range(ci_or_full(4, 40)):
        for name in names(folder):
            (folder / name).unlink()
        with start(power, THREADS.format(fork=fork), start_new_session=True) as process:
            reported: dict[str, int] = {}
            while reported.keys() != writers or sum(reported.values()) < 200:
                name, number = process.stdout.readline().split()
                reported[name] = int(number)
            os.killpg(process.pid, signal.SIGKILL)
            for line in process.stdout.read().splitlines(keepends=True):
                if line.endswith("\n"):
                    name, number = line.split()
                    reported[name] = int(number)
        loss = power.apply("all")
        lost += loss.writes_lost
        for writer, number in reported.items():
            found = [int(word) for word in (folder / writer).read_text().split()]
            assert found == list(range(1, len(found) + 1))
            assert number <= len(found) <= number + 5
    assert lost > 0


def test_killed_child_does_not_block_its_parent(folder: Path, power: PowerLoss) -> None:
    """The child may have held the lock: others continue, and its interrupted change is
    recovered."""
    text = """
import select
ends = 0
for turn in range(40):
    out, into = os.pipe()
    child = os.fork()
    if child == 0:
        name = "child %d" % turn
        fd = os.open(name, os.O_WRONLY | os.O_CREAT)
        os.write(into, b"!")
        while True:
            os.pwrite(fd, b"x" * 10000, 0)
            os.rename(name, "b")
            os.rename("b", name)
    os.close(into)
    os.read(out, 1)
    for _ in range(turn):
        os.stat(".")
    os.kill(child, 9)
    os.waitpid(child, 0)
    fd = os.open("mine", os.O_WRONLY | os.O_CREAT)
    os.write(fd, b"%d" % turn)
    os.fsync(fd)
    os.fsync(os.open(".", os.O_RDONLY))
"""
    program(power, text + DIE)
    assert (folder / "mine").read_text() == "39"
    before = names(folder)
    power.apply("all")
    assert (folder / "mine").read_text() == "39"
    assert len(before) > 5  # some children died while their file was called b
    assert names(folder) == before


# --- disk faults ---------------------------------------------------------------------------------

TRY = """
def attempt(what, *arguments):
    try:
        print(what(*arguments))
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


def test_failed_sync_is_not_repaired_by_later_sync(power: PowerLoss, folder: Path) -> None:
    (folder / "a").write_text("old")
    power.fail_sync(skip=1, times=1, only="files")
    text = TRY + (
        "fd = os.open('a', os.O_WRONLY)\n"
        "attempt(os.fsync, fd)\n"
        "os.pwrite(fd, b'new', 0)\n"
        "attempt(os.fdatasync, fd)\n"
        "attempt(os.fdatasync, fd)\n"
        "print(open('a').read())\n"
        "sys.stdout.flush()\n"
    )
    assert program(power, text + DIE).split() == ["None", "EIO", "None", "new"]
    assert power.injected.failed_syncs == 1
    power.apply("all")
    assert (folder / "a").read_text() == "old"


def test_failed_folder_sync_is_permanent(power: PowerLoss, folder: Path) -> None:
    power.fail_sync(times=1, only="folders", error=errno.ENOSPC)
    text = TRY + (
        "fd = os.open('a', os.O_WRONLY | os.O_CREAT)\n"
        "attempt(os.fsync, fd)\n"
        "folder = os.open('.', os.O_RDONLY)\n"
        "attempt(os.fsync, folder)\n"
        "attempt(os.fsync, folder)\n"
        "sys.stdout.flush()\n"
    )
    assert program(power, text + DIE).split() == ["None", "ENOSPC", "None"]
    power.apply("all")
    assert names(folder) == []
    assert program(power, text + DIE).split() == ["None", "None", "None"]  # only one sync failed
    power.apply("all")
    assert names(folder) == ["a"]


def test_files_outside_the_folder_are_unaffected(power: PowerLoss, folder: Path) -> None:
    power.fail_sync()
    power.fail_writes()
    text = (
        "fd = os.open('../b', os.O_WRONLY | os.O_CREAT)\n"
        "os.write(fd, b'b' * 10)\n"
        "os.fsync(fd)\n"
        "os.fsync(os.open('..', os.O_RDONLY))\n"
    )
    program(power, text + DIE)
    power.apply("all")
    assert (folder.parent / "b").read_text() == "b" * 10
    assert power.injected == (0, 0, 0, 0, 0)


LINES = TRY + (
    "sys.stdin.readline()\n"
    "attempt(os.write, 2, b'one ')\n"
    "attempt(os.writev, 2, [b'two ', b'three '])\n"
    "attempt(os.write, os.open('a', os.O_WRONLY | os.O_CREAT), b'elsewhere')\n"
)


def test_stderr_writes_fail_until_healed(power: PowerLoss) -> None:
    """Other writes succeed."""
    with start(power, LINES * 2, stderr=subprocess.PIPE) as process:
        power.fail_stderr()
        process.stdin.write("\n")
        process.stdin.flush()
        said = [process.stdout.readline().strip() for _ in range(3)]
        power.heal()
        out, err = process.communicate("\n")
    assert said == ["ENOSPC", "ENOSPC", "9"]
    assert (out.split(), err) == (["4", "10", "9"], "one two three ")
    assert power.injected == (0, 0, 0, 0, 2)


GROW = TRY + (
    "fd = os.open('a', os.O_RDWR | os.O_CREAT)\n"
    "attempt(os.write, fd, b'x' * 60)\n"
    "attempt(os.write, fd, b'x' * 60)\n"
    "attempt(os.write, fd, b'x' * 60)\n"
    "attempt(os.pwrite, fd, b'y' * 60, 0)\n"
    "attempt(os.posix_fallocate, fd, 0, 1000)\n"
    "sys.stdin.readline()\n"
    "attempt(os.write, fd, b'x' * 60)\n"
)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errno.ENOSPC, ["60", "40", "ENOSPC", "60", "ENOSPC", "60"]),
        (errno.EIO, ["60", "40", "EIO", "EIO", "None", "60"]),
    ],
)
def test_writes_fail_after_byte_limit(
    power: PowerLoss, folder: Path, error: int, expected: list[str]
) -> None:
    power.fail_writes(100, error)
    with start(power, GROW) as process:
        said = [process.stdout.readline().strip() for _ in range(5)]
        assert power.injected.failed_writes >= 2
        power.heal()
        process.stdin.write("\n")
        process.stdin.flush()
        said.append(process.stdout.readline().strip())
    assert said == expected
    power.apply("all")
    assert names(folder) == []


def test_no_write_fails_while_a_distant_limit_is_set_and_lifted(
    power: PowerLoss, folder: Path
) -> None:
    text = (
        "fd = os.open('a', os.O_WRONLY | os.O_CREAT)\n"
        "for _ in range(50_000):\n"
        "    os.write(fd, b'a')\n"
    )
    with start(power, text) as process:
        while process.poll() is None:
            power.fail_writes(1 << 40)
            power.heal()
    assert power.injected.failed_writes == 0
    assert (folder / "a").stat().st_size == 50_000


def test_shortened_writes_take_part_of_the_data(power: PowerLoss, folder: Path) -> None:
    power.shorten_writes()
    text = (
        "fd = os.open('a', os.O_WRONLY | os.O_CREAT)\n"
        "data, turns = os.urandom(5000), 0\n"
        "left = data\n"
        "while left:\n"
        "    done = os.writev(fd, [left[:10], left[10:]])\n"
        "    assert done < len(left) or done == 1, done\n"
        "    left, turns = left[done:], turns + 1\n"
        "assert open('a', 'rb').read() == data\n"
        "print(turns)\n"
    )
    assert int(program(power, text, 0)) == power.injected.short_writes + 1 > 3


def test_delayed_syncs_take_longer(power: PowerLoss, folder: Path) -> None:
    text = (
        "import time\n"
        "fd = os.open('a', os.O_WRONLY | os.O_CREAT)\n"
        "begin = time.monotonic()\n"
        "os.fsync(fd)\n"
        "print(time.monotonic() - begin)\n"
    )
    power.delay_syncs(300)
    assert float(program(power, text, 0)) >= 0.3
    assert power.injected.slow_syncs == 1
    power.heal()
    program(power, text, 0)
    assert power.injected.slow_syncs == 1


# --- unsupported operations ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("import mmap; mmap.mmap(os.open('a', os.O_RDWR), 5)", "shared mapping"),
        ("os.open('a', os.O_WRONLY | os.O_DIRECT)", "O_DIRECT"),
        ("os.open('a', os.O_WRONLY | os.O_SYNC)", "O_SYNC"),
        ("os.open('.', os.O_WRONLY | os.O_TMPFILE)", "O_TMPFILE"),
        ("os.symlink('a', 'b')", "symbolic link"),
        ("os.open('../link', os.O_WRONLY)", "symbolic link"),
        ("os.mkfifo('b')", "mknod"),
        ("os.rename('a', '../a')", "across the border"),
        ("os.rename('../outside', 'b')", "across the border"),
        ("os.link('a', '../a')", "across the border"),
        ("os.mkdir('b'); os.mkdir('c'); os.rename('c', 'b')", "replaces a folder"),
        ("os.rename('../watched', '../moved')", "itself"),
        ("os.rmdir('../watched')", "itself"),
        (
            "import ctypes\nctypes.CDLL(None).syscall(ctypes.c_long(425), 8, b' ' * 200)",
            "io_uring",
        ),
        ("import ctypes\nctypes.CDLL(None).fopen(b'a', b'r+')", "fopen"),
        ("import ctypes\nctypes.CDLL(None).fallocate(os.open('a', 2), 3, 0, 0, 1, 0)", "fallocate"),
    ],
)
def test_unsupported_system_calls_end_the_program(
    power: PowerLoss, folder: Path, text: str, message: str
) -> None:
    (folder / "a").write_text("abcde")
    (folder.parent / "outside").touch()
    (folder.parent / "link").symlink_to(folder / "a")
    stderr = program(power, text, REFUSED, site=True)
    assert stderr.startswith("power: ")
    assert message in stderr
    with pytest.raises(EngineError, match=message):
        power.apply()
    assert (folder / "a").read_text() == "abcde"


def test_allowed_mappings_are_never_durable(folder: Path) -> None:
    """Writes to a mapping are never kept, but writes to the same file are."""
    (folder / "a").write_bytes(b"." * 9000)
    text = (
        "import mmap\n"
        "fd = os.open('a', os.O_RDWR)\n"
        "mapped = mmap.mmap(fd, 9000)\n"
        "mapped[10:20] = b'x' * 10\n"
        "mapped[8500:8510] = b'x' * 10\n"
        "os.pwrite(fd, b'y' * 10, 30)\n"
        "os.fsync(fd)\n"
    )
    with PowerLoss(folder, mappings=True) as power:
        program(power, text + DIE, site=True)
        power.apply("all")
    page = (b"." * 10 + b"x" * 10 + b"." * 10 + b"y" * 10).ljust(4096, b".")
    assert (folder / "a").read_bytes() == page.ljust(9000, b".")


def test_reading_and_copying_are_allowed(power: PowerLoss, folder: Path) -> None:
    (folder / "a").write_text("abcde")
    text = (
        "import mmap, shutil\n"
        "fd = os.open('a', os.O_RDONLY)\n"
        "assert mmap.mmap(fd, 5, prot=mmap.PROT_READ)[:] == b'abcde'\n"
        "shutil.copy('a', 'b')\n"  # by sendfile, where that works
        "import subprocess\n"
        "subprocess.run(['/bin/sh', '-c', 'echo more >> b; cat b > c'], check=True)\n"
        "print(open('c').read(), flush=True)\n"
    )
    assert program(power, text + DIE, site=True) == "abcdemore\n\n"
    assert names(folder) == ["a", "b", "c"]
    power.apply("all")
    assert names(folder) == ["a"]


def test_power_loss_is_refused_while_process_runs(
    power: PowerLoss, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "EXIT_SECONDS", 0.05)
    with subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", "print(flush=True); input()"],
        env={**os.environ, **power.environment()},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        with pytest.raises(RefusedError, match="still runs"):
            power.apply()
        process.kill()
    assert power.apply().synced == 0


def test_program_without_library_is_detected(power: PowerLoss) -> None:
    with pytest.raises(EngineError, match="No process has loaded the library"):
        power.apply()


def test_full_journal_is_reported(folder: Path) -> None:
    (folder / "a").write_bytes(os.urandom(50_000))
    with PowerLoss(folder, limit=40_000) as power:
        text = "os.write(os.open('a', os.O_WRONLY), b'x' * 50000)\n"
        assert "journal is full" in program(power, text, REFUSED)


def test_in_memory_folders_are_rejected(tmp_path: Path) -> None:
    if not os.path.isdir("/dev/shm"):
        pytest.skip("there is no /dev/shm")
    with pytest.raises(UsageError, match="on a tmpfs, in memory"):
        PowerLoss("/dev/shm")
    with pytest.raises(UsageError, match="is not a folder"):
        PowerLoss(tmp_path / "missing")
    (tmp_path / "a").mkdir()
    with pytest.raises(UsageError, match="in memory"):
        PowerLoss(tmp_path / "a", also=("/dev/shm",))
    with PowerLoss(tmp_path / "a") as power:
        with pytest.raises(UsageError, match="all, prefix, torn"):
            power.apply("some")
        with pytest.raises(UsageError, match="files or folders"):
            power.fail_sync(only="names")
    assert names(tmp_path) == ["a"]
    assert not os.path.exists(power.journal or tmp_path / "none")


# --- small disks ---------------------------------------------------------------------------------


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    try:
        with SmallDisk(tmp_path / "disk", 8) as made:
            yield made
    except EngineError as error:
        if IN_CI or isinstance(error, UsageError):
            raise
        pytest.skip(str(error))
    assert names(tmp_path) == []


def test_small_disk_fills_up_and_loses_power(disk: SmallDisk) -> None:
    with pytest.raises(UsageError, match="is a mount point"):
        PowerLoss(disk.path)
    folder = Path(disk.path) / "data"
    folder.mkdir()
    (folder / "old").write_bytes(os.urandom(1 << 20))
    free = disk.free
    assert 2 << 20 < free < 8 << 20
    text = TRY + (
        "fd = os.open('a', os.O_WRONLY | os.O_CREAT)\n"
        "try:\n"
        "    while True: os.write(fd, b'x' * 65536)\n"
        "except OSError as error: print(errno.errorcode[error.errno])\n"
        "os.remove('old')\n"
        "os.fsync(os.open('.', os.O_RDONLY))\n"
        "attempt(os.write, fd, b'y' * 65536)\n"
        "sys.stdout.flush()\n"
    )
    with PowerLoss(folder) as power:
        assert program(power, text + DIE).split() == ["ENOSPC", "65536"]
        power.apply("all")
    assert names(folder) == ["a"]
    assert (folder / "a").stat().st_size == 0
    assert disk.free > free


def test_small_disk_is_removed_after_use(tmp_path: Path, disk: SmallDisk) -> None:
    """The disk is removed after an error too, and while it is still in use."""
    files = []

    def use() -> None:
        with SmallDisk(tmp_path / "other", 4) as other:
            files.append(open(f"{other.path}/busy", "w"))
            assert names(tmp_path) == ["disk", "disk.image", "other", "other.image"]
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        use()
    files[0].close()
    assert names(tmp_path) == ["disk", "disk.image"]
    with pytest.raises(UsageError, match="exists"):
        SmallDisk(tmp_path / "disk", 4)
    with pytest.raises(UsageError, match="too small"):
        SmallDisk(tmp_path / "another", 1)


def test_small_disk_needs_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(EngineError, match="Only root"), SmallDisk(tmp_path / "disk", 4):
        pass
    assert names(tmp_path) == []


# --- clusters ------------------------------------------------------------------------------------

SERVER = """
import os, signal, sys
fd = os.open(os.path.join(sys.argv[1], "log"), os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
os.fsync(os.open(sys.argv[1], os.O_RDONLY))
print(os.pread(fd, 100, 0), file=sys.stderr, flush=True)
os.write(fd, b"synced ")
os.fsync(fd)
os.write(fd, b"not ")
print('{"address": "somewhere"}', flush=True)
signal.pause()
"""


def test_cluster_process_loses_unsynced_data(
    tmp_path: Path, folder: Path, power: PowerLoss
) -> None:
    path = tmp_path / "server.py"
    path.write_text(SERVER)
    with Cluster(tmp_path, seed=7) as cluster:
        for round_ in range(3):
            node = cluster.start("a", str(folder), program=str(path), power=power)
            assert node.stderr_text().strip() == repr(b"synced " * round_)
            loss = cluster.kill("a", power=True)
            assert loss is not None
            if loss.mode == "all":
                assert loss.writes_lost == 1
            (folder / "log").write_bytes(b"synced " * (round_ + 1))
        cluster.start("a", str(folder), program=str(path), power=power)
        assert cluster.kill("a") is None
        node = cluster.start("a", str(folder), program=str(path))
        assert node.stderr_text().strip() == repr(b"synced " * 4 + b"not ")
        with pytest.raises(UsageError, match=r"without .power"):
            cluster.kill("a", power=True)


def test_recording_overhead_is_measured(folder: Path, power: PowerLoss) -> None:
    """Print how much slower an append with its sync is (visible with -rA)."""
    text = (
        "import json, time\n"
        "fd = os.open('a' + sys.argv[1], os.O_WRONLY | os.O_CREAT)\n"
        "begin = time.monotonic()\n"
        "for _ in range(200):\n"
        "    os.write(fd, b'x' * 200)\n"
        "    os.fdatasync(fd)\n"
        "print(json.dumps(time.monotonic() - begin))\n"
    )

    def seconds(name: str, environment: dict[str, str]) -> float:
        command = [sys.executable, "-I", "-S", "-c", "import os, sys\n" + text, name]
        ended = run(command, cwd=folder, env={**os.environ, **environment})
        return float(json.loads(ended.out))

    pairs = [
        (seconds(f"{n} plain", {}), seconds(f"{n} power", power.environment())) for n in range(3)
    ]
    plain, watched = (min(times) for times in zip(*pairs, strict=True))
    print(f"append and fdatasync: {plain / 200 * 1e6:.0f} µs, with it {watched / 200 * 1e6:.0f} µs")
    assert power.journal_bytes > 3 * 200 * 2 * 72
