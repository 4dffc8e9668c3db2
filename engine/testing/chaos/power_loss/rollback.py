"""Decides what a power loss destroys: reads the journal of a dead process and undoes changes.

This module never writes a byte that the program did not write: it restores parts of files and names
to an earlier state, newest change first. The module `journal` describes which changes are durable.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from functools import partial
from random import Random

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.record import Record
from engine.storage.files import write_at
from engine.testing.chaos.power_loss.journal import (
    BEGUN,
    CREATE,
    CUT,
    LINK,
    MKDIR,
    RENAME,
    RMDIR,
    SYNC,
    UNLINK,
    WRITE,
    Durability,
    Inode,
    JournalEntry,
    NameChange,
    read_journal,
)
from engine.testing.chaos.power_loss.sectors import FileChange, LossPlan, RestoreTotals, restore

ALL, PREFIX, TORN = "all", "prefix", "torn"
LOSS_MODES = (ALL, PREFIX, TORN)
ZEROS = bytes(1 << 16)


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


class Rollback(Closeable):
    """Undoes the unsynced changes in a journal, to simulate one power loss.

    `folders` are the recorded folders. The folder `deleted_files` has copies of the files that were
    removed from them.
    """

    def __init__(
        self, journal: memoryview, folders: Sequence[str], deleted_files: str, rng: Random
    ) -> None:
        self._journal, self._deleted_files, self._rng = journal, deleted_files, rng
        self._files: dict[int, str] = {}
        self._descriptors: dict[int, int] = {}
        self._recreated_folders: dict[Inode, int] = {}
        try:
            for folder in [*folders, deleted_files]:
                self._scan(folder)
            self._model = Durability(self._descriptors)
            for entry in read_journal(journal):
                is_open = entry.state == BEGUN and entry.kind not in (WRITE, CUT, SYNC)
                if made := self._complete_interrupted(entry) if is_open else entry:
                    self._model.add(made)
            self._model.find_durable_names()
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

    def _complete_interrupted(self, entry: JournalEntry) -> JournalEntry | None:
        """Find out from the file system whether a name change that the kill interrupted took place.
        Return its completed entry if it did, or else None."""
        try:
            stats = os.lstat(entry.path)
        except FileNotFoundError:
            return entry if entry.kind in (UNLINK, RENAME, RMDIR) else None
        if entry.kind in (CREATE, MKDIR):
            return entry._replace(node=stats.st_ino)
        if entry.kind == RENAME:
            return entry if stats.st_ino != entry.node else None
        return entry if entry.kind == LINK else None

    # --- rollback --------------------------------------------------------------------------------

    def apply(self, mode: str) -> Loss:
        """Undo the changes that are lost in this mode: first contents, then names."""
        rng = self._rng
        not_durable = [name for name in self._model.names if not name.kept]
        writes = [change for changes in self._model.changes.values() for change in changes]
        places = [change.journal_offset for change in writes if not change.kept]
        places = sorted(places + [name.entry.journal_offset for name in not_durable])
        bound = 0
        if mode == PREFIX and places:
            bound = rng.choice([*places, places[-1] + 1])
        names = [name for name in not_durable if name.entry.journal_offset >= bound]
        if mode == TORN and rng.random() < 0.8:
            names = not_durable[rng.randint(0, len(not_durable)) :]
        total = self._restore_contents(mode, bound)
        synced = sum(one.kept for one in writes) + sum(one.kept for one in self._model.names)
        for name in reversed(names):
            self._undo_name_change(name)
        write_counts = (total.kept, total.torn, total.lost)
        name_counts = (len(not_durable) - len(names), len(names))
        return Loss(mode, synced, *write_counts, *name_counts, total.bytes_lost, total.sizes)

    def _restore_contents(self, mode: str, bound: int) -> RestoreTotals:
        total = RestoreTotals()
        for node, changes in self._model.changes.items():
            path = self._files.get(node[0])
            if path is None or node != self._model.node(node[0]):
                continue  # the file has no name left that could be restored
            if all(change.kept for change in changes):
                continue
            plan = LossPlan(bound, self._rng if mode == TORN else None)
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            try:
                undo, size = partial(self._undo_change, fd), os.fstat(fd).st_size
                os.ftruncate(fd, restore(undo, size, changes, plan, total))
            finally:
                os.close(fd)
        return total

    def _undo_change(self, fd: int, change: FileChange, start: int, end: int) -> None:
        """Write back the data that these bytes had before the change."""
        offset, length = change.old_data
        known = min(end, change.offset + length)
        if known > start:
            from_ = offset + start - change.offset
            write_at(fd, bytes(self._journal[from_ : from_ + known - start]), start)
        for at in range(max(start, known), end, len(ZEROS)):
            write_at(fd, ZEROS[: end - at], at)

    def _folder_fd(self, node: Inode) -> int | None:
        """Return the descriptor of a folder; None if the folder no longer exists."""
        if node in self._recreated_folders:
            return self._recreated_folders[node]
        return self._descriptors.get(node[0]) if node == self._model.node(node[0]) else None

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
