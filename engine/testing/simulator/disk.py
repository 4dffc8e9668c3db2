"""Simulated disk with the faults of a real one, as the log and the snapshots see it.

A `SimulatedDisk` is an `engine.storage.filesystem.Directory`: one flat directory of files. Reads
see all earlier writes, as through the page cache, and killing a process loses nothing. A power loss
affects everything that no finished sync covers: each write may survive completely, not at all, in
some of its sectors, or only as a change of file size; of the creations, renames and removals of one
name, only the first few may survive. A sync returns at once and takes effect when the simulation
finishes it (`take_syncs`, `finish_syncs`), unless the disk is `synchronous`.

It is harsher than most file systems: syncing a file does not make its name durable, and the sectors
of a write are lost independently. Failed syncs behave as in Rebello et al., "Can Applications
Recover from fsync Failures?" (ATC 2020): the pages they covered are marked clean and never written.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from random import Random

from engine.record import Record
from engine.storage.filesystem import UNLIMITED
from engine.testing.simulator.event_queue import Crashed
from engine.testing.simulator.inode import Inode, split_by_sector, survival_odds

PartialWrite = tuple[bytes, OSError | None]
"""Outcome of a write that may fail part-way: the data to write, and the error to raise afterwards,
if any."""


class _NameChange(Record):
    """Change of names that no finished sync covers: `removed` disappears, `added` appears."""

    number: int
    removed: str
    added: str
    inode: Inode | None


class PendingSyncs(Record):
    """Syncs that have started but not finished. Each is a file (None for the directory), and the
    number of the last change that it covers."""

    incarnation: int
    syncs: tuple[tuple[Inode | None, int], ...]


class SimulatedFile:
    """Open file; implements `engine.storage.filesystem.File`."""

    def __init__(self, disk: SimulatedDisk, name: str, inode: Inode) -> None:
        self.name = name
        self._disk, self._inode = disk, inode
        self._incarnation = disk.incarnation
        self._open = True

    def size(self) -> int:
        self._check_open()
        return len(self._inode.data)

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes from `offset` on, or fewer at the end of the file. Raises OSError."""
        self._check_open()
        if self._disk.armed:
            self._disk.inject_faults("read", self.name)
        return bytes(memoryview(self._inode.data)[offset : offset + size])

    def write(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write all buffers. After an OSError the file holds a prefix of them, as on a real
        disk."""
        disk, inode = self._disk, self._inode
        if self._incarnation != disk.incarnation or not self._open:
            self._check_open()
        data = b"".join(buffers)
        failed: OSError | None = None
        if disk.armed:
            data, failed = disk.inject_write_fault(self.name, offset, data)
        if offset + len(data) > len(inode.data):
            data, no_space = disk.grow(inode, self.name, offset, data)
            failed = failed or no_space
        if data:
            inode.data[offset : offset + len(data)] = data
            disk.last_change += 1
            inode.pending.append((disk.last_change, offset, data))
        if failed is not None:
            raise failed

    def sync(self) -> None:
        """Request that all earlier writes become durable. Raises OSError."""
        self._check_open()
        self._disk.request_sync(self.name, self._inode)

    def close(self) -> None:
        self._open = False

    def _check_open(self) -> None:
        if self._incarnation != self._disk.incarnation or not self._open:
            raise _os_error(errno.EBADF, self.name)


class SimulatedDisk:
    """Flat directory on a disk of its own with `capacity` bytes; `rng` is its only source of
    randomness.

    Armed faults (`fail`, `crash_at`) survive process exits and power losses. They stay until they
    happen or `clear_faults` removes them.
    """

    def __init__(self, rng: Random, capacity: int | None = None) -> None:
        self.capacity = capacity
        self.synchronous = False
        """True if syncs take effect at once, as they do while a log is opened."""
        self.incarnation = 1
        self.last_change = 0
        """Number of the last write or change of names."""
        self.armed = False
        """True if a failure or a crash is scheduled, or a crash has happened. While it is False,
        callers can skip `inject_faults`."""
        self._rng = rng
        self._crash_countdown = 0
        self._failures: dict[str, int] = {}
        self._crash: Crashed | None = None
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._changes: list[_NameChange] = []
        self._sync_requested = 0
        self._syncs: list[tuple[Inode | None, int]] = []

    # --- engine.storage.filesystem.Directory -----------------------------------------------------

    def names(self) -> list[str]:
        """Return all file names, sorted."""
        return sorted(self._names)

    def create(self, name: str) -> SimulatedFile:
        """Create a file. Raises FileExistsError, or OSError if the disk is full."""
        assert "/" not in name, name
        self.inject_faults("create", name)
        if name in self._names:
            raise _os_error(errno.EEXIST, name)
        if self.capacity is not None and self.used_bytes() >= self.capacity:
            raise _os_error(errno.ENOSPC, name)
        inode = Inode()
        self._change("", name, inode)
        return SimulatedFile(self, name, inode)

    def open(self, name: str) -> SimulatedFile:
        """Open an existing file. Raises FileNotFoundError."""
        self.inject_faults("open", name)
        return SimulatedFile(self, name, self._inode(name))

    def rename(self, old: str, new: str) -> None:
        """Rename a file; an existing file called `new` is replaced. Raises FileNotFoundError."""
        assert "/" not in new, new
        self.inject_faults("rename", old)
        inode = self._inode(old)
        if old != new:
            self._change(old, new, inode)

    def remove(self, name: str) -> None:
        """Remove a file. Raises FileNotFoundError."""
        self.inject_faults("remove", name)
        self._inode(name)
        self._change(name, "", None)

    def sync(self) -> None:
        """Request that all earlier changes of names become durable. Raises OSError."""
        self.request_sync("", None)

    def _inode(self, name: str) -> Inode:
        if name not in self._names:
            raise _os_error(errno.ENOENT, name)
        return self._names[name]

    def _change(self, removed: str, added: str, inode: Inode | None) -> None:
        self.last_change += 1
        change = _NameChange(self.last_change, removed, added, inode)
        _apply_name_change(self._names, change)
        self._changes.append(change)

    # --- syncs -----------------------------------------------------------------------------------

    def request_sync(self, name: str, inode: Inode | None) -> None:
        """Start a sync of a file, or of the directory."""
        try:
            self.inject_faults("sync", name)
        except OSError:
            self._drop_unsynced(inode)
            raise
        if self.synchronous:
            self._mark_synced(inode, self.last_change)
            return
        if inode is None:
            self._sync_requested = self.last_change
        else:
            inode.sync_requested = self.last_change
        self._syncs.append((inode, self.last_change))

    def take_syncs(self) -> PendingSyncs:
        """Return the syncs started since the last call; pass them to `finish_syncs` after their
        delay."""
        syncs, self._syncs = self._syncs, []
        return PendingSyncs(self.incarnation, tuple(syncs))

    def finish_syncs(self, pending: PendingSyncs) -> None:
        """Make these syncs take effect. They may be finished in a different order than they were
        started. Syncs of a process that has ended are ignored."""
        if pending.incarnation == self.incarnation:
            for inode, number in pending.syncs:
                self._mark_synced(inode, number)

    def _mark_synced(self, inode: Inode | None, number: int) -> None:
        if inode is not None:
            inode.mark_synced(number)
            return
        for change in self._changes:
            if change.number <= number:
                _apply_name_change(self._durable_names, change)
        self._changes = [change for change in self._changes if change.number > number]

    def _drop_unsynced(self, inode: Inode | None) -> None:
        if inode is not None:
            inode.drop_dirty_pages()
        else:
            self._changes = [
                change for change in self._changes if change.number <= self._sync_requested
            ]

    # --- armed faults ----------------------------------------------------------------------------

    def fail(self, operation: str, nth: int = 1) -> None:
        """Make an operation fail with EIO at its `nth` call from now. It is one of read, write,
        sync, create, open, rename and remove."""
        self._failures[operation] = nth
        self._update_armed()

    def fail_sync(self, nth: int = 1) -> None:
        """Make the `nth` sync from now fail. The data that it covers stays readable until power is
        lost, and no later sync writes it."""
        self.fail("sync", nth)

    def crash_at(self, nth: int) -> None:
        """Crash the process just before its `nth` changing operation from now: a write, sync,
        create, rename or remove."""
        self._crash_countdown = nth
        self._update_armed()

    def clear_faults(self) -> None:
        """Remove all armed faults; the disk may still be full."""
        self._failures, self._crash_countdown = {}, 0
        self._update_armed()

    def _update_armed(self) -> None:
        self.armed = self._crash is not None or bool(self._failures) or self._crash_countdown > 0

    def inject_faults(self, operation: str, name: str) -> None:
        """Count one disk operation, and raise OSError or Crashed if a fault is scheduled for it.
        After a crash, every further operation of that process raises Crashed."""
        if not self.armed:
            return
        if self._crash is not None:
            raise self._crash
        if self._crash_countdown and operation not in ("read", "open"):
            self._crash_countdown -= 1
            if not self._crash_countdown:
                self._crash = Crashed(f"{operation} {name}".rstrip())
                raise self._crash
        left = self._failures.get(operation, 0)
        if left == 1:
            del self._failures[operation]
            self._update_armed()
            raise _os_error(errno.EIO, name)
        if left:
            self._failures[operation] = left - 1

    def inject_write_fault(self, name: str, offset: int, data: bytes) -> PartialWrite:
        """Apply a scheduled write failure, if one is due. Return the part of the data that is still
        written, and the error or None."""
        try:
            self.inject_faults("write", name)
        except OSError as error:
            end, _ = self._rng.choice(split_by_sector(offset, len(data)))
            return data[: end - offset], error
        return data, None

    def grow(self, inode: Inode, name: str, offset: int, data: bytes) -> PartialWrite:
        """Extend a file with zeros to make room for a write. Return the part of the data that fits
        on the disk, and an ENOSPC error if that is not all of it."""
        end, size = offset + len(data), len(inode.data)
        failed = None
        if self.capacity is not None:
            free_bytes = max(0, self.capacity - self.used_bytes())
            if end > size + free_bytes:
                failed = _os_error(errno.ENOSPC, name)
                data = data[: max(0, size + free_bytes - offset)]
                end = offset + len(data)
        if data and end > size:
            inode.data.extend(bytes(end - size))
        return data, failed

    # --- process exit and power loss -------------------------------------------------------------

    def process_died(self) -> None:
        """End the process: no data is lost, but its files are closed and its syncs never finish. A
        new process may open the disk."""
        self.incarnation += 1
        self._syncs = []
        self._sync_requested = 0
        for inode in [*self._names.values(), *self._durable_names.values()]:
            inode.sync_requested = 0
        self._crash = None
        self._update_armed()

    def lose_power(self) -> None:
        """Simulate a power loss: end the process, and lose a random part of the changes that no
        finished sync covers."""
        for change in self._surviving_changes():
            _apply_name_change(self._durable_names, change)
        self._changes = []
        for name in sorted(self._durable_names):
            self._durable_names[name] = self._durable_names[name].after_power_loss(self._rng)
        self._names = dict(self._durable_names)
        self.process_died()

    def _surviving_changes(self) -> list[_NameChange]:
        """Choose at random which unsynced creations, renames and removals survive a power loss.
        Once a change of a name is lost, all later changes of that name are lost too."""
        rng = self._rng
        surviving = []
        lost_names: set[str] = set()
        for change, probability in zip(
            self._changes, survival_odds(rng, len(self._changes)), strict=True
        ):
            names = {change.removed, change.added} - {""}
            if names & lost_names or rng.random() >= probability:
                lost_names |= names
            else:
                surviving.append(change)
        return surviving

    # --- corruption and inspection ---------------------------------------------------------------

    def flip_bit(self, name: str, bit: int) -> None:
        """Flip a bit of a file, on the disk as well as in the cache; bits are numbered from the
        start of the file."""
        self._inode(name).flip_bit(bit)

    def flip_random_bit(self, name: str, start: int = 0, end: int | None = None) -> int | None:
        """Flip a random bit in a durable byte of this range. Returns its number, or None if no byte
        there is durable."""
        ranges = self.durable_ranges(name, start, end)
        total = sum(stop - first for first, stop in ranges)
        if not total:
            return None
        position = self._rng.randrange(total)
        for first, stop in ranges:
            if position < stop - first:
                break
            position -= stop - first
        bit = (first + position) * 8 + self._rng.randrange(8)
        self.flip_bit(name, bit)
        return bit

    def durable_ranges(
        self, name: str, start: int = 0, end: int | None = None
    ) -> list[tuple[int, int]]:
        """Return (first, end) of the bytes that a power loss would leave exactly as they can be
        read now."""
        inode = self._inode(name)
        return inode.durable_ranges(start, end) if self._durable_names.get(name) is inode else []

    def durable_content(self, name: str) -> bytes | None:
        """Return the durable content of a file; None if its name might be lost."""
        inode = self._durable_names.get(name)
        return None if inode is None else bytes(inode.durable)

    def restore_file(self, name: str, data: bytes) -> None:
        """Write a file durably and at once, as if restored from a backup; it replaces a file of
        that name. All earlier changes of names become durable too."""
        self._mark_synced(None, self.last_change)
        self._names[name] = self._durable_names[name] = Inode(data)

    def used_bytes(self) -> int:
        """Return the total size of all named files: removing a file frees its space at once."""
        return sum(len(inode.data) for inode in self._names.values())

    def free_bytes(self) -> int:
        """Return the number of bytes by which the files can still grow."""
        return UNLIMITED if self.capacity is None else max(0, self.capacity - self.used_bytes())

    def unsynced_count(self) -> int:
        """Return the number of writes and changes of names that no finished sync covers."""
        return len(self._changes) + sum(len(inode.pending) for inode in self._names.values())


def _os_error(number: int, name: str) -> OSError:
    """Create the OSError subclass that belongs to an errno value, as the system does."""
    return OSError(number, os.strerror(number), name)


def _apply_name_change(names: dict[str, Inode], change: _NameChange) -> None:
    names.pop(change.removed, None)
    if change.inode is not None:
        names[change.added] = change.inode
