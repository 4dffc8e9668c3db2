"""Backs up the files outside the tested folder that the program or the check moves, removes or
overwrites.

For example, an importer may delete its input once it has stored it in the folder. The test discards
its copy of the folder, so without a backup the user's data would be lost.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from contextlib import suppress

from engine.testing.crash.folders import is_within
from engine.testing.crash.isolation import MountBorder, real_name
from engine.testing.crash.saved_copies import MARK, MOVED, ORIGIN, copy_to, is_empty_folder
from engine.testing.crash.tracer import Observation, StoppedCall
from engine.testing.crash.tree import Undecided

OVERWRITES, MOVES, REMOVES = "overwrites", "moves", "removes"


class ConsumedFiles:
    """Backs up a file outside the tested folder just before a system call would destroy it.

    The copies go to the folder `store`. Each path is saved once, and files that the test itself has
    created are not saved.
    """

    verbs = frozenset(
        ("open", "truncate", "allocate", "create", "mkdir", "link", "rename", "remove")
    )

    def __init__(self, store: str, folder: str) -> None:
        self._store, self._folder = store, folder
        self._exempt = folder, os.path.dirname(store), "/proc", "/sys"

    def before(self, call: StoppedCall) -> None:
        """Back up the files that a system call is about to overwrite, move or remove. Raises
        Undecided if a copy cannot be made."""
        if call.verb == "open":
            flags = call.number("flags", os.O_CREAT | os.O_TRUNC)
            if _may_overwrite(flags):
                self._save(os.path.realpath(call.path()))
            if flags & os.O_CREAT:
                self._mark_if_new(os.path.realpath(call.path()))
        elif call.verb in ("truncate", "allocate"):
            self._save(os.path.realpath(call.path()))
        elif call.verb in ("create", "mkdir"):
            self._mark_if_new(real_name(call.path()))
        elif call.verb == "remove":
            self._save(real_name(call.path()), REMOVES)
        elif call.verb in ("link", "rename"):
            old, new = real_name(call.path()), real_name(call.path("new_"))
            if call.verb == "rename":
                self._save(old, MOVES)
                self._save(new, MOVES if call.number("flags") else REMOVES)  # flags: an exchange
                self._mark_move(old, new)
            elif is_within(new, self._folder):  # a write to the new name would change it
                self._save(old)

    def _mark_if_new(self, path: str) -> bool:
        is_new = self._is_outside(path) and not os.path.lexists(path)
        if is_new:
            os.makedirs(self._store, exist_ok=True)
            with suppress(FileExistsError):
                os.symlink(path, self._copy_of(path) + MARK)
        return is_new

    def _mark_move(self, old: str, new: str) -> None:
        """Record that the file at `old` is being renamed to `new`, by linking the new name to the
        file's backup. This also follows a file through several renames."""
        if self._mark_if_new(new) and (marked := self._nearest_mark(old)):
            copy, link = self._copy_of(marked), self._copy_of(new) + ORIGIN
            with suppress(FileNotFoundError):
                copy = os.readlink(copy + ORIGIN)
            with suppress(FileNotFoundError):
                os.unlink(link)
            with suppress(FileExistsError):
                os.symlink(copy + old.removeprefix(marked), link)

    def _save(self, path: str, danger: str = OVERWRITES) -> None:
        """Back up a file, unless it is already saved or was created by the test. If the file is
        about to be removed, a hard link is enough."""
        if not self._is_outside(path) or not _is_endangered(path, danger):
            return
        copy = self._copy_of(path)
        try:
            os.makedirs(self._store, exist_ok=True)
            with open(f"{self._store}/lock", "ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)  # other checks wait until the copy is complete
                if not self._nearest_mark(path):
                    if not (danger == REMOVES and _link(path, copy)):
                        copy_to(path, copy)
                    os.symlink(path, copy + MARK)
                    if danger != OVERWRITES:
                        os.symlink(path, copy + MOVED)
                elif danger != REMOVES and os.path.lexists(copy) and _is_same_file(path, copy):
                    # The backup is a hard link from a removal that failed, so make it a real copy.
                    copy_to(path, f"{copy}.new")
                    os.rename(f"{copy}.new", copy)
        except OSError as error:
            if os.path.lexists(path):  # else another check has removed it meanwhile
                raise Undecided(
                    f"the test could destroy {path}, of which no copy can be kept "
                    f"({error.strerror}): test a folder that contains it, "
                    "or move it away"
                ) from None

    def _is_outside(self, path: str) -> bool:
        return not any(is_within(path, one) or is_within(one, path) for one in self._exempt)

    def _nearest_mark(self, path: str) -> str:
        """Return the path, or its nearest parent folder, that is marked as saved or as created by
        the test. Return "" if there is none."""
        while path != "/" and not os.path.lexists(self._copy_of(path) + MARK):
            path = os.path.dirname(path)
        return "" if path == "/" else path

    def _copy_of(self, path: str) -> str:
        return f"{self._store}/{hashlib.sha256(os.fsencode(path)).hexdigest()}"


class ConsumptionObserver(MountBorder):
    """Observer for a traced run that is not recorded, such as a check. It backs up the files
    outside the tested folder that the run would destroy."""

    verbs = ConsumedFiles.verbs

    def __init__(self, folder: str, copy: str, consumed: ConsumedFiles) -> None:
        super().__init__(folder, copy)
        self._consumed = consumed

    def observe(self, call: StoppedCall) -> Observation:
        self._consumed.before(call)
        if call.verb in MountBorder.verbs:
            yield from self.execute(call)


def _is_endangered(path: str, danger: str) -> bool:
    if os.path.isfile(path) or os.path.islink(path):
        return True
    return os.path.isdir(path) if danger == MOVES else danger == REMOVES and is_empty_folder(path)


def _may_overwrite(flags: int) -> bool:
    """Return whether a file that is opened with these flags can lose data. The writes of a check
    are not traced, so a file must be backed up when it is opened."""
    only_appends = flags & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY | os.O_APPEND
    return bool(flags & os.O_TRUNC or (flags & os.O_ACCMODE and not only_appends))


def _is_same_file(path: str, other: str) -> bool:
    return os.path.samestat(os.lstat(path), os.lstat(other))


def _link(path: str, copy: str) -> bool:
    try:
        os.link(path, copy, follow_symlinks=False)
    except OSError:
        return False
    return True
