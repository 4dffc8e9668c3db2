"""Copies of the user's files outside the tested folder, and how they are put back.

A store is a folder. A path that is saved there, or that the test has created, has a mark: a
symbolic link to it, named like its copy with `MARK` at the end. A file that was saved before it
lost its name has a second mark with `MOVED`.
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

MARK, MOVED = ".from", ".moved"
NAMES_NOTED_MAX = 5


class LostFile(Record):
    """A file or folder whose data is no longer at its path."""

    path: str
    copy: str
    place: str
    """The path itself if it is free or the file was emptied, or else a free name beside it."""


def store_of(work: str) -> str:
    """Return the store in the temporary folder of a test. All sandboxes share it."""
    return f"{work}/consumed"


def copy_to(path: str, copy: str) -> None:
    """Copy a link, a folder, or a file with its holes. Raises OSError, also if the file would take
    half of the free space."""
    stats = os.lstat(path)
    if stat.S_ISLNK(stats.st_mode):
        os.symlink(os.readlink(path), copy)
    elif stat.S_ISDIR(stats.st_mode):
        os.mkdir(copy)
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
    """Return the files to put back, with folders before their files."""
    names = os.listdir(store) if os.path.isdir(store) else []
    copies = [f"{store}/{name.removesuffix(MARK)}" for name in names if name.endswith(MARK)]
    saved = sorted((os.readlink(copy + MARK), copy) for copy in copies if os.path.lexists(copy))
    return [
        lost
        for path, copy in saved
        for lost in _lost_parts(path, copy, os.path.lexists(copy + MOVED))
    ]


def notes_on_lost_files(store: str) -> list[str]:
    """Return the report's note on the files that will be put back, if there are any."""
    names = [path if path == to else f"{path} as {to}" for path, _, to in lost_files(store)]
    if not names:
        return []
    if len(names) > NAMES_NOTED_MAX:
        names[NAMES_NOTED_MAX:] = [f"and {len(names) - NAMES_NOTED_MAX:,} more"]
    return [f"outside files that were removed or overwritten are put back: {', '.join(names)}"]


def restore_inputs(store: str) -> None:
    """Let another run find the files that were removed or emptied. Their copies stay."""
    for path, copy, place in lost_files(store):
        if place == path:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            copy_to(copy, path)


def put_back(store: str) -> None:
    """Move each lost file to its place, or if that fails to a new temporary folder."""
    for path, copy, place in lost_files(store):
        try:
            os.makedirs(os.path.dirname(place), exist_ok=True)
            if os.path.lexists(place):  # the emptied file may be open, or have other names
                copy_to(copy, place)
            else:
                shutil.move(copy, place, copy_to)
        except OSError as error:
            kept = f"{tempfile.mkdtemp(prefix='saved-by-engine-')}/{os.path.basename(path)}"
            shutil.move(copy, kept, copy_to)
            print_notice(f"{place} cannot be written ({error.strerror}): its data is in {kept}.")


def _lost_parts(path: str, copy: str, was_moved: bool) -> Iterator[LostFile]:
    kinds = _kind(path), _kind(copy)
    if kinds == (stat.S_IFDIR, stat.S_IFDIR):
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
    """Return whether a file begins with all the data of a copy, or is an equal link."""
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
