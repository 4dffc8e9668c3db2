"""Benchmark of the write-ahead log: appends, against the bare system calls, and recovery.

Append: each batch is one append, one sync and one `mark_synced`. As under load, a batch carries the
position that was synced before it. The limit is a `pwrite` of the same number of bytes and an
`fdatasync`, on a file of the same size on the same disk that was filled with zeros in the same way.
Both alternate with the same batches, and the result is the ratio of the medians. Recovery: opening
a log of so many megabytes, from the page cache and after eviction.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.workload import Workload, evict, make_parser, print_machine, progress, run_and_report

from engine.kernels.checksum import crc32c
from engine.storage.entries import COMMAND, Append, Entry, SnapshotMarker
from engine.storage.filesystem import LocalDirectory
from engine.storage.log_format import STATE_BYTES, record_bytes
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog

BODY_BYTES = 300
BATCHES = {1: 400, 16: 400, 64: 300, 256: 150}
"""For each number of entries in a batch, the number of batches that one run appends."""
GOALS = {1: 0.70, 16: 0.80, 64: 0.80, 256: 0.80}
"""Targets for the rate of the log, relative to the bare system calls."""
RECOVERY_GOAL = 300.0
"""Target for the speed of recovery, in megabytes per second, when the log is in the page cache."""
RECOVERY_BATCH = 64
SEGMENT_BYTES = 64 << 20

Times = tuple[list[float], list[float]]


def make_entries(count: int) -> tuple[Entry, ...]:
    bodies = [os.urandom(BODY_BYTES) for _ in range(count)]
    return tuple(Entry(1, COMMAND, crc32c(body), body) for body in bodies)


def batch_bytes(entries: int) -> int:
    """Return the bytes that the log writes for a batch of one group."""
    return entries * record_bytes(BODY_BYTES) + STATE_BYTES


def salts() -> int:
    return int.from_bytes(os.urandom(8), "little")


class WalAppender:
    """A write-ahead log, and batches to append."""

    def __init__(self, folder: Path, entries: tuple[Entry, ...]) -> None:
        folder.mkdir()
        self.log = WriteAheadLog.open(
            LocalDirectory(str(folder)), WalConfig(SEGMENT_BYTES, spare_segments=2), salts
        )
        self.entries = entries
        self.next = 1
        self.maintain()

    def measure_without_sync(self, batches: int) -> float:
        """Return the seconds for all work except syncs, which shows the overhead on a faster
        disk."""
        log, entries, count = self.log, self.entries, len(self.entries)
        begin = time.perf_counter()
        for _ in range(batches):
            mark = log.append((Append(1, self.next, entries),))
            log.mark_synced(mark)  # not true, but nothing reads it
            self.next += count
        return time.perf_counter() - begin

    def measure(self, batches: int) -> float:
        """Return the seconds for appending and syncing batches."""
        log, entries, count = self.log, self.entries, len(self.entries)
        begin = time.perf_counter()
        for _ in range(batches):
            log.append((Append(1, self.next, entries),))
            # The next batch carries the watermark.
            log.mark_synced(log.sync(), write_watermark=False)
            self.next += count
        return time.perf_counter() - begin

    def maintain(self) -> None:
        """Remove old segments and preallocate new ones, without being measured."""
        if self.next > 1:
            self.log.append((SnapshotMarker(1, self.next - 1, 1, b""),))
            self.log.mark_synced(self.log.sync())
        while self.log.maintain():
            pass


class RawFile:
    """Baseline for the write-ahead log: makes the same `pwrite` and `fdatasync` calls on a plain
    file."""

    def __init__(self, path: Path, size: int) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self.data = os.urandom(size)
        self.at = 0
        for offset in range(0, SEGMENT_BYTES, 1 << 18):
            os.pwrite(self.fd, bytes(1 << 18), offset)
            os.fdatasync(self.fd)

    def measure_without_sync(self, batches: int) -> float:
        begin = time.perf_counter()
        for at in range(batches):
            os.pwrite(self.fd, self.data, at * len(self.data))
        return time.perf_counter() - begin

    def measure(self, batches: int) -> float:
        fd, data, size, at = self.fd, self.data, len(self.data), self.at
        begin = time.perf_counter()
        for _ in range(batches):
            if at + size > SEGMENT_BYTES:
                at = 0
            os.pwrite(fd, data, at)
            os.fdatasync(fd)
            at += size
        self.at = at
        return time.perf_counter() - begin


class LogWorkload(Workload):
    """Benchmark of appends and of recovery."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.appends: dict[int, Times] = {size: ([], []) for size in BATCHES}
        """Batch size -> seconds per batch of the log, and of the bare calls, for each run."""
        self.busy: dict[int, Times] = {size: ([], []) for size in BATCHES}
        """Batch size -> seconds per batch of the log, and of the bare calls, for each run in which
        the syncs are left out."""
        self.recovery: dict[str, list[float]] = {"warm": [], "cold": []}

    def generate(self) -> None:
        self.competitors = {
            size: (
                WalAppender(self.work / f"log-{size}", make_entries(size)),
                RawFile(self.work / f"bare-{size}", batch_bytes(size)),
            )
            for size in BATCHES
        }

    def execute(self) -> None:
        for ours, bare in self.competitors.values():
            ours.measure(20)
            bare.measure(20)
        for turn in range(self.options.rounds):
            for size, (ours, bare) in self.competitors.items():
                progress(f"round {turn + 1}/{self.options.rounds}: batches of {size}")
                count = BATCHES[size]
                pairs = list(zip((ours, bare), self.appends[size], strict=True))
                for competitor, seconds in pairs[::-1] if turn % 2 else pairs:
                    seconds.append(competitor.measure(count) / count)
                ours.maintain()
                for competitor, seconds in zip((ours, bare), self.busy[size], strict=True):
                    seconds.append(competitor.measure_without_sync(count) / count)
                    os.sync()
                ours.maintain()
        for ours, bare in self.competitors.values():
            ours.log.close()
            os.close(bare.fd)
        self._recover()

    def _recover(self) -> None:
        folder = self.work / "recovery"
        folder.mkdir()
        settings = WalConfig(SEGMENT_BYTES, spare_segments=0)
        log = WriteAheadLog.open(LocalDirectory(str(folder)), settings, salts)
        entries = make_entries(RECOVERY_BATCH)
        count = (self.options.megabytes << 20) // batch_bytes(RECOVERY_BATCH)
        for batch in range(count):
            log.append((Append(1, batch * RECOVERY_BATCH + 1, entries),))
            if batch % 100 == 0:
                log.mark_synced(log.sync())
        log.mark_synced(log.sync())
        log.close()
        self.recovered_bytes = count * batch_bytes(RECOVERY_BATCH)
        for turn in range(self.options.rounds):
            progress(f"round {turn + 1}/{self.options.rounds}: recovery")
            for kind, seconds in self.recovery.items():
                if kind == "cold":
                    evict(folder.iterdir())
                begin = time.perf_counter()
                log = WriteAheadLog.open(LocalDirectory(str(folder)), settings, salts)
                seconds.append(time.perf_counter() - begin)
                if len(log.recovered[1].terms) != count * RECOVERY_BATCH:
                    self.wrong.append(f"{len(log.recovered[1].terms)} entries came back")
                first = log.entries(1, 1, RECOVERY_BATCH, 1 << 30)
                if first != entries:
                    self.wrong.append("the first batch came back otherwise")
                log.close()

    def rows(self) -> Iterator[dict[str, float]]:
        for size, (ours, bare) in self.appends.items():
            mine, theirs = statistics.median(ours), statistics.median(bare)
            yield {
                "entries": size,
                "bytes": batch_bytes(size),
                "ours_us": mine * 1e6,
                "bare_us": theirs * 1e6,
                "ratio": theirs / mine,
                "goal": GOALS[size],
                "entries_per_second": size / mine,
                "ours_busy_us": statistics.median(self.busy[size][0]) * 1e6,
                "bare_busy_us": statistics.median(self.busy[size][1]) * 1e6,
            }

    def report(self) -> dict[str, Any]:
        size = self.recovered_bytes / 1e6
        rates = {kind: size / statistics.median(took) for kind, took in self.recovery.items()}
        appends = list(self.rows())
        return {"append": appends, "recovery_megabytes": size, "recovery_mb_per_second": rates}


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    print("| entries | bytes | ours, us | bare, us | ratio | goal | entries/s ", end="")
    print("| without syncs, us |\n|---|---|---|---|---|---|---|---|")
    for row in report["append"]:
        print(
            "| {entries} | {bytes} | {ours_us:.0f} | {bare_us:.0f} | {ratio:.2f} | {goal:.2f} "
            "| {entries_per_second:.0f} | {ours_busy_us:.0f} and {bare_busy_us:.0f} |".format(**row)
        )
    rates = report["recovery_mb_per_second"]
    print(
        f"\nRecovery of {report['recovery_megabytes']:.0f} MB: {rates['warm']:.0f} MB/s from the "
        f"page cache (goal {RECOVERY_GOAL:.0f}), {rates['cold']:.0f} MB/s after eviction.\n"
    )
    print_machine(machine)


def main() -> int:
    parser = make_parser(__doc__, rounds=9)
    parser.add_argument("--megabytes", type=int, default=256, help="of the log that is recovered")
    return run_and_report("log", LogWorkload, parser.parse_args(), show)
