"""Records a run of the program while making one of its file operations fail, or sending a signal
after one."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Container, Generator
from contextlib import ExitStack

from engine.testing.chaos.power_loss.sectors import PAGE_BYTES
from engine.testing.crash.failures import Call, Hit, Injection, call_of, name_of
from engine.testing.crash.folders import inode_of, is_within
from engine.testing.crash.isolation import real_name
from engine.testing.crash.recorder import Recorder
from engine.testing.crash.sources import PrintedOutput, Stacks
from engine.testing.crash.system_calls import RENAME_NOREPLACE
from engine.testing.crash.tracer import EXECUTE, VECTOR, Observation, StoppedCall, Tracer
from engine.testing.crash.tree import Tree

FAIL_ON_A_FULL_DISK = ("write", "clone", "allocate", "mkdir")
"""Operations that fail once the simulated disk is full. Creating an empty file and renaming are not
among them, since they usually still work on a full disk."""


class Injector(Recorder):
    """Recorder that injects one error, short write or signal into a run.

    `hit` describes the affected system call. It stays None if the run never makes that call.
    """

    def __init__(
        self,
        folder: str,
        tree: Tree,
        copy: str,
        output: PrintedOutput,
        stacks: Stacks,
        injection: Injection,
        stable_names: Container[str],
    ) -> None:
        super().__init__(folder, tree, copy, output)  # only the hit needs a stack
        self._source_of, self._injection, self._stable = stacks.source_of, injection, stable_names
        self._earlier = self._counted = 0
        self._is_injected = False
        self._prepared_inode: tuple[int, int] | None = None
        self.hit: Hit | None = None
        self.tracer: Tracer
        """The tracer of the run, which the caller must set."""

    def observe(self, call: StoppedCall) -> Observation:
        failure = self._injection.failure
        if self._is_injected:
            if failure.fills_disk and self._needs_space(call):
                yield from _fail(call, errno.ENOSPC)
            else:
                yield from super().observe(call)
            return
        point, node = len(self.operations), 0
        is_target = self._is_target(call)
        if is_target and self._injection.is_prepared:
            is_injected = yield from self._hit_prepared(call)
        elif is_target and failure.error:
            node = self._node_at(call.path())
            is_injected = yield from _fail(call, failure.error)
        elif is_target and not failure.signal:
            with ExitStack() as changes:
                is_short = _shorten(call, self._injection.size // 2, changes)
                yield from super().observe(call)
            is_injected = is_short and len(self.operations) > point
        else:
            yield from super().observe(call)
            is_injected = bool(failure.signal) and self._count() > self._injection.earlier
        if is_injected and not self._is_injected:
            self._is_injected = True
            self.hit = Hit(point, node, (yield from self._source_of(call)))
            if failure.signal:
                self._send(failure.signal, call.thread)

    def _send(self, number: int, caller: int) -> None:
        """Send a signal to the program's process group, as a terminal does, and also to the group
        of the thread `caller`."""
        for group in {os.getpgid(one) for one in {self.tracer.pid, caller} & self.tracer.threads}:
            os.killpg(group, number)

    def _hit_prepared(self, call: StoppedCall) -> Generator[int, int | None, bool]:
        """Inject the failure into a call on a file outside the folder, and return whether that
        worked."""
        failure, self._prepared_inode = self._injection.failure, inode_of(os.stat(call.path()))
        if failure.error:
            if call.verb == "sync":
                self._drop_unsynced(call.path())
            return (yield from _fail(call, failure.error))
        with ExitStack() as changes:
            is_hit = bool(failure.signal) or _shorten(call, self._injection.size // 2, changes)
            yield from super().observe(call)
            if call.result is None:
                yield EXECUTE
        return is_hit and call.result is not None

    def _drop_unsynced(self, path: str) -> None:
        """Zero the data that a failed sync loses, as if the kernel had dropped it from its cache.
        The file keeps its time, which shows `OutsideChanges` that no other process has written."""
        stats = os.stat(path)
        offset = self._unsynced.pop(inode_of(stats), stats.st_size)
        os.truncate(path, min(offset, stats.st_size))
        os.truncate(path, stats.st_size)
        os.utime(path, ns=(stats.st_atime_ns, stats.st_mtime_ns))

    def _needs_space(self, call: StoppedCall) -> bool:
        """Return whether a call fails once the disk is full."""
        if call.verb not in FAIL_ON_A_FULL_DISK:
            return False
        stats = self._outside_file(call)
        return inode_of(stats) == self._prepared_inode if stats else bool(self._predict(call))

    def _is_target(self, call: StoppedCall) -> bool:
        _, wanted, earlier, _ = self._injection
        if self._injection.is_prepared and (stats := self._outside_file(call)):
            is_wanted = (call.verb, self.prepared.name_of(stats)) == wanted
            return is_wanted and self.prepared.counts[wanted] == earlier
        return self._count() == earlier and self._predict(call) == wanted

    def _count(self) -> int:
        """Return the number of recorded operations that have the same verb and file as the
        injection's target."""
        for operation in self.operations[self._counted :]:
            if call_of(operation, self._stable) == self._injection.call:
                self._earlier += 1
        self._counted = len(self.operations)
        return self._earlier

    def _predict(self, call: StoppedCall) -> Call | None:
        """Return the verb and file name of the operation that a system call is about to make.
        Return None unless it is an operation in the tested folder that can need disk space."""
        verb = call.verb
        if verb in ("write", "clone", "allocate", "sync"):
            node = self._node_at(call.path()) if call.has("fd") else 0
            if not node or (verb != "sync" and not self._tree.is_file(node)):
                return None
            if call.name == "syncfs" or (verb == "write" and not sum(call.lengths())):
                return None
            return verb, name_of(self._path(node), self._stable)
        if verb == "open" and call.number("flags", os.O_CREAT) & os.O_CREAT:
            verb = "create"
        if verb not in ("create", "mkdir", "rename"):
            return None
        path = real_name(call.path("new_" if verb == "rename" else ""))
        if not is_within(parent := os.path.dirname(path), self.folder) or not os.path.isdir(parent):
            return None
        if verb == "rename" and not os.path.lexists(call.path()):
            return None
        if os.path.lexists(path) and (verb != "rename" or call.number("flags") & RENAME_NOREPLACE):
            return None  # it fails anyway, or only opens the file
        return verb, name_of(self._relative(path), self._stable)


