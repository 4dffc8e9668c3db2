"""Contents of a file after a power loss: the version of each sector, and the size.

The changes of a file are numbered from 1. Version `n` of a sector, or of the size, is the one after
change `n`; version 0 is the one before all changes. Versions are reconstructed from the old data
that each change saved.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import groupby
from random import Random

from engine.testing.simulator.inode import SECTOR

SECTOR_BYTES, PAGE_BYTES = SECTOR, 4096


class FileChange:
    """A write, or with `truncates` a change of the size, at `journal_offset`.

    It changed `length` bytes at `offset`; the file had `old_size` bytes. `old_data` is the (offset,
    length) of the old data in the journal; length 0 if the bytes were 0 or beyond the end.
    """

    __slots__ = (
        "journal_offset",
        "kept",
        "length",
        "offset",
        "old_data",
        "old_size",
        "sync_failed",
        "truncates",
    )

    def __init__(
        self,
        journal_offset: int,
        offset: int,
        length: int,
        old_size: int,
        old_data: tuple[int, int] = (0, 0),
    ) -> None:
        self.journal_offset, self.offset, self.length = journal_offset, offset, length
        self.old_size, self.old_data = old_size, old_data
        self.truncates = self.kept = self.sync_failed = False

    def sectors(self, unit: int = SECTOR_BYTES) -> range:
        """Return the numbers of the sectors, or other blocks of `unit` bytes, that the change
        touches."""
        if not self.length:
            return range(0)
        return range(self.offset // unit, -(-(self.offset + self.length) // unit))


class LossPlan:
    """Specifies which unsynced changes of a file a power loss destroys.

    By default, all changes from the journal offset `bound` on are lost. With `rng`, the file's size
    and the version of each sector are drawn at random. With `written`, the size and the sectors
    with these numbers are up to date, and all other sectors lose their unsynced changes.
    """

    def __init__(
        self, bound: int, rng: Random | None, written: Container[int] | None = None
    ) -> None:
        self.bound, self.rng, self.written = bound, rng, written


class RestoreTotals:
    """Numbers of changes that a power loss kept, tore and lost, of lost bytes, and of files whose
    size it changed."""

    def __init__(self) -> None:
        self.kept = self.torn = self.lost = self.bytes_lost = self.sizes = 0


class _SectorVersions:
    """Chooses which version of each sector of a file survives a power loss."""

    def __init__(self, changes: Sequence[FileChange], plan: LossPlan) -> None:
        self._changes, self._rng, self._written = changes, plan.rng, plan.written
        self._tears = plan.rng is not None or plan.written is not None
        count = len(changes)
        self.last_kept = max((i for i, c in enumerate(changes, 1) if c.kept), default=0)
        # A truncation changes the inode, which was written with the last sync.
        for change in changes[: self.last_kept]:
            change.kept = change.kept or change.truncates
        journal_offsets = [change.journal_offset for change in changes]
        self._bound = bisect_right(journal_offsets, plan.bound - 1)
        self.size = max(self.last_kept, self._bound)
        self._keep_probability = 0.5
        if plan.rng is not None:
            self.size = plan.rng.randint(self.last_kept, count)
            self._keep_probability = plan.rng.choice((0.0, 0.5, 0.5, 1.0))
        elif plan.written is not None:
            self.size = count
        self.sync_failed = any(c.sync_failed and not c.kept for c in changes[: self.last_kept])
        self.uniform = not self._tears and not self.sync_failed
        self._kept_pages: dict[int, int] = {}
        self._touched: defaultdict[int, list[int]] = defaultdict(list)
        self._truncations: list[tuple[int, range]] = []
        self._chosen: dict[int, int] = {}
        if not self.uniform:
            self._index_changes()

    def _index_changes(self) -> None:
        for number, change in enumerate(self._changes, 1):
            if change.kept and self.sync_failed:
                for page in change.sectors(PAGE_BYTES):
                    self._kept_pages[page] = number
            elif not change.kept and self._tears and change.truncates:
                if change.length:  # it may span gigabytes of holes, so its sectors are not listed
                    self._truncations.append((number, change.sectors()))
            elif not change.kept and self._tears:
                for sector in change.sectors():
                    self._touched[sector].append(number)

    def version_of(self, sector: int) -> int:
        """Return the number of the file's last change (counted from 1) that survives the power loss
        in this sector, or 0 if none does."""
        if sector not in self._chosen:
            self._chosen[sector] = self._choose(sector)
        return self._chosen[sector]

    def _choose(self, sector: int) -> int:
        oldest, newest = self.last_kept, len(self._changes)
        if self.sync_failed:
            oldest = self._kept_pages.get(sector * SECTOR_BYTES // PAGE_BYTES, 0)
        if not self._tears:
            return max(oldest, self._bound)
        for number, sectors in self._truncations:
            if sector in sectors:
                if number <= self.size:
                    oldest = max(oldest, number)
                else:
                    newest = min(newest, number - 1)
        choices = [number for number in self._touched[sector] if oldest < number <= newest]
        if self._keep_probability == 1.0 or sector in (self._written or ()):
            return choices[-1] if choices else oldest
        if self._keep_probability == 0.0 or self._rng is None or not choices:
            return oldest
        return self._rng.choice([oldest, *choices])


def restore(
    undo: Callable[[FileChange, int, int], None],
    now: int,
    changes: Sequence[FileChange],
    plan: LossPlan,
    total: RestoreTotals,
) -> int:
    """Roll a file back to its contents after a power loss, and return the size that it must be cut
    to.

    `now` is the file's current size. `undo(change, start, end)` must write back the data that this
    range had before the change. The effects are added to `total`.
    """
    versions = _SectorVersions(changes, plan)
    size = now if versions.size == len(changes) else changes[versions.size].old_size
    for number in range(len(changes), 0, -1):
        change = changes[number - 1]
        if change.kept:
            continue
        restored_bytes = 0
        for start, end in _lost_ranges(change, number, versions):
            restored_bytes += end - start
            if start < size:
                undo(change, start, min(end, size))
        total.bytes_lost += restored_bytes
        if restored_bytes == change.length and (change.length or number > versions.size):
            total.lost += 1
        elif restored_bytes:
            total.torn += 1
        else:
            total.kept += 1
    if size != now:
        total.sizes += 1
    return size


def _lost_ranges(
    change: FileChange, number: int, versions: _SectorVersions
) -> Iterator[tuple[int, int]]:
    """Yield (begin, end) of each range of bytes in which the power loss undoes this change."""
    last = change.offset + change.length
    if versions.uniform or change.truncates:  # a truncation is lost together with its size
        if change.length and number > versions.size:
            yield change.offset, last
        return
    for is_lost, group in groupby(change.sectors(), lambda one: number > versions.version_of(one)):
        if is_lost:
            sectors = list(group)
            end = (sectors[-1] + 1) * SECTOR_BYTES
            yield max(change.offset, sectors[0] * SECTOR_BYTES), min(last, end)
