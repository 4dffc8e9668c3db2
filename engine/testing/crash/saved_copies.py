"""Backups of the user's files outside the tested folder, and how they are restored.

The backups are in one folder, called the store. For a saved path it has these entries::

    NAME          the copy; missing if the test itself created the path
    NAME.from     a symbolic link to the original path (`MARK`)
    NAME.moved    present if the file was saved because it was moved or removed (`MOVED`)
    NAME.origin   for the new name of a moved file, a link to that file's copy (`ORIGIN`)
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import count

from engine.record import Record
from engine.storage.files import read_at, write_at
from engine.terminal import print_notice
from engine.testing.crash.contents import data_chunks
from engine.testing.crash.folders import is_within

MARK, MOVED, ORIGIN = ".from", ".moved", ".origin"
RESTORED = "restored"
"""Name of the file in the backup folder that lists the paths that were restored between runs."""
NAMES_NOTED_MAX = 5


class LostFile(Record):
    """A backed-up file or folder that must be restored: its data is gone from `path`, or it is a
    folder whose mode has changed."""

    path: str
    copy: str
    place: str
    """Path to which the backup is restored. It is the original `path` if nothing is there now, or
    if the file there was emptied. Otherwise it is an unused name in the same folder."""


def store_of(work: str) -> str:
    """Return the path of the backup folder inside a test's temporary folder. All sandboxes share
    it."""
    return f"{work}/consumed"


def is_empty_folder(path: str) -> bool:
    with suppress(OSError), os.scandir(path) as entries:
        return not any(entries)
    return False


def copy_to(path: str, copy: str) -> None:
    """Copy a symbolic link, a folder or a file, and keep sparse files sparse. Raises OSError, for
    example if a file would take over half of the free space."""
    stats = os.lstat(path)
    if stat.S_ISLNK(stats.st_mode):
        os.symlink(os.readlink(path), copy)
    elif stat.S_ISDIR(stats.st_mode):
        os.mkdir(copy, 0o700)
        for name in os.listdir(path):
            copy_to(f"{path}/{name}", f"{copy}/{name}")
    elif not stat.S_ISREG(stats.st_mode):
        os.mknod(copy, stats.st_mode)
    elif 2 * 512 * stats.st_blocks > shutil.disk_usage(os.path.dirname(copy)).free:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    else:
        with open(path, "rb", buffering=0) as source, open(copy, "wb", buffering=0) as target:
            for offset, chunk in data_chunks(source.fileno(), 0, stats.st_size):
                write_at(target.fileno(), chunk, offset)
            target.truncate(stats.st_size)
    with suppress(PermissionError):  # an emptied file may belong to another user
        shutil.copystat(path, copy, follow_symlinks=False)


def lost_files(store: str) -> list[LostFile]:
    """Return the backed-up files that must be restored, with each folder before its files."""
    lost, displaced = list[LostFile](), list[LostFile]()
    for path, copy in _marked(store, ""):
        if folder := next((one for one in displaced if is_within(path, one.path)), None):
            lost.append(LostFile(path, copy, folder.place + path.removeprefix(folder.path)))
            continue
        parts = list(_lost_parts(path, copy, os.path.lexists(copy + MOVED)))
        lost += parts
        displaced += [one for one in parts if one.place != one.path and os.path.isdir(one.copy)]
    return lost


def notes_on_lost_files(store: str) -> list[str]:
    """Return the report's notes on the files that were or will be put back."""
    places = {}
    with suppress(FileNotFoundError), open(f"{store}/{RESTORED}", "rb") as file:
        places = {path: path for path in os.fsdecode(file.read()).split("\0")[:-1]}
    places |= {path: place for path, _, place in lost_files(store)}
    back = [path for path, place in places.items() if path == place]
    beside = [f"the old data of {path} is in {to}" for path, to in places.items() if path != to]
    notes = []
    for text, names in (
        ("that were removed or emptied are put back", back),
        ("were overwritten", beside),
    ):
        if len(names) > NAMES_NOTED_MAX:
            names[NAMES_NOTED_MAX:] = [f"and {len(names) - NAMES_NOTED_MAX:,} more"]
        if names:
            notes.append(f"outside files {text}: {', '.join(names)}")
    return notes


