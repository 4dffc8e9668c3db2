"""Decides what a power loss destroys: reads the journal of a dead process and undoes changes.

`ext/power_loss/power_loss.h` has the format of the journal, in which every change comes with the
old data. This module never writes a byte that the program did not write: it restores parts of files
and names to an earlier state, newest change first.

The rules are the guarantees of a journalling file system, and no more:

* A successful sync of a file keeps everything written to it before, and its size; a sync of a
  folder keeps its names. A sync that was in progress when the process died guarantees nothing.
* After a failed sync of a file, the system considers its data written, so later syncs do not keep
  it. But a page (4096 bytes) that is written again is written as a whole. After a failed sync of a
  folder the journal is broken: no later sync keeps its names.
* Of changes without a sync: names are lost from the end, because they are in one journal; a file
  can have any of its sizes, and each sector (512 bytes) any of its versions. There is no order
  between files. A truncation is in the same journal as the size, so both are lost or neither.
* A rename between folders is kept if one of the two folders was synced, together with everything
  that happened in both before; and the target folder exists. No other name is kept by the sync of
  another folder.
"""

from __future__ import annotations

import os
import stat
import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from random import Random

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.record import Record
from engine.testing.chaos.power_loss.sectors import FileChange, LossPlan, RestoreTotals, restore

HEADER_BYTES = 8192
RECORD = struct.Struct("<IHHQQQQQQIIII")
WRITE, CUT, CREATE, LINK, UNLINK, RENAME, MKDIR, RMDIR, SYNC = range(1, 10)
BEGUN, DONE, FAILED = range(3)
ALL, PREFIX, TORN = "all", "prefix", "torn"
LOSS_MODES = (ALL, PREFIX, TORN)

Inode = tuple[int, int]
"""An inode number, and how many files had that number before."""


class Loss(Record):
    """The effect of a power loss on all changes since the previous one.

    `mode` is `all` (everything without a sync is lost), `prefix` (the last changes are lost) or
    `torn` (decided for each file and each sector). `synced` changes were kept by syncs. Of the
    other changes, `writes_kept` writes and truncations are complete, `writes_torn` partial,
    `writes_lost` gone; `names_kept` and `names_lost` are creations, links, renames and removals of
    files and folders. `bytes_lost` were restored to old data, and `sizes_lost` files have an older
    size. Changes of files that no longer exist are not counted.
    """

    mode: str
    synced: int
    writes_kept: int
    writes_torn: int
    writes_lost: int
    names_kept: int
    names_lost: int
    bytes_lost: int
    sizes_lost: int


class JournalEntry(Record):
    """A record of the journal, and its offset; the fields up to `old_size` are as in the file."""

    journal_offset: int
    kind: int
    state: int
    node: int
    folder: int
    other: int
    offset: int
    length: int
    old_size: int
    old_data: tuple[int, int]
    """(offset in the journal, length) of the old data; length 0: all bytes were 0."""
    path: str
    new_path: str
    deleted_file: str


class NameChange:
    """A change of names; a sync of one of the `folders` makes it durable."""

    __slots__ = ("entry", "folders", "kept", "node")

    def __init__(self, entry: JournalEntry, node: Inode, folders: list[Inode]) -> None:
        self.entry, self.node, self.folders, self.kept = entry, node, folders, False


def read_journal(journal: memoryview) -> Iterable[JournalEntry]:
    """Yield the records in order, without failed operations."""
    offset = HEADER_BYTES
    while offset < len(journal):
        record = RECORD.unpack_from(journal, offset)
        size, kind, state = record[:3]
        start = at = offset + RECORD.size
        lengths, texts = record[9:12], ["", "", ""]
        if kind not in (WRITE, CUT, SYNC):
            for number, length in enumerate(lengths):
                texts[number] = os.fsdecode(bytes(journal[at : at + length]))
                at += length
        if state != FAILED or kind == SYNC:
            yield JournalEntry._make((offset, *record[1:9], (start, lengths[0]), *texts))
        offset += size


