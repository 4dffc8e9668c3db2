"""Announces the system calls of a traced run to `OutsideChanges`."""

from __future__ import annotations

import os
import stat
from contextlib import nullcontext, suppress

from engine.testing.crash.async_io import AsyncRequests
from engine.testing.crash.folders import inode_of
from engine.testing.crash.isolation import real_name
from engine.testing.crash.outside_changes import Effects, OutsideChanges
from engine.testing.crash.system_calls import OPEN_TO_CHANGE, RENAME_EXCHANGE, RENAME_NOREPLACE
from engine.testing.crash.tracer import (
    EXECUTE,
    EXECUTE_BESIDE_OTHERS,
    CallObserver,
    Observation,
    StoppedCall,
)
from engine.testing.crash.undo_log import Inode, locked, lstat

NAME_VERBS = frozenset(("create", "mkdir", "link", "rename", "remove"))
METADATA_VERBS = frozenset(("chmod", "chown", "touch"))
WRITE_VERBS = frozenset(("write", "allocate", "clone", "map", "async"))
CREAT = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
"""The flags that `creat` implies."""
CHANGE_VERBS = NAME_VERBS | METADATA_VERBS | {"open", "truncate"}

Write = tuple[int, int] | None
"""For a write, the size of the file before it, and its offset."""


class OutsideObserver(CallObserver):
    """Observer that lets `changes` log each call, and passes it on to the observer `inner`.

    With `sees_reads`, it also collects the files that are opened for reading in `read`.
    """

    def __init__(
        self, inner: CallObserver, changes: OutsideChanges, *, sees_reads: bool = False
    ) -> None:
        self._inner, self._changes, self._requests = inner, changes, AsyncRequests()
        self.read: set[Inode] = set()
        self.verbs = inner.verbs | CHANGE_VERBS
        changes.sees_writes = changes.needs_writes or "write" in inner.verbs
        if changes.sees_writes:
            self.verbs |= WRITE_VERBS
        if sees_reads:
            self.verbs |= {"read"}

    def is_independent(self, call: StoppedCall) -> bool:
        return self._inner.is_independent(call)

    def before_program(self, pid: int) -> None:
        self._inner.before_program(pid)

    def idle(self) -> None:
        self._inner.idle()

    def observe(self, call: StoppedCall) -> Observation:
        is_wanted, only_reads = call.verb in self._inner.verbs, False
        if call.verb == "open":
            flags = call.number("flags", CREAT)
            if "read" in self.verbs and not flags & os.O_WRONLY and (stats := _stat(call.path())):
                self.read.add(inode_of(stats))
            only_reads = not flags & OPEN_TO_CHANGE
            is_wanted &= not only_reads or "look" in self._inner.verbs
        paths = [] if only_reads else _paths_of(call)
        is_locked = any(map(self._changes.is_outside, paths)) and not _may_block(call, paths[0])
        # Until the call has ended, neither a thread nor a parallel run may change these paths.
        with locked(self._changes.store) if is_locked else nullcontext():
            write = None
            if call.verb in WRITE_VERBS or call.verb == "truncate":
                paths, write = self._announce_write(call)
            elif paths:
                self._announce(call, paths)
            effects = self._changes.begin()
            with suppress(ProcessLookupError):
                if is_wanted:
                    yield from self._inner.observe(call)
                if call.result is None and (effects or is_locked):
                    yield EXECUTE_BESIDE_OTHERS if call.name == "splice" else EXECUTE
            if effects:
                self._end(call, effects, paths, write)

    def _end(self, call: StoppedCall, effects: Effects, paths: list[str], write: Write) -> None:
        found, result, size = [*map(lstat, paths)], call.result or 0, None
        with suppress(ProcessLookupError):
            found.append(_stat(call.path()))  # it may have lost its name
        if write and result > 0 and call.name != "splice":
            size = max(write[0], write[1] + result)
        self._changes.end(effects, result < 0, [*filter(None, found)], size)

    def _announce(self, call: StoppedCall, paths: list[str]) -> None:
        if call.verb == "open":
            self._announce_open(paths[0], call.number("flags", CREAT))
        elif call.verb in METADATA_VERBS:
            for path in paths:
                if stats := lstat(path):
                    if call.verb == "chown":
                        self._changes.will_set_owners(path, stats)
                    self._changes.will_set_metadata(path, stats)
        elif any(map(self._changes.is_outside, paths)) and _can_change_names(paths[0], paths[-1]):
            self._announce_names(call.verb, paths[0], paths[-1], call.number("flags"))

    def _announce_write(self, call: StoppedCall) -> tuple[list[str], Write]:
        """Announce a call that changes data, and return the real path of its file."""
        if call.verb == "async":
            if self._requests.may_change_files(call):
                self._changes.will_use_async_io()
            return [], None
        stats = _stat(path := call.path())
        if not stats or not stat.S_ISREG(stats.st_mode):
            return [], None
        path = os.readlink(path) if call.has("fd") else os.path.realpath(path)
        if call.verb == "map":
            if call.position_and_flags()[1] & os.O_ACCMODE == os.O_RDWR:
                self._changes.will_map(path, stats)
        elif call.verb != "write":
            self._changes.will_write(path, stats, 0)
        elif self._changes.concerns(path, stats):
            self._changes.will_write(path, stats, offset := call.write_target(stats.st_size)[0])
            return [path], (stats.st_size, offset)
        return [path], None

    def _announce_open(self, path: str, flags: int) -> None:
        if not (stats := lstat(path)):
            if flags & os.O_CREAT:
                self._changes.will_add(path)
        elif stat.S_ISREG(stats.st_mode) and flags & (os.O_ACCMODE | os.O_TRUNC):
            is_exclusive = flags & os.O_CREAT and flags & os.O_EXCL
            if not is_exclusive and os.access(path, os.W_OK, effective_ids=True):
                self._changes.will_open(path, stats, truncates=bool(flags & os.O_TRUNC))

    def _announce_names(self, verb: str, old: str, new: str, flags: int) -> None:
        """Announce a call that changes names, unless it is bound to fail. `old` and `new` differ
        only for a link or a rename."""
        changes, source, target = self._changes, lstat(old), lstat(new)
        if verb in ("create", "mkdir", "link"):
            changes.require_unclaimed(new)
            if not target:
                changes.will_link(old)
                changes.will_add(new)
        elif verb == "rename" and flags & RENAME_EXCHANGE:
            if source and target and old != new:
                changes.will_remove(old)
                changes.will_remove(new)
                changes.will_add(old, new)
                changes.will_add(new, old)
        elif target and stat.S_ISDIR(target.st_mode) and _has_entries(new):
            return
        elif verb == "remove":
            changes.will_remove(new)
        elif source and not (
            target and (flags & RENAME_NOREPLACE or os.path.samestat(source, target))
        ):
            changes.will_rename(old, new)


