"""Durability of the engine's own files under power loss.

Each guarantee is also broken on purpose by leaving out a sync. A kill alone never shows that, a
power loss always does: so these tests detect a forgotten sync.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest
from support import ci_or_full, engine, run

from engine.kernels.checksum import crc32c
from engine.storage.filesystem import LocalDirectory
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog
from engine.testing.chaos.power_loss.controller import PowerLoss

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="it is preloaded, on Linux"),
]

LOG = """
import os, random, sys, threading
from engine.kernels.checksum import crc32c
from engine.storage.filesystem import LocalDirectory, LocalFile
from engine.storage.entries import COMMAND, Append, Entry, SnapshotMarker
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog

path, seed, bug = sys.argv[1], sys.argv[2], sys.argv[3]
sync_files = WriteAheadLog._sync_files
if bug == "no sync of files":
    LocalFile.sync = lambda self: None
elif bug == "no sync of names":
    WriteAheadLog._sync_files = lambda self, files, names: sync_files(self, files, names=False)
rng = random.Random(seed)
config = WalConfig(4096, 0, 512, 1024)
log = WriteAheadLog.open(LocalDirectory(path), config, lambda: rng.getrandbits(64))
group = log.recovered.get(1)
last = group.base.last + len(group.terms) if group else 0
base = group.base.last if group else 0
marks, ready, pace = [], threading.Condition(), threading.Semaphore(40)
print("open", last, flush=True)

def sync_log():
    while True:
        with ready:
            ready.wait_for(lambda: marks)
            upto, count = marks[-1], len(marks)
            marks.clear()
        mark = log.sync()
        log.mark_synced(mark)
        os.write(1, b"durable %d\\n" % upto)
        pace.release(count)

syncer = threading.Thread(target=sync_log, daemon=True)
syncer.start()
while True:
    entries = []
    for _ in range(rng.randint(1, 4)):
        last += 1
        body = b"%d " % last * rng.randint(1, 40)
        entries.append(Entry(1, COMMAND, crc32c(body), body))
    writes = [Append(1, last + 1 - len(entries), tuple(entries))]
    if last - base > 60:
        base = last - 30
        writes.append(SnapshotMarker(1, base, 1, b""))
    while not pace.acquire(timeout=1) and syncer.is_alive():
        pass  # never far ahead of the disk
    log.append(writes)
    with ready:
        marks.append(last)
        ready.notify()
    if rng.random() < 0.3:
        while syncer.is_alive() and log.maintain():
            pass  # some of the work waits for the next sync
"""
ATOMIC = """
import os, sys
import engine.storage.files as files

path, bug = sys.argv[1], sys.argv[3]
if bug == "no sync of the folder":
    files.sync_directory = lambda path: None
elif bug == "no sync of the file":
    files.sync_file = lambda fd: None
there = os.path.join(path, "there")
number = int(open(there).read().split()[0]) if os.path.exists(there) else 0
print("open", number, flush=True)
while True:
    number += 1
    files.write_atomically(there, b"%d " % number * 300)
    os.write(1, b"durable %d\\n" % number)