class Rollback(Closeable):
    """Rollback of one power loss.

    `folders` are recorded, and `deleted_files` has copies of the files that were removed there.
    """

    def __init__(
        self, journal: memoryview, folders: Sequence[str], deleted_files: str, rng: Random
    ) -> None:
        self._journal, self._deleted_files, self._rng = journal, deleted_files, rng
        self._files: dict[int, str] = {}
        self._descriptors: dict[int, int] = {}
        self._generations: defaultdict[int, int] = defaultdict(int)
        self._changes: defaultdict[Inode, list[FileChange]] = defaultdict(list)
        self._names: list[NameChange] = []
        self._synced_until: dict[Inode, int] = {}
        self._failed_syncs: set[Inode] = set()
        self._recreated_folders: dict[Inode, int] = {}
        try:
            for folder in [*folders, deleted_files]:
                self._scan(folder)
            for entry in read_journal(journal):
                self._add_entry(entry)
            self._find_durable_names()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        for fd in [*self._descriptors.values(), *self._recreated_folders.values()]:
            os.close(fd)
        self._descriptors, self._recreated_folders = {}, {}

    # --- reading the journal ---------------------------------------------------------------------

    def _scan(self, folder: str) -> None:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._descriptors[os.fstat(fd).st_ino] = fd
        with os.scandir(folder) as found:
            for entry in found:
                if entry.is_dir(follow_symlinks=False):
                    self._scan(entry.path)
                else:
                    self._files[entry.inode()] = entry.path

    def _node(self, number: int) -> Inode:
        return number, self._generations[number]

    def _add_entry(self, entry: JournalEntry) -> None:
        if entry.kind in (WRITE, CUT):
            change = FileChange(
                entry.journal_offset, entry.offset, entry.length, entry.old_size, entry.old_data
            )
            change.truncates = entry.kind == CUT
            change.sync_failed = entry.kind == WRITE and entry.other == 1
            self._changes[self._node(entry.node)].append(change)
        elif entry.kind == SYNC:
            self._apply_sync(entry)
        else:
            self._add_name_change(entry)

    def _apply_sync(self, entry: JournalEntry) -> None:
        if entry.state == BEGUN:
            return
        if entry.node == 0:
            nodes, folders = list(self._changes), [self._node(n) for n in self._generations]
            folders += [self._node(n) for n in self._descriptors]
        else:
            node = self._node(entry.node)
            nodes, folders = ([], [node]) if entry.old_size else ([node], [])
        succeeded = entry.state == DONE
        for node in nodes:
            for change in reversed(self._changes[node]):
                if change.kept:
                    break  # older changes are durable too, or were spoiled by a failed sync
                if succeeded and not change.sync_failed:
                    change.kept = True
                elif not succeeded:
                    change.sync_failed = True
        for node in folders:
            if not succeeded:
                self._failed_syncs.add(node)
            elif node not in self._failed_syncs:
                self._synced_until[node] = entry.journal_offset

    def _add_name_change(self, entry: JournalEntry) -> None:
        if entry.state == BEGUN:
            completed = self._complete_interrupted(entry)
            if completed is None:
                return
            entry = completed
        if entry.kind in (CREATE, MKDIR):
            self._generations[entry.node] += 1
        numbers = [entry.folder] if entry.kind != RENAME else [entry.folder, entry.other]
        folders = [self._node(number) for number in dict.fromkeys(numbers)]
        self._names.append(NameChange(entry, self._node(entry.node), folders))

    def _complete_interrupted(self, entry: JournalEntry) -> JournalEntry | None:
        """Return the complete entry if a change in progress at the process's death was made, or
        None."""
        try:
            stats = os.lstat(entry.path)
        except FileNotFoundError:
            return entry if entry.kind in (UNLINK, RENAME, RMDIR) else None
        if entry.kind in (CREATE, MKDIR):
            return entry._replace(node=stats.st_ino)
        if entry.kind == RENAME:
            return entry if stats.st_ino != entry.node else None
        return entry if entry.kind == LINK else None

    def _find_durable_names(self) -> None:
        """Mark the durable name changes, newest first, because each one needs earlier ones."""
        marks = dict(self._synced_until)
        needed: set[Inode] = set()
        for name in reversed(self._names):
            offset, kind = name.entry.journal_offset, name.entry.kind
            kept = any(marks.get(folder, 0) > offset for folder in name.folders)
            kept = kept or (kind == MKDIR and name.node in needed)
            if not kept:
                continue
            name.kept = True
            for folder in name.folders:
                marks[folder] = max(marks.get(folder, 0), offset + 1)
            if kind == RMDIR:
                marks[name.node] = max(marks.get(name.node, 0), offset + 1)
            if (kind == RENAME and len(name.folders) == 2) or name.node in needed:
                needed.update(name.folders)

    # --- rollback --------------------------------------------------------------------------------

    def apply(self, mode: str) -> Loss:
        """Undo the changes that are lost in this mode: first contents, then names."""
        rng = self._rng
        not_durable = [name for name in self._names if not name.kept]
        writes = [change for changes in self._changes.values() for change in changes]
        places = [change.journal_offset for change in writes if not change.kept]
        places = sorted(places + [name.entry.journal_offset for name in not_durable])
        bound = 0
        if mode == PREFIX and places:
            bound = rng.choice([*places, places[-1] + 1])
        names = [name for name in not_durable if name.entry.journal_offset >= bound]
        if mode == TORN and rng.random() < 0.8:
            names = not_durable[rng.randint(0, len(not_durable)) :]
        total = self._restore_contents(mode, bound)
        synced = sum(one.kept for one in writes) + sum(one.kept for one in self._names)
        for name in reversed(names):
            self._undo_name_change(name)
        write_counts = (total.kept, total.torn, total.lost)
        name_counts = (len(not_durable) - len(names), len(names))
        return Loss(mode, synced, *write_counts, *name_counts, total.bytes_lost, total.sizes)

    def _restore_contents(self, mode: str, bound: int) -> RestoreTotals:
        total = RestoreTotals()
        for node, changes in self._changes.items():
            path = self._files.get(node[0])
            if path is None or node != self._node(node[0]):
                continue  # the file has no name left that could be restored
            if all(change.kept for change in changes):
                continue
            plan = LossPlan(bound, self._rng if mode == TORN else None)
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            try:
                restore(fd, changes, plan, self._journal, total)
            finally:
                os.close(fd)
        return total

    def _folder_fd(self, node: Inode) -> int | None:
        """Return the descriptor of a folder; None if the folder no longer exists."""
        if node in self._recreated_folders:
            return self._recreated_folders[node]
        return self._descriptors.get(node[0]) if node == self._node(node[0]) else None

    def _undo_name_change(self, name: NameChange) -> None:
        entry = name.entry
        fds = [self._folder_fd(folder) for folder in name.folders]
        one, two = fds[0], fds[-1]
        if one is None or two is None:
            return
        old, new = os.path.basename(entry.path), os.path.basename(entry.new_path)
        if entry.kind in (CREATE, LINK):
            os.unlink(old, dir_fd=one)
        elif entry.kind == UNLINK:
            self._restore_deleted(entry.deleted_file, old, one)
        elif entry.kind == RENAME:
            os.rename(new, old, src_dir_fd=two, dst_dir_fd=one)
            if entry.deleted_file:
                self._restore_deleted(entry.deleted_file, new, two)
        elif entry.kind == MKDIR:
            _remove_tree(old, one)
        elif entry.kind == RMDIR:
            os.mkdir(old, dir_fd=one)
            fd = os.open(old, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=one)
            self._recreated_folders[name.node] = fd
            os.fchmod(fd, entry.offset)

    def _restore_deleted(self, grave: str, name: str, folder: int) -> None:
        path = os.path.join(self._deleted_files, grave)
        try:
            os.link(path, name, dst_dir_fd=folder, follow_symlinks=False)
        except FileNotFoundError:
            raise EngineError(
                f"{path} is missing: the copies of deleted files were removed."
            ) from None


def _remove_tree(name: str, folder: int) -> None:
    """Remove a folder with its contents, even synced ones: they are unreachable without the
    folder."""
    fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=folder)
    try:
        for entry in os.listdir(fd):
            if stat.S_ISDIR(os.stat(entry, dir_fd=fd, follow_symlinks=False).st_mode):
                _remove_tree(entry, fd)
            else:
                os.unlink(entry, dir_fd=fd)
    finally:
        os.close(fd)
    os.rmdir(name, dir_fd=folder)
