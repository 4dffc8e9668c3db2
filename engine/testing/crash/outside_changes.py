"""Makes the changes of a run outside the tested folder undoable, and undoes them when it ends.

Before each system call, `OutsideChanges` logs how to undo it. After the call it notes the file's
size and time. Any other size or time is the work of another process, which is never overwritten.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from math import inf

from engine.record import Record
from engine.testing.crash.backups import Metadata, back_up
from engine.testing.crash.folders import inode_of, is_within, scan
from engine.testing.crash.mappings import WriteWatch, is_surely_written
from engine.testing.crash.tree import Undecided
from engine.testing.crash.undo_log import (
    ADDED,
    DATA,
    DISTURBED,
    DROPPED,
    METADATA,
    REMOVED,
    RENAMED,
    Change,
    Inode,
    Stamp,
    UndoLog,
    has_stamp,
    locked,
    lstat,
    names_in,
    stamp_of,
)

EXEMPT = ("/proc", "/sys")
UNMAPPED = 65534
"""The ID that all other users and groups have in a user namespace."""
WHOLE, NO_TIME, NO_SIZE = 5, 4, 3
"""Lengths of a stamp. The time of a mapped file changes without a call, and with asynchronous I/O
the size does too."""


class NeedsToBeAlone(Exception):
    """The run was stopped before it changed the file `args[0]`, which parallel runs can see."""


class NeedsWritesTraced(Exception):
    """The run was stopped before its first change outside the folder, to be repeated with a tracer
    that sees its writes."""


class Effects(Record):
    """The announced effects of one system call."""

    names: list[Change]
    touched: list[Inode]
    """The files whose stamps may change."""
    freed: list[Inode]
    """The files whose inodes a new file may get afterwards."""


class _File:
    """A file or folder outside the tested folder that the run has created, opened or changed."""

    def __init__(self, path: str, *, is_own: bool = False, is_shared: bool = False) -> None:
        self.path, self.is_own, self.is_shared = path, is_own, is_shared
        self.link = ""
        """A hard link to it in the store."""
        self.stamp: Stamp = ()
        self.undoable_from = inf
        """The log can already undo writes from this offset on."""

    def change(self, kind: str, path: str, stats: os.stat_result) -> Change:
        """Return a change of the file, which is at `path` unless it has lost that name."""
        path, place = (self.path, self.link) if self.link else (path, path)
        return Change(kind, path, place, inode_of(stats), Metadata.of(place))


class OutsideChanges:
    """The changes that the runs of one sandbox make outside `folder`, one run at a time.

    The methods `will_…` announce the effects of one system call, between `begin` and `end`. They
    raise Undecided if an effect could not be undone. `streams` are the files of engine's own stdout
    and stderr, and `inherited` the other files that this process has open, by descriptor.
    """

    def __init__(
        self, folder: str, own: str, streams: Container[Inode], inherited: dict[int, Inode]
    ) -> None:
        self.store, self._streams, self._inherited = os.path.dirname(own), streams, inherited
        self._exempt = folder, os.path.dirname(self.store), *EXEMPT
        self._log, self._watch = UndoLog(own), WriteWatch()
        self.is_alone = True
        self.needs_writes = bool(inherited)
        """Tracing writes slows a check down, so it begins only once a run needs it."""
        self.sees_writes = False
        """True if the tracer of the current run stops at writes."""
        self._reset()

    def _reset(self) -> None:
        self._files: dict[Inode, _File] = {}
        self._mapped: set[Inode] = set()
        self._claims: set[str] = set()
        self._uses_async_io = False
        self._changes: list[Change] = []
        self._effects = Effects([], [], [])

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Undo the changes of the run in the block. Raises Undecided if some must stay."""
        self._reset()
        positions = {fd: os.lseek(fd, 0, os.SEEK_CUR) for fd in self._inherited}
        try:
            yield
        finally:
            if self._files or self._claims:
                with locked(self.store):
                    self._note_foreign_writes()
                    problems = self._log.roll_back()
                    for claim in self._claims:
                        os.unlink(claim)
                if problems:
                    raise Undecided(problems[0])
                for fd, position in positions.items():
                    if (file := self._files.get(self._inherited[fd])) and file.stamp:
                        os.lseek(fd, position, os.SEEK_SET)

    def is_outside(self, path: str) -> bool:
        return not any(is_within(path, one) for one in self._exempt)

    def concerns(self, path: str, stats: os.stat_result) -> bool:
        """Return whether a change of a file's data or metadata must be undone."""
        is_device = stat.S_ISCHR(stats.st_mode) or stat.S_ISBLK(stats.st_mode)
        if is_device or inode_of(stats) in self._streams:
            return False
        return self._file(path, stats) is not None

    def changed(self) -> list[str]:
        """Return the paths that the run has changed so far, without its temporary files."""
        left = {one.path for one in self._changes if lstat(one.path)}
        return sorted(left | {one.path for one in self._changes_of_users_files()})

    def consumed(self, read: Container[Inode]) -> list[str]:
        """Return the user's files that the run has taken away so far, or has changed and `read`."""
        return [
            one.path
            for one in self._changes_of_users_files()
            if one.kind in (DATA, RENAMED) or one.backup
            if one.inode in read or not lstat(one.path)
        ]

    def _changes_of_users_files(self) -> Iterator[Change]:
        added = set()
        for change in self._changes:
            if change.kind == ADDED:
                added.add(change.inode)
            elif change.inode not in added or change.backup or change.kind == DATA:
                yield change

    # --- the effects of one call -----------------------------------------------------------------

    def will_open(self, path: str, stats: os.stat_result, *, truncates: bool) -> None:
        """Announce that an existing file is opened for writing."""
        if self.concerns(path, stats):
            self._require_tracing()
            if self._uses_async_io:
                self.will_use_async_io()
            if truncates and stats.st_size:
                self.will_write(path, stats, 0)
            elif truncates:
                self.will_set_metadata(path, stats)

    def will_write(self, path: str, stats: os.stat_result, offset: int) -> None:
        """Announce a change of a file's data from `offset` on."""
        if not (file := self._changed_file(path, stats)):
            return
        if path.endswith("-wal"):
            self._watch_database(path.removesuffix("-wal"))
        if not file.is_own and offset < file.undoable_from:
            _require_unshared(file)
            change = file.change(DATA, path, stats)
            backup = self._back_up(change.path, change.place) if offset < stats.st_size else ""
            file.undoable_from = 0 if backup else stats.st_size
            self._add(change._replace(backup=backup, size=stats.st_size))

    def will_map(self, path: str, stats: os.stat_result) -> None:
        """Announce that a file, which may be in the folder, is mapped for writing."""
        self.will_write(path, stats, 0)
        self._mapped.add(inode := inode_of(stats))
        if self.concerns(path, stats):
            self._watch.add(self._files[inode].link or path, inode)

    def will_set_metadata(self, path: str, stats: os.stat_result) -> None:
        file = self._changed_file(path, stats)
        if file and (not file.is_own or stat.S_ISDIR(stats.st_mode)):
            self._add(file.change(METADATA, path, stats))

    def will_set_owners(self, path: str, stats: os.stat_result) -> None:
        if self.concerns(path, stats):
            _require_restorable_owners(self._files[inode_of(stats)], path, stats)

    def will_add(self, path: str, source: str = "") -> None:
        """Announce a new name. If `source` is a folder that moves there, all its entries are
        new."""
        if self.is_outside(path):
            self._require_tracing()
            self._claim(path)
            for one, _ in scan(source) if source else [("", None)]:
                name = path + one.removeprefix(source)
                self._effects.names.append(Change(ADDED, name, name))

    def will_link(self, path: str) -> None:
        """Announce that a file gets another name, through which it may be changed."""
        if (stats := lstat(path)) and (file := self._file(path, stats)) and not file.is_own:
            self._require_tracing()
            self._require_alone(path)
            self._link(file, path)

    def will_remove(self, path: str) -> None:
        """Announce that a file, or a folder with all its entries, loses its name."""
        if not self.is_outside(path) or not lstat(path):
            return
        entries = [(one, stats, self._file(one, stats)) for one, stats in scan(path)]
        for one, stats, _ in entries:
            if stat.S_ISDIR(stats.st_mode):
                self.will_set_metadata(one, stats)
        for one, stats, file in reversed(entries):
            if file:
                self._require_changeable(file, stats)
                if stat.S_ISDIR(stats.st_mode) or not file.is_own:
                    self._effects.names.append(self._removal(one, stats, file))
                else:
                    self._log.append([Change(DROPPED, one, one, inode_of(stats))], (), {})
                if not file.link and (stats.st_nlink == 1 or stat.S_ISDIR(stats.st_mode)):
                    self._effects.freed.append(inode_of(stats))

    def will_rename(self, old: str, new: str) -> None:
        stats = os.lstat(old)
        if is_within(self.store, old):
            raise Undecided(f"the test's own files are in {old}, which is renamed: set TMPDIR")
        self.will_remove(new)
        file = self._file(old, stats) if self.is_outside(old) and self.is_outside(new) else None
        if not file or (file.is_own and not stat.S_ISDIR(stats.st_mode)):
            self.will_remove(old)
            self.will_add(new, old)
        else:
            self._require_changeable(file, stats)
            self._require_alone(old)
            change = Change(RENAMED, old, new, inode_of(stats), names=[*names_in(old)])
            self._effects.names.append(change)
            if not file.is_shared:  # else its writer follows it back, and notices nothing
                self._effects.touched.append(inode_of(stats))

    def will_use_async_io(self) -> None:
        """Announce that files may change from now on without a call that the tracer sees."""
        self._uses_async_io = True
        for inode, file in self._files.items():
            if file.is_own:
                file.stamp = file.stamp[:NO_SIZE]
                self._log.append((), (), {inode: file.stamp})
            elif os.path.isfile(file.path):
                raise Undecided(
                    f"changes of {file.path} through io_uring or Linux's AIO could not be undone: "
                    "switch that off for the test, or test a folder that contains the file"
                )

    def begin(self) -> Effects | None:
        """Log the announced effects and return them, or return None if there are none."""
        if not any(effects := self._effects):
            return None
        self._effects = Effects([], [], [])
        for inode in effects.touched:
            self._files[inode].stamp = ()
        self._log.append((), effects.names, dict.fromkeys(effects.touched, ()))
        return effects

    def end(
        self, effects: Effects, has_failed: bool, found: list[os.stat_result], size: int | None
    ) -> None:
        """Log the result of a call. `found` has the files that it may have changed, as they are
        now, and `size` is the size that a write must have left."""
        changes, stamps = list[Change](), dict[Inode, Stamp]()
        found = [stats for stats in found if inode_of(stats) in effects.touched]
        for inode in () if has_failed else effects.freed:
            self._files.pop(inode, None)
        for change in () if has_failed else effects.names:
            if change.kind != ADDED:
                changes.append(change)
            elif stats := lstat(change.path):
                changes.append(change._replace(inode=(inode := inode_of(stats))))
                if stats.st_nlink == 1 or stat.S_ISDIR(stats.st_mode) or inode not in self._files:
                    self._files[inode] = _File(change.path, is_own=True)
                if not self._files[inode].stamp:
                    found.append(stats)
        for stats in found:
            if file := self._files.get(inode := inode_of(stats)):
                length = NO_TIME if inode in self._mapped else WHOLE
                stamp = stamp_of(stats)[: NO_SIZE if self._uses_async_io else length]
                stamps[inode] = file.stamp = stamp if size in (None, stats.st_size) else DISTURBED
        self._changes += changes
        self._log.append(changes, (), stamps)
        self._note_foreign_writes(stamps)

    # --- single files ----------------------------------------------------------------------------

    def _file(self, path: str, stats: os.stat_result) -> _File | None:
        """Return the entry of a file, or None if the file has no name outside the folder."""
        if file := self._files.get(inode := inode_of(stats)):
            return file if file.link or stats.st_nlink > 1 or self.is_outside(path) else None
        if not stats.st_nlink or not self.is_outside(path):
            return None
        self.require_unclaimed(path)
        is_shared = stat.S_ISREG(stats.st_mode) and inode not in self._inherited.values()
        self._files[inode] = _File(path, is_shared=is_shared and is_surely_written(path))
        return self._files[inode]

    def _changed_file(self, path: str, stats: os.stat_result) -> _File | None:
        if not self.concerns(path, stats):
            return None
        self._require_changeable(file := self._files[inode_of(stats)], stats)
        self._effects.touched.append(inode_of(stats))
        return file

    def _watch_database(self, path: str) -> None:
        """Back up a SQLite database whose write-ahead log is changed. Any other process that opens
        it, even a reader, may copy the log into it."""
        file = self._file(path, stats) if (stats := lstat(path)) else None
        if stats and file and not file.is_own and file.undoable_from:
            self.will_write(path, stats, 0)
            self._effects.touched.remove(inode_of(stats))
            file.stamp = stamp_of(stats)
            self._log.append((), (), {inode_of(stats): file.stamp})

    def _require_changeable(self, file: _File, stats: os.stat_result) -> None:
        self._require_tracing()
        if not file.is_own:
            self._require_alone(file.path)
        self._note_foreign_writes()
        if not has_stamp(stats, file.stamp):
            raise Undecided(f"another process has changed {file.path} during the test")

    def _note_foreign_writes(self, own: Container[Inode] = ()) -> None:
        """Mark the mapped files that were written to, unless by the last call of the run."""
        for inode in self._watch.written():
            if inode in self._files and inode not in own and self._files[inode].stamp:
                self._files[inode].stamp = DISTURBED
                self._log.append((), (), {inode: DISTURBED})

    def _add(self, change: Change) -> None:
        self._changes.append(change)
        self._log.append([change], (), {})

    def _removal(self, path: str, stats: os.stat_result, file: _File) -> Change:
        """Return the change that brings a file back: by a hard link, or else from a copy."""
        change = Change(REMOVED, path, path, inode_of(stats))
        is_folder = stat.S_ISDIR(stats.st_mode)
        if not is_folder and self._link(file, path):
            return change._replace(backup=file.link)
        _require_restorable_owners(file, path, stats)
        if is_folder:
            return change
        _require_unshared(file)
        return change._replace(backup=self._back_up(path, path), metadata=Metadata.of(path))

    def _link(self, file: _File, path: str) -> bool:
        if not file.link:
            with suppress(OSError):  # it is on another file system, or not the user's
                os.link(path, link := self._log.new_backup(), follow_symlinks=False)
                file.path, file.link = path, link
        return bool(file.link)

    def _back_up(self, path: str, place: str) -> str:
        try:
            back_up(place, backup := self._log.new_backup())
        except OSError as error:
            raise _no_backup(path, str(error.strerror)) from None
        return backup

    # --- parallel runs ---------------------------------------------------------------------------

    def _require_tracing(self) -> None:
        if not self.sees_writes:
            self.needs_writes = True
            raise NeedsWritesTraced

    def _require_alone(self, path: str) -> None:
        if not self.is_alone:
            raise NeedsToBeAlone(path)

    def _claim(self, path: str) -> None:
        """Reserve a new name and all below it. Parallel runs may only create files of their own."""
        if not self.is_alone:
            self.require_unclaimed(path)
            self._claims.add(claim := self._claim_of(path))
            os.close(os.open(claim, os.O_CREAT))

    def require_unclaimed(self, path: str) -> None:
        """Raise NeedsToBeAlone if a parallel run has created a path or its folder."""
        for one in () if self.is_alone else (path, os.path.dirname(path)):
            if (claim := self._claim_of(one)) not in self._claims and os.path.exists(claim):
                raise NeedsToBeAlone(one)

    def _claim_of(self, path: str) -> str:
        return f"{self.store}/claim-{hashlib.sha256(os.fsencode(path)).hexdigest()}"


def _require_restorable_owners(file: _File, path: str, stats: os.stat_result) -> None:
    """Raise Undecided unless this process could give a file its user and group back."""
    user, groups = os.geteuid(), {os.getegid(), *os.getgroups()} - {UNMAPPED}
    is_users = stats.st_uid == user != UNMAPPED and stats.st_gid in groups
    if user and not is_users and not file.is_own:
        raise _no_backup(path, "it belongs to another user or group")


def _require_unshared(file: _File) -> None:
    if file.is_shared:
        raise Undecided(
            f"the run was stopped before it changed {file.path}, since another process has it open "
            "for writing: stop that process, or use a copy of the file for the test"
        )


def _no_backup(path: str, reason: str) -> Undecided:
    return Undecided(
        f"the test could destroy {path}, of which no copy can be kept ({reason}): "
        "test a folder that contains it, or move it away"
    )
