"""Log of the changes that one run has made outside the tested folder, and their rollback.

The log is on disk, so that the keeper can roll back the run of a sandbox that was killed. All
sandboxes of a test share one folder, called the store::

    lock      held during a change of names and during a rollback
    N/log     the log of sandbox N: msgpack arrays [changes, pending changes, stamps]
    N/1, …    the backups that it refers to
    claim-…   one for each name that a run has created while others run too

A pending change belongs to a system call that is being executed, and counts only in the last array.
"""

from __future__ import annotations

import fcntl
import os
import re
import stat
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import msgpack  # type: ignore[import-untyped]

from engine.record import Record
from engine.storage.files import sync_file, write_all
from engine.terminal import print_notice
from engine.testing.crash.backups import Metadata, copy_file, write_back
from engine.testing.crash.folders import inode_of
from engine.testing.crash.mappings import files_open_for_writing, is_surely_written

ADDED, REMOVED, RENAMED, DATA, METADATA = "added", "removed", "renamed", "data", "metadata"
DROPPED = "dropped"
"""The run has removed a file of its own, which need not come back."""
ERRORS = "surrogateescape"
FOREIGN = "another process has used it meanwhile"
SQLITE_SUFFIX = r"-(journal|wal|shm)$"

Inode = tuple[int, int]
Stamp = tuple[int, ...]
"""The mode, user, group, size and time of modification with which the run has left a file, or as
many of them as are known. If the file no longer has them, another process has changed it."""
DISTURBED: Stamp = (0,)


def stamp_of(stats: os.stat_result) -> Stamp:
    stamp = stats.st_mode, stats.st_uid, stats.st_gid, stats.st_size, stats.st_mtime_ns
    return stamp if stat.S_ISREG(stats.st_mode) else stamp[:3]


def has_stamp(stats: os.stat_result, stamp: Stamp) -> bool:
    return stamp_of(stats)[: len(stamp)] == stamp


def lstat(path: str) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except OSError:
        return None


def names_in(path: str) -> set[str]:
    """Return the paths of all that is below a folder, relative to it."""
    walk = () if os.path.islink(path) else os.walk(path)
    return {f"{at}/{name}".removeprefix(path) for at, dirs, files in walk for name in dirs + files}


class Change(Record):
    """One change of a file or folder, with all that is needed to undo it."""

    kind: str
    path: str
    place: str
    """The path at which the file is after the change. It differs from `path` for a rename, and for
    a file that is reached through a hard link in the store."""
    inode: Inode | None = None
    metadata: Metadata | None = None
    backup: str = ""
    """A copy of the file or, if it was removed, perhaps a hard link. An append needs none."""
    size: int = 0
    names: Sequence[str] = ()
    """The paths below a renamed folder at the time of the rename, relative to it."""


def store_of(work: str) -> str:
    """Return the path of the store inside a test's temporary folder."""
    return f"{work}/undo"


@contextmanager
def locked(store: str) -> Iterator[None]:
    """Hold the store's lock against the other processes of the test."""
    with open(f"{store}/lock", "ab") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        yield


def roll_back_all(store: str) -> None:
    """Roll back the logs that killed sandboxes have left."""
    for name in os.listdir(store) if os.path.isdir(store) else ():
        if name.isdigit():
            UndoLog(f"{store}/{name}").roll_back()


class UndoLog:
    """The log in the folder `own` of the store."""

    def __init__(self, own: str) -> None:
        self._own, self._path, self._backups = own, f"{own}/log", 0
        os.makedirs(own, exist_ok=True)

    def new_backup(self) -> str:
        """Return an unused path for a backup."""
        self._backups += 1
        return f"{self._own}/{self._backups}"

    def append(
        self, changes: Sequence[Change], pending: Sequence[Change], stamps: Mapping[Inode, Stamp]
    ) -> None:
        entry = msgpack.packb((changes, pending, [*stamps.items()]), unicode_errors=ERRORS)
        with open(self._path, "ab", buffering=0) as file:
            write_all(file.fileno(), entry)

    def roll_back(self) -> list[str]:
        """Undo the logged changes and empty the log. Print a notice for each file that is left as
        it is, and return these texts."""
        changes, pending, stamps = list[Change](), (), dict[Inode, Stamp]()
        with suppress(FileNotFoundError), open(self._path, "rb") as file:
            for entry in msgpack.Unpacker(file, use_list=False, unicode_errors=ERRORS):
                changes += map(_change_of, entry[0])
                pending = entry[1]
                stamps.update(entry[2])
        changes += map(_change_of, pending)
        beside_test = os.path.normpath(f"{self._own}/../../..")
        problems = _Rollback(changes, stamps, beside_test).run()
        for problem in problems:  # a test that is being stopped reads no reply
            print_notice(f"{problem}.")
        for name in sorted(os.listdir(self._own), reverse=True):  # the log is first
            os.unlink(f"{self._own}/{name}")
        return problems


def _change_of(fields: Sequence[object]) -> Change:
    change = Change._make(fields)
    return change._replace(metadata=change.metadata and Metadata._make(change.metadata))