"""


def run_once(
    text: str, folder: Path, power: PowerLoss, rng: Random, bug: str = "", at_least: int = 0
) -> int:
    """Run the program until it reports `at_least` as durable, kill it at a random time after that,
    and return the last report."""
    command = [sys.executable, "-c", text, str(folder), str(rng.getrandbits(32)), bug]
    with subprocess.Popen(
        command, env={**os.environ, **power.environment()}, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        durable = -1
        lines = rng.randint(1, 30)
        try:
            while lines > 0 or durable < at_least:
                durable = int(process.stdout.readline().split()[1])
                lines -= 1
            until = time.monotonic() + rng.random() * 0.003
            while time.monotonic() < until:
                pass  # dies at any point between two lines
        finally:
            process.send_signal(signal.SIGKILL)
        for line in process.stdout.read().splitlines(keepends=True):
            if line.endswith(b"\n"):
                durable = int(line.split()[1])
    assert process.returncode == -signal.SIGKILL
    return durable


def last_of_log(folder: Path) -> int:
    """Return the last entry of the log after verifying all entries."""
    rng = Random(1)
    settings = WalConfig(4096, 0, 512, 1024)
    log = WriteAheadLog.open(LocalDirectory(str(folder)), settings, lambda: rng.getrandbits(64))
    try:
        group = log.recovered.get(1)
        if group is None:
            return 0
        assert group.missing_until is None, "it takes a loss of power for damage"
        last = group.base.last + len(group.terms)
        for number in range(group.base.last + 1, last + 1):
            (found,) = log.entries(1, number, number, 1 << 20)
            assert found.body.split()[0] == b"%d" % number
            assert found.crc == crc32c(found.body)
        return last
    finally:
        log.close()


def last_of_file(folder: Path) -> int:
    """Return the number in the file after verifying the file."""
    path = folder / "there"
    if not path.exists():
        return 0
    words = path.read_text().split()
    assert len(words) == 300
    assert len(set(words)) == 1
    return int(words[0])


PROGRAMS = {"log": (LOG, last_of_log), "file": (ATOMIC, last_of_file)}


def run_repeatedly(
    what: str, folder: Path, seed: int, count: int, bug: str = "", cut: bool = True
) -> int:
    """Run the program `count` times in one folder, and return how much durable data was lost.

    Without `cut` the process is only killed, and there is no power loss.
    """
    text, last = PROGRAMS[what]
    rng = Random(f"{what} {seed}")
    folder.mkdir()
    missing = lost = 0
    for _ in range(count):
        with PowerLoss(folder, rng.getrandbits(32)) as power:
            durable = run_once(text, folder, power, rng, bug)
            if cut:
                loss = power.apply()
                lost += loss.writes_lost + loss.writes_torn
            missing += max(0, durable - last(folder))
    assert bug or not cut or count < 100 or lost > 0
    return missing


@pytest.mark.parametrize("what", PROGRAMS)
def test_durable_data_survives_power_loss(what: str, tmp_path: Path) -> None:
    assert run_repeatedly(what, tmp_path / "data", 1, ci_or_full(12, 400)) == 0


BUGS = [
    ("log", "no sync of files"),
    ("log", "no sync of names"),
    ("file", "no sync of the folder"),
    ("file", "no sync of the file"),
]


def survives_power_loss(what: str, folder: Path, bug: str) -> bool:
    """Return whether all that was reported as durable is left when every unsynced change is lost.

    The program runs long enough to fill several segments of the log.
    """
    text, last = PROGRAMS[what]
    folder.mkdir()
    with PowerLoss(folder) as power:
        durable = run_once(text, folder, power, Random(what), bug, at_least=200)
        power.apply("all")
    try:
        return last(folder) >= durable
    except AssertionError:
        return False  # the file is damaged


@pytest.mark.parametrize(("what", "bug"), BUGS)
def test_missing_sync_is_detected(what: str, bug: str, tmp_path: Path) -> None:
    """One power loss reveals it, and a kill never does."""
    assert run_repeatedly(what, tmp_path / "killed", 2, 4, bug, cut=False) == 0
    assert survives_power_loss(what, tmp_path / "correct", bug="")
    assert not survives_power_loss(what, tmp_path / "faulty", bug)


@pytest.mark.parametrize("fault", ["fails", "full", "short", "slow"])
def test_disk_errors_lose_nothing_durable(fault: str, tmp_path: Path) -> None:
    """The log ends with an error, or is slow, but everything reported as durable is there."""
    folder = tmp_path / "data"
    folder.mkdir()
    rng = Random(fault)
    with PowerLoss(folder, 3) as power:
        for round_ in range(ci_or_full(3, 60)):
            if fault == "fails":
                power.fail_sync(skip=rng.randint(3, 30), times=1)
            elif fault == "full":
                power.fail_writes(rng.randint(20_000, 60_000))
            elif fault == "short":
                power.shorten_writes()
            else:
                power.delay_syncs(5)
            command = [sys.executable, "-c", LOG, str(folder), str(round_), ""]
            durable, lines = 0, 0
            with subprocess.Popen(
                command,
                env={**os.environ, **power.environment()},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            ) as process:
                assert process.stdout is not None
                while line := process.stdout.readline():
                    durable, lines = int(line.split()[1]), lines + 1
                    if fault in ("short", "slow") and lines > 20:
                        break
                    if fault == "fails" and power.injected.failed_syncs > round_:
                        break  # the sync thread has ended, but the loop may continue
                process.kill()
            power.heal()
            power.apply()
            assert last_of_log(folder) >= durable
            power.mark_durable()
        struck = dict(zip(power.injected._fields, power.injected, strict=True))
    counted = {"fails": "failed_syncs", "full": "failed_writes", "short": "short_writes"}
    assert struck[counted.get(fault, "slow_syncs")] > 0


def test_finished_job_is_durable(tmp_path: Path) -> None:
    """Coordinator and workers lose power together."""
    folder = tmp_path / "results"
    folder.mkdir()
    (tmp_path / "in.txt").write_text("to be or not to be\n")
    with PowerLoss(folder, mappings=True) as power:  # the progress pages of workers
        ended = engine(
            *("mr", "run", "wordcount", str(tmp_path / "in.txt"), "--workers", "2"),
            *("--out", str(folder / "out"), "--reducers", "3"),
            env={**os.environ, **power.environment()},
        )
        assert ended.code == 0, ended.err
        before = {p.name: p.read_bytes() for p in (folder / "out").glob("mr-out-*")}
        assert power.apply("all").synced > 0
    after = {p.name: p.read_bytes() for p in (folder / "out").glob("mr-out-*")}
    assert len(after) == 3
    assert after == before


def test_programs_run_without_power_loss(tmp_path: Path) -> None:
    """The programs never end by themselves, so a test cannot pass because of an early exit."""
    for text, _ in PROGRAMS.values():
        command = [sys.executable, "-c", text, str(tmp_path / "missing"), "1", ""]
        assert run(command).code == 1