def _fail(call: StoppedCall, error: int) -> Generator[int, int | None, bool]:
    """Make a system call fail with `error`, and return whether its thread is still alive
    afterwards.

    One argument is made invalid so that the kernel refuses the call, and then the error code is
    replaced. Skipping the call instead would need a different register on each architecture.
    """
    invalid = next(filter(call.has, ("path", "fd", "address")))
    with call.replacing(invalid, -1):
        result = yield EXECUTE
    call.set_result(-error)
    return result is not None


def _shorten(call: StoppedCall, size: int, changes: ExitStack) -> bool:
    """Change a write's arguments so that it writes only about `size` bytes, and return whether that
    makes it shorter. The arguments are restored when `changes` closes."""
    needs_alignment = hasattr(os, "O_DIRECT") and call.position_and_flags()[1] & os.O_DIRECT
    if size > PAGE_BYTES or needs_alignment:
        size -= size % PAGE_BYTES
    if not 0 < size < sum(lengths := call.lengths()):
        return False
    if call.has("count"):
        changes.enter_context(call.replacing("count", size))
        return True
    last = 0
    while size > lengths[last]:
        size, last = size - lengths[last], last + 1
    memory = changes.enter_context(open(f"{call.proc}/mem", "r+b", buffering=0)).fileno()
    address = call.number("vectors") + last * VECTOR.size + 8
    os.pwrite(memory, struct.pack("Q", size), address)
    changes.callback(os.pwrite, memory, struct.pack("Q", lengths[last]), address)
    changes.enter_context(call.replacing("vector_count", last + 1))
    return True
