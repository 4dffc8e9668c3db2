"""Real folders: reading one into memory, and writing states to one."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress

from engine.errors import RefusedError
from engine.testing.crash.contents import Contents
from engine.testing.crash.tree import BYTES_MAX, NO_CONTENTS, Attributes, State, Tree

NAMES_MAX = 100_000


def attributes_of(stats: os.stat_result) -> Attributes:
    return stats.st_mode, stats.st_uid, stats.st_gid, stats.st_mtime_ns


def inode_of(stats: os.stat_result) -> tuple[int, int]:
    return stats.st_dev, stats.st_ino


def is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(f"{folder}/")


def contents_of(path: str, stats: os.stat_result, limit: int) -> Contents:
    """Return the data of a file, or the target of a symbolic link; sockets and pipes are empty.
    Reading stops once the data takes more than `limit` bytes of memory."""
    if stat.S_ISREG(stats.st_mode):
        with open(path, "rb", buffering=0) as file:
            return Contents.read(file.fileno(), 0, stats.st_size, limit)
    if stat.S_ISLNK(stats.st_mode):
        return Contents.of(os.readlink(os.fsencode(path)))
    return NO_CONTENTS


def scan(folder: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and `lstat` of a folder and everything below it. Each folder is yielded before
    it is listed, so the caller can first make it readable."""
    waiting = [folder]
    while waiting:
        stats = os.lstat(path := waiting.pop())
        yield path, stats
        if stat.S_ISDIR(stats.st_mode):
            waiting += [f"{path}/{name}" for name in sorted(os.listdir(path))]


def read_tree(folder: str, limit: int = BYTES_MAX) -> Tree:
    """Read a folder, given by its real path, into memory. Raises OSError, or RefusedError if it has
    more than `limit` bytes or `NAMES_MAX` files."""
    tree, nodes, folders = Tree(), dict[tuple[int, int], int](), dict[str, dict[str, int]]()
    size = 0
    for count, (path, stats) in enumerate(scan(folder), 1):
        node = nodes.setdefault(inode_of(stats), len(nodes) + 1)
        tree.attributes[node] = attributes_of(stats)
        if stat.S_ISDIR(stats.st_mode):
            folders[path] = tree.entries[node] = {}
        elif node not in tree.contents:
            tree.contents[node] = contents_of(path, stats, limit - size)
            size += tree.contents[node].stored_bytes
        if size > limit or count > NAMES_MAX:
            what = f"{limit >> 30} GiB" if size > limit else f"{NAMES_MAX:,} files"
            raise RefusedError(f"{folder} has more than {what}: test with a smaller folder.")
        if path != folder:
            parent, _, name = path.rpartition("/")
            folders[parent][name] = node
    return tree


def _stamp(stats: os.stat_result) -> tuple[int, ...]:
    """Return the metadata that shows whether a file has changed since `FolderWriter` wrote it.

    This works even within one tick of the clock, because the writer sets the modification time to
    the past.
    """
    return stats.st_ino, stats.st_size, stats.st_ctime_ns, *attributes_of(stats)


class FolderWriter:
    """Writes one state after another to a real folder, and rewrites only the files that differ."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._written: dict[str, tuple[object, tuple[int, ...]]] = {}

    def write(self, state: State) -> None:
        """Replace the contents of the folder. An empty state removes it. Raises OSError."""
        wanted = {f"{self._folder}/{path}".removesuffix("/"): item for path, item in state.items()}
        kept = self._remove_others(wanted) if os.path.lexists(self._folder) else set()
        first_names = {wanted[path][0]: path for path in kept}
        self._written = {path: self._written[path] for path in kept & self._written.keys()}
        folders = []
        for path, item in wanted.items():
            node, attributes, data = item
            if stat.S_ISDIR(attributes[0]):
                folders.append((path, attributes))
            if path in kept:
                continue
            if first_names.setdefault(node, path) != path:
                os.link(first_names[node], path, follow_symlinks=False)
            elif stat.S_ISDIR(attributes[0]):
                os.mkdir(path, 0o700)
            else:
                _create(path, attributes[0], data)
                _set_attributes(path, attributes)
                self._written[path] = item, _stamp(os.lstat(path))
        for path, attributes in reversed(folders):
            _set_attributes(path, attributes)

    def _remove_others(self, wanted: State) -> set[str]:
        """Remove the files and folders that differ from `wanted`; return the remaining paths."""
        kept, folders = set(), []
        for path, stats in scan(self._folder):
            item = wanted.get(path)
            if stat.S_ISDIR(stats.st_mode):
                if ~stats.st_mode & 0o700:
                    os.chmod(path, 0o700)
                if item and stat.S_ISDIR(item[1][0]):
                    kept.add(path)
                else:
                    folders.append(path)
            elif stats.st_nlink == 1 and self._written.get(path) == (item, _stamp(stats)):
                kept.add(path)
            else:
                os.unlink(path)
        for path in reversed(folders):
            os.rmdir(path)
        return kept


def _create(path: str, mode: int, data: Contents) -> None:
    if stat.S_ISLNK(mode):
        os.symlink(bytes(data), path)
    elif stat.S_ISREG(mode):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            data.save(fd)
        finally:
            os.close(fd)
    else:
        os.mknod(path, mode)


def _set_attributes(path: str, attributes: Attributes) -> None:
    mode, user, group, modified = attributes
    if (user, group) != (os.geteuid(), os.getegid()):
        with suppress(OSError):  # only root may give a file away
            os.lchown(path, user, group)
    if not stat.S_ISLNK(mode):
        os.chmod(path, stat.S_IMODE(mode))
    os.utime(path, ns=(modified, modified), follow_symlinks=False)
