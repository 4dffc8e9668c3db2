"""Directory in memory with fault injection: tracks unsynced data, fails on request, crashes.

It is a simple model of a disk: a file is its durable content and the writes since then; the
directory is the set of durable names and the changes since then. `after_crash` returns a state that
a power failure may leave, with any subset of these writes and changes.
"""

from __future__ import annotations

import errno
import itertools
import random
from collections.abc import Callable, Iterator, Sequence


class Crash(BaseException):
    """The process is killed at this operation."""


class Inode:
    def __init__(self, durable: bytes = b"") -> None:
        self.durable = durable
        self.data = bytearray(durable)
        self.pending: list[tuple[int, bytes]] = []


class MemoryDirectory:
    """Implements `engine.storage.filesystem.Directory`; syncs take effect at once."""

    def __init__(self) -> None:
        self.files: dict[str, Inode] = {}
        self.durable: dict[str, Inode] = {}
        self.changes: list[tuple[str, str, Inode | None]] = []
        self.capacity = 1 << 40
        self.hook: Callable[[str, str], None] = lambda operation, name: None
        """Called with each operation and its file before it is executed; it may raise."""
        self.operations: list[tuple[str, str]] = []
        self.open_files: set[MemoryFile] = set()
        self.open_files_max = 0

    def _record_operation(self, operation: str, name: str) -> None:
        self.operations.append((operation, name))
        self.hook(operation, name)

    def names(self) -> list[str]:
        return sorted(self.files)

    def create(self, name: str) -> MemoryFile:
        self._record_operation("create", name)
        if name in self.files:
            raise FileExistsError(errno.EEXIST, name)
        self._change("", name, Inode())
        return MemoryFile(self, name, self.files[name])

    def open(self, name: str) -> MemoryFile:
        self._record_operation("open", name)
        if name not in self.files:
            raise FileNotFoundError(errno.ENOENT, name)
        return MemoryFile(self, name, self.files[name])

    def rename(self, old: str, new: str) -> None:
        self._record_operation("rename", old)
        self._change(old, new, self.files[old])

    def remove(self, name: str) -> None:
        self._record_operation("remove", name)
        if name not in self.files:
            raise FileNotFoundError(errno.ENOENT, name)
        self._change(name, "", None)

    def sync(self) -> None:
        self._record_operation("sync", "")
        self.durable = dict(self.files)
        self.changes = []

    def _change(self, old: str, new: str, inode: Inode | None) -> None:
        self.changes.append((old, new, inode))
        apply_change(self.files, self.changes[-1])

    def used_bytes(self) -> int:
        return sum(len(inode.data) for inode in self.files.values())

    def free_bytes(self) -> int:
        return max(0, self.capacity - self.used_bytes())

    # --- crashes ---------------------------------------------------------------------------------

    def copy(self) -> MemoryDirectory:
        """Return a copy in which everything is durable, as after a kill of the process."""
        return self.after_crash(lambda: True, lambda size: size)

    def pending_choices(self) -> int:
        """Return the number of times that `after_crash` calls `keep`."""
        return len(self.changes) + sum(len(inode.pending) for inode in self._inodes())

    def _inodes(self) -> list[Inode]:
        every = [*self.files.values(), *self.durable.values()]
        every += [inode for _, _, inode in self.changes if inode is not None]
        return list({id(inode): inode for inode in every}.values())

    def after_crash(self, keep: Callable[[], bool], torn: Callable[[int], int]) -> MemoryDirectory:
        """Return the state after a power failure: `keep` decides for each unsynced write and
        change.

        Of a write that is kept, only the first `torn(size)` bytes are.
        """
        left = MemoryDirectory()
        names = dict(self.durable)
        for change in self.changes:
            if keep():
                apply_change(names, change)
        made = {}
        for inode in self._inodes():
            data = bytearray(inode.durable)
            for offset, written in inode.pending:
                if keep():
                    part = written[: torn(len(written))]
                    data.extend(bytes(max(0, offset + len(part) - len(data))))
                    data[offset : offset + len(part)] = part
            made[id(inode)] = Inode(bytes(data))
        left.files = {name: made[id(inode)] for name, inode in names.items()}
        left.durable = dict(left.files)
        return left


class MemoryFile:
    """Implements `engine.storage.filesystem.File`."""

    def __init__(self, folder: MemoryDirectory, name: str, inode: Inode) -> None:
        self.folder, self.name, self.inode = folder, name, inode
        folder.open_files.add(self)
        folder.open_files_max = max(folder.open_files_max, len(folder.open_files))

    def size(self) -> int:
        return len(self.inode.data)

    def read(self, offset: int, size: int) -> bytes:
        self.folder._record_operation("read", self.name)
        return bytes(self.inode.data[offset : offset + size])

    def write(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        self.folder._record_operation("write", self.name)
        data = b"".join(buffers)
        more = offset + len(data) - len(self.inode.data)
        if more > 0:
            if self.folder.used_bytes() + more > self.folder.capacity:
                raise OSError(errno.ENOSPC, "no space")
            self.inode.data.extend(bytes(more))
        self.inode.data[offset : offset + len(data)] = data
        self.inode.pending.append((offset, data))

    def sync(self) -> None:
        self.folder._record_operation("fdatasync", self.name)
        self.inode.durable, self.inode.pending = bytes(self.inode.data), []

    def close(self) -> None:
        self.folder.open_files.discard(self)


def apply_change(names: dict[str, Inode], change: tuple[str, str, Inode | None]) -> None:
    old, new, inode = change
    if old:
        names.pop(old, None)
    if inode is not None:
        names[new] = inode


def crash_states(
    folder: MemoryDirectory, count: int, rng: random.Random
) -> Iterator[MemoryDirectory]:
    """Yield states that a power failure may leave: all changes, none, all but one, only one, and
    `count` random subsets."""
    pending = folder.pending_choices()

    def chosen(
        keeps: Sequence[bool], torn: Callable[[int], int] = lambda size: size
    ) -> MemoryDirectory:
        choices = iter(keeps)
        return folder.after_crash(lambda: next(choices), torn)

    if pending <= 4:
        for keeps in itertools.product((True, False), repeat=pending):
            yield chosen(keeps)
    else:
        yield chosen([True] * pending)
        yield chosen([False] * pending)
        for one in range(pending):
            yield chosen([at != one for at in range(pending)])
            yield chosen([at == one for at in range(pending)])
    for _ in range(count if pending else 0):
        keeps = [rng.random() < 0.6 for _ in range(pending)]
        yield chosen(keeps, lambda size: size if rng.random() < 0.5 else rng.randint(0, size))


def fail_at(folder: MemoryDirectory, number: int, error: Callable[[], BaseException]) -> None:
    """Let the n-th operation from now on fail, starting with 1."""
    left = itertools.count(1)

    def hook(operation: str, name: str) -> None:
        if next(left) == number:
            raise error()

    folder.hook = hook