def _paths_of(call: StoppedCall) -> list[str]:
    """Return the real paths that a call may open, or whose names or metadata it may change."""
    if (verb := call.verb) not in CHANGE_VERBS or verb == "truncate":
        return []
    follows = verb == "open" or (verb == "link" and call.number("flags"))
    paths = [os.path.realpath(call.path()) if follows else real_name(call.path())]
    if verb in ("link", "rename"):
        paths.append(real_name(call.path("new_")))
    elif verb in METADATA_VERBS and os.path.islink(paths[0]):  # the call may follow it or not
        paths.append(os.path.realpath(paths[0]))
    return paths


def _may_block(call: StoppedCall, path: str) -> bool:
    """Return whether a call opens a pipe or a device, which can wait for another process."""
    return call.verb == "open" and os.path.exists(path) and not os.path.isfile(path)


def _stat(path: str) -> os.stat_result | None:
    try:
        return os.stat(path)
    except OSError:
        return None


def _can_change_names(old: str, new: str) -> bool:
    """Return False if the folders of these paths make a call fail. That saves needless backups."""
    source, target = (_stat(os.path.dirname(path)) for path in (old, new))
    if source and target and not old.startswith("/proc/") and source.st_dev != target.st_dev:
        return False
    return os.access(os.path.dirname(new), os.W_OK, effective_ids=True)


def _has_entries(folder: str) -> bool:
    with suppress(OSError), os.scandir(folder) as entries:
        return any(entries)
    return False