class _Rollback:
    """Undoes changes, newest first. It leaves a file alone that another process has changed, and
    with it the other files of the same SQLite database, which are valid only together. Their
    backups are moved to a new folder in `parent`."""

    def __init__(self, changes: list[Change], stamps: dict[Inode, Stamp], parent: str) -> None:
        self._changes, self._stamps = [one for one in changes if one.kind != DROPPED], stamps
        self._dropped = Counter(one.inode for one in changes if one.kind == DROPPED)
        self._inherited = files_open_for_writing().values()
        self._parent, self._kept = parent, ""
        self._added = {one.inode for one in changes if one.kind == ADDED}
        self._ours: set[Inode] = set()
        """The files that the rollback has examined or created. Their stamps are obsolete."""
        self._successors: dict[Inode | None, Inode] = {}
        """The new inode of each removed file that had to be created again."""
        self._reasons: dict[str, str] = {}
        """The reason why a file is left alone, by its path without a suffix of SQLite."""

    def run(self) -> list[str]:
        for change in self._changes:
            if self._is_in_place(change) and self._is_disturbed(change):
                self._leave(change, FOREIGN)
        left, kept = dict[str, Change](), dict[str, list[str]]()
        for change in reversed(self._changes):
            if is_tried := not self._reason(change):
                try:
                    if self._undo(change):
                        continue
                    self._leave(change, FOREIGN)
                except OSError as error:
                    self._leave(change, f"it cannot be restored ({error.strerror})")
            if is_tried or change.kind != ADDED or os.path.lexists(change.path):
                left[change.path] = change
            if os.path.lexists(change.backup):
                kept.setdefault(change.path, []).insert(0, self._keep(change))
        return [self._describe(left[path], kept.get(path, [])) for path in sorted(left)]

    def _leave(self, change: Change, reason: str) -> None:
        for path in change.path, change.place:
            self._reasons.setdefault(re.sub(SQLITE_SUFFIX, "", path), reason)

    def _reason(self, change: Change) -> str:
        paths = (re.sub(SQLITE_SUFFIX, "", path) for path in (change.path, change.place))
        return max(self._reasons.get(path, "") for path in paths)

    def _is_in_place(self, change: Change) -> bool:
        stats, inode = lstat(change.place), self._successors.get(change.inode, change.inode)
        return stats is not None and inode in (None, inode_of(stats))

    def _is_disturbed(self, change: Change) -> bool:
        """Return whether undoing a change could destroy the work of another process."""
        stats = lstat(change.place)
        if not stats or change.kind == REMOVED or (inode := inode_of(stats)) in self._ours:
            return False
        if change.kind == RENAMED and inode not in self._stamps:
            return False
        if not has_stamp(stats, self._stamps.get(inode, ())):
            return True
        if change.kind == METADATA or not stat.S_ISREG(stats.st_mode) or inode in self._inherited:
            return False
        return is_surely_written(change.place)

    def _undo(self, change: Change) -> bool:
        """Undo one change, or return False if another process is in the way."""
        if change.kind == REMOVED:
            return self._is_in_place(change) or self._bring_back(change)
        if not self._is_in_place(change):  # a pending change may not have happened
            if change.kind == ADDED:
                self._dropped[change.inode] -= 1
                return not change.inode or self._dropped[change.inode] >= 0
            return change.kind == RENAMED and self._is_in_place(change._replace(place=change.path))
        if self._is_disturbed(change):
            return False
        if change.kind == RENAMED:
            if os.path.lexists(change.path) or names_in(change.place).difference(change.names):
                return False
            os.rename(change.place, change.path)
            return True
        self._ours.add(inode_of(os.lstat(change.place)))
        if change.kind == ADDED:
            return self._remove(change.path)
        if change.kind == DATA:
            write_back(change.backup, change.size, change.place)
        if change.metadata:
            change.metadata.apply(change.place)
        return True

    def _remove(self, path: str) -> bool:
        parent = os.path.dirname(path)
        if not os.access(parent, os.W_OK) and inode_of(os.stat(parent)) in self._added:
            os.chmod(parent, 0o700)
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            os.unlink(path)
        elif os.access(path, os.R_OK) and os.listdir(path):
            return False
        else:
            os.rmdir(path)
        return True

    def _bring_back(self, change: Change) -> bool:
        if os.path.lexists(change.path):
            return False
        if not change.backup:
            os.mkdir(change.path, 0o700)
        elif not change.metadata:
            os.link(change.backup, change.path, follow_symlinks=False)
            return True
        else:
            copy_file(change.backup, change.path)
            change.metadata.apply(change.path)
            if stat.S_ISREG(change.metadata.mode):
                with suppress(PermissionError), open(change.path, "rb") as file:
                    sync_file(file.fileno())  # the backup is removed next
        self._successors[change.inode] = inode = inode_of(os.lstat(change.path))
        self._ours.add(inode)
        return True

    def _keep(self, change: Change) -> str:
        """Move a backup out of the store, and return its new path."""
        self._kept = self._kept or tempfile.mkdtemp(prefix="saved-by-engine-", dir=self._parent)
        path = f"{self._kept}/{os.path.basename(change.path)}"
        if os.path.lexists(path):
            path += f"-{os.path.basename(change.backup)}"
        os.rename(change.backup, path)
        return path

    def _describe(self, change: Change, kept: list[str]) -> str:
        text = f"{change.path} is not restored, since {self._reason(change)}"
        if kept:
            return f"{text}: its old version is {' and '.join(kept)}"
        if change.kind == DATA:
            return f"{text}: the test has appended data after its first {change.size:,} bytes"
        if change.kind == RENAMED:
            return f"{text}: the test has renamed it to {change.place}"
        verb = {ADDED: "created it", REMOVED: "removed it", METADATA: "changed its metadata"}
        return f"{text}: the test has {verb[change.kind]}"