def restore_inputs(store: str) -> None:
    """Restore the files outside the tested folder that a run has moved, removed or emptied, so that
    the next run finds them. The backups are kept."""
    for path, copy in reversed(_marked(store, ORIGIN)):
        if (origin := os.readlink(copy + ORIGIN)) != copy:  # else it was moved back
            _remove_duplicates(path, origin)
        os.unlink(copy + ORIGIN)
    for path, copy, place in lost_files(store):
        if place == path:
            with open(f"{store}/{RESTORED}", "ab") as file:
                file.write(os.fsencode(f"{path}\0"))
            _copy_back(copy, path)


def put_back(store: str) -> None:
    """Restore all lost files from their backups at the end of a test. A file that cannot be
    restored is moved to a new temporary folder, and a notice names it."""
    for path, copy, place in lost_files(store):
        try:
            if os.path.lexists(place):  # the emptied file may be open, or have other names
                _copy_back(copy, place)
            else:
                os.makedirs(os.path.dirname(place), exist_ok=True)
                shutil.move(copy, place, copy_to)
        except OSError as error:
            kept = f"{tempfile.mkdtemp(prefix='saved-by-engine-')}/{os.path.basename(path)}"
            shutil.move(copy, kept, copy_to)
            print_notice(f"{place} cannot be written ({error.strerror}): its data is in {kept}.")


def _marked(store: str, suffix: str) -> list[tuple[str, str]]:
    """Return the backups that have a marker file with this suffix, as sorted pairs (original path,
    path of the copy)."""
    names = os.listdir(store) if os.path.isdir(store) else []
    copies = [f"{store}/{name.removesuffix(MARK)}" for name in names if name.endswith(MARK)]
    return sorted((os.readlink(one + MARK), one) for one in copies if os.path.lexists(one + suffix))


def _copy_back(copy: str, place: str) -> None:
    if _kind(copy) == _kind(place) == stat.S_IFDIR:  # its files are put back one by one
        with suppress(PermissionError):
            shutil.copymode(copy, place)
    else:
        os.makedirs(os.path.dirname(place), exist_ok=True)
        copy_to(copy, place)


def _remove_duplicates(path: str, copy: str) -> None:
    """Remove the files at or below `path` whose data is all in the backup `copy`, and the folders
    that become empty."""
    with suppress(OSError):
        if _kind(path) == _kind(copy) == stat.S_IFDIR:
            for name in os.listdir(copy):
                _remove_duplicates(f"{path}/{name}", f"{copy}/{name}")
            os.rmdir(path)
        elif _holds(copy, path):
            os.unlink(path)


def _lost_parts(path: str, copy: str, was_moved: bool) -> Iterator[LostFile]:
    kinds = _kind(path), _kind(copy)
    if kinds == (stat.S_IFDIR, stat.S_IFDIR):
        if os.stat(path).st_mode != os.stat(copy).st_mode:
            yield LostFile(path, copy, path)
        for name in sorted(os.listdir(copy)):
            yield from _lost_parts(f"{path}/{name}", f"{copy}/{name}", was_moved)
        return
    if kinds[1] == stat.S_IFREG and kinds[0] and not os.path.getsize(copy):
        return
    if not was_moved and kinds == (stat.S_IFREG, stat.S_IFREG) and not os.path.getsize(path):
        yield LostFile(path, copy, path)
        return
    place, numbers = path, count(1)
    while os.path.lexists(place):
        if _holds(place, copy):
            return
        place = f"{path}.saved-{next(numbers)}".removesuffix("-1")
    yield LostFile(path, copy, place)


def _kind(path: str) -> int:
    return stat.S_IFMT(os.lstat(path).st_mode) if os.path.lexists(path) else 0


def _holds(path: str, copy: str) -> bool:
    """Return whether the file at `path` begins with all the data of the backup `copy`. Symbolic
    links must have the same target."""
    if (kind := _kind(copy)) != _kind(path) or kind == stat.S_IFDIR:
        return False
    if kind != stat.S_IFREG:
        return kind != stat.S_IFLNK or os.readlink(path) == os.readlink(copy)
    with suppress(OSError), open(path, "rb") as now, open(copy, "rb") as old:
        size, files = os.path.getsize(copy), (now.fileno(), old.fileno())
        return os.path.getsize(path) >= size and all(
            read_at(other, len(chunk), offset) == chunk
            for one, other in (files, files[::-1])
            for offset, chunk in data_chunks(one, 0, size)
        )
    return False
