"""Reference model of the write-ahead log, as plain lists."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from typing import Any

from engine.kernels.checksum import crc32c
from engine.storage.entries import (
    COMMAND,
    Append,
    Entry,
    HardState,
    LogEnd,
    RecoveredLog,
    SnapshotMarker,
)
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog

TINY = WalConfig(segment_bytes=2048, spare_segments=1, cache_bytes=512, step_bytes=1024)


def entry(term: int, body: bytes = b"", kind: int = COMMAND) -> Entry:
    return Entry(term, kind, crc32c(body), body)


def salts(seed: int = 1) -> Callable[[], int]:
    rng = random.Random(seed)
    return lambda: rng.getrandbits(64)


class ReferenceGroup:
    """Reference model of a group: term, vote, base, and (term, kind, body) of later entries."""

    def __init__(self) -> None:
        self.state = (0, 0)
        self.base = (0, 0, b"")
        self.entries: list[tuple[int, int, bytes]] = []

    @property
    def end(self) -> int:
        return self.base[0] + len(self.entries)

    def apply(self, write: Any) -> None:
        if isinstance(write, HardState):
            self.state = (write.term, write.vote)
        elif isinstance(write, Append):
            del self.entries[write.first - self.base[0] - 1 :]
            self.entries += [(one.term, one.kind, one.body) for one in write.entries]
        elif write.last >= self.base[0]:
            covered = write.last - self.base[0]
            has = covered == 0 or (
                covered <= len(self.entries) and self.entries[covered - 1][0] == write.term
            )
            self.entries = self.entries[covered:] if has else []
            self.base = (write.last, write.term, write.config)

    def snapshot(self) -> tuple[Any, ...]:
        return (self.state, self.base, tuple(self.entries))


class ReferenceLog:
    """Reference model of a log: all groups."""

    def __init__(self) -> None:
        self.groups: dict[int, ReferenceGroup] = {}

    def apply(self, write: Any) -> None:
        self.groups.setdefault(write.group, ReferenceGroup()).apply(write)

    def snapshot(self) -> dict[int, tuple[Any, ...]]:
        empty = ReferenceGroup().snapshot()
        return {n: book.snapshot() for n, book in self.groups.items() if book.snapshot() != empty}


def end_of(book: tuple[Any, ...]) -> LogEnd:
    _, (last, term, _), entries = book
    return LogEnd(entries[-1][0] if entries else term, last + len(entries))


def torn_batch_steps(write: Any) -> list[Any]:
    """Split a write into the records between which a batch may be torn."""
    if isinstance(write, Append):
        return [
            Append(write.group, index, (one,))
            for index, one in enumerate(write.entries, write.first)
        ]
    return [write]


def log_contents(log: WriteAheadLog) -> dict[int, tuple[Any, ...]]:
    """Return the complete content of an open log."""
    found = {}
    for number, group in log.recovered.items():
        found[number] = group_contents(log, number, group)
    empty = ReferenceGroup().snapshot()
    return {number: book for number, book in found.items() if book != empty}


def group_contents(log: WriteAheadLog, number: int, group: RecoveredLog) -> tuple[Any, ...]:
    base = group.base
    last = base.last + len(group.terms)
    entries: list[tuple[int, int, bytes]] = []
    while base.last + len(entries) < last:
        some = log.entries(number, base.last + len(entries) + 1, last, 200)
        assert some
        for one in some:
            assert one.crc == crc32c(one.body)
        entries += [(one.term, one.kind, one.body) for one in some]
    assert group.terms == [term for term, _, _ in entries]
    assert group.sizes == [len(body) for _, _, body in entries]
    found = [(i, body) for i, (_, kind, body) in enumerate(entries, base.last + 1) if kind == 2]
    assert group.configs == found
    return ((group.term, group.vote), (base.last, base.term, base.config), tuple(entries))


class LogWriter:
    """A log and its reference model, used as a server does: append, sync, mark as synced."""

    def __init__(self, log: WriteAheadLog, shelf: ReferenceLog | None = None) -> None:
        self.log = log
        self.reference = shelf or ReferenceLog()
        self.records: list[Any] = []
        """Appended records, split where a batch may be torn."""
        self.durable = 0
        """Number of acknowledged records."""

    def append(self, *writes: Any) -> int:
        for write in writes:
            self.records += torn_batch_steps(write)
            self.reference.apply(write)
        return self.log.append(writes)

    def sync(self) -> None:
        count = len(self.records)
        mark = self.log.sync()
        self.durable = count
        self.log.mark_synced(mark)

    def append_and_sync(self, *writes: Any) -> None:
        self.append(*writes)
        self.sync()

    def possible_states(self, base: ReferenceLog | None = None) -> list[dict[int, tuple[Any, ...]]]:
        """Return the allowed states after a crash: all acknowledged records, then any number of the
        others."""
        shelf = base or ReferenceLog()
        found = []
        for count in itertools.count():
            if count >= self.durable:
                found.append(shelf.snapshot())
            if count == len(self.records):
                return found
            shelf.apply(self.records[count])
        raise AssertionError


def run_random_writes(writer: LogWriter, rng: random.Random, rounds: int) -> None:
    """Append random batches of three groups, with occasional syncs and maintenance."""
    term = 1
    for _ in range(rounds):
        writes: list[Any] = []
        books = {n: writer.reference.groups.get(n, ReferenceGroup()) for n in (1, 2, 3)}
        ends = {n: (book.base[0], book.end) for n, book in books.items()}
        for number in rng.sample((1, 2, 3), rng.randint(1, 3)):
            base, end = ends[number]
            action = rng.random()
            if action < 0.2:
                term += 1
                writes.append(HardState(number, term, rng.choice((0, 1, 2))))
            if action < 0.85:
                first = end + 1 if rng.random() < 0.8 else rng.randint(base + 1, end + 1)
                term += first <= end  # only a leader of a later term replaces entries
                some = [
                    entry(term, rng.randbytes(rng.choice((0, 3, 8, 60))), rng.choice((0, 1, 1, 2)))
                    for _ in range(rng.randint(1, 4))
                ]
                writes.append(Append(number, first, tuple(some)))
            elif end > base:
                last = rng.randint(base + 1, end)
                covered = books[number].entries[last - base - 1][0]
                if rng.random() < 0.2:
                    term += 1
                    covered = term  # the log has another entry there, and is dropped
                writes.append(SnapshotMarker(number, last, covered, b"config %d" % last))
            else:
                writes.append(SnapshotMarker(number, end + 3, term, b""))
        writer.append(*writes)
        writer.log.check()
        if rng.random() < 0.7:
            writer.sync()
        while rng.random() < 0.7 and writer.log.maintain():
            pass
