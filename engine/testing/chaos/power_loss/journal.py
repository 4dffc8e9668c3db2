"""The journal of changes to files, and the model that decides which of them are durable.

`ext/power_loss/power_loss.h` has the format, in which every change comes with the old data.

The rules are the guarantees of a journalling file system, and no more:

* A successful sync of a file makes its size and all earlier writes to it durable; a sync of a
  folder makes the names in it durable. A sync that was in progress when the process died guarantees
  nothing.
* After a failed sync of a file, the kernel marks its pages clean, so later syncs do not write them.
  But a page (4096 bytes) that is written again is written as a whole. After a failed sync of a
  folder the file system's journal is broken: no later sync makes the folder's names durable.
* Unsynced changes of names are lost newest first, because the file system logs them in order. An
  unsynced file can have any of its former sizes, and each sector (512 bytes) any of its versions.
  There is no order between files. A truncation and the size that it sets are lost together or not
  at all.
* A rename between folders is durable if one of the two folders was synced. So are all earlier
  changes in both folders, and the creation of the target folder. Apart from that, a sync of one
  folder makes no name in another folder durable.
"""

from __future__ import annotations

import os
import struct
from collections import defaultdict
from collections.abc import Iterable

from engine.record import Record
from engine.testing.chaos.power_loss.sectors import FileChange

HEADER_BYTES = 8192
RECORD = struct.Struct("<IHHQQQQQQIIII")
WRITE, CUT, CREATE, LINK, UNLINK, RENAME, MKDIR, RMDIR, SYNC = range(1, 10)
BEGUN, DONE, FAILED = range(3)

Inode = tuple[int, int]
"""Identity of a file: its inode number, and a generation that tells apart files that reuse the
number."""


class JournalEntry(Record):
    """One record of the journal. The fields from `kind` to `old_size` are those that the journal
    file stores, and `journal_offset` is the record's position in that file."""

    journal_offset: int
    kind: int
    state: int
    node: int
    folder: int = 0
    other: int = 0
    offset: int = 0
    length: int = 0
    old_size: int = 0
    old_data: tuple[int, int] = (0, 0)
    """(offset in the journal, length) of the data that the change overwrote. The length is 0 if
    that data was all zeros."""
    path: str = ""
    new_path: str = ""
    deleted_file: str = ""


class NameChange:
    """A creation, link, rename or removal of a file or folder. A sync of one of `folders` makes it
    durable."""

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


class Durability:
    """Works out which changes in a journal were made durable by syncs, and marks them as `kept`."""

    def __init__(self, folders: Iterable[int] = ()) -> None:
        self._generations = defaultdict(int, dict.fromkeys(folders, 0))
        self.changes: defaultdict[Inode, list[FileChange]] = defaultdict(list)
        self.names: list[NameChange] = []
        self._synced_until: dict[Inode, int] = {}
        self._failed_syncs: set[Inode] = set()

    def node(self, number: int) -> Inode:
        """Return the identity (inode number, generation) of the file that currently has this inode
        number."""
        return number, self._generations[number]

    def add(self, entry: JournalEntry) -> None:
        """Take the journal's next record into account: a write, a truncation, a sync, or a change
        of names such as a rename. The caller must leave out a change of names that was begun but
        never took place."""
        if entry.kind in (WRITE, CUT):
            change = FileChange(
                entry.journal_offset, entry.offset, entry.length, entry.old_size, entry.old_data
            )
            change.truncates = entry.kind == CUT
            change.sync_failed = entry.kind == WRITE and entry.other == 1
            self.changes[self.node(entry.node)].append(change)
        elif entry.kind == SYNC:
            self._apply_sync(entry)
        else:
            self._add_name_change(entry)

    def _apply_sync(self, entry: JournalEntry) -> None:
        if entry.state == BEGUN:
            return
        if entry.node == 0:
            nodes, folders = list(self.changes), [self.node(n) for n in self._generations]
        else:
            node = self.node(entry.node)
            nodes, folders = ([], [node]) if entry.old_size else ([node], [])
        succeeded = entry.state == DONE
        for node in nodes:
            for change in reversed(self.changes[node]):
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
        if entry.kind in (CREATE, MKDIR):
            self._generations[entry.node] += 1
        numbers = [entry.folder] if entry.kind != RENAME else [entry.folder, entry.other]
        folders = [self.node(number) for number in dict.fromkeys(numbers)]
        self.names.append(NameChange(entry, self.node(entry.node), folders))

    def find_durable_names(self) -> None:
        """Mark the name changes that are durable as `kept`. They are visited newest first, because
        a durable change makes the earlier ones that it depends on durable too."""
        marks = dict(self._synced_until)
        needed: set[Inode] = set()
        for name in reversed(self.names):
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
