"""Simulated power loss for real processes: writes without a sync are lost when a process is killed.

    with PowerLoss(folder, seed=7) as power:
        program = Popen(command, env={**os.environ, **power.environment()})
        ...
        program.kill()
        program.wait()
        loss = power.apply()      # the folder now has what a disk might have after a power loss

SIGKILL leaves the system's cache as it is, and so hides every forgotten sync. Here a library
(`ext/power_loss/power_loss.c`) is preloaded into the process and its children. Before each change
below the folder it saves the old data in a journal that outlives the process, and `apply` undoes
changes (`engine.testing.chaos.power_loss.rollback` decides which). The same library simulates a bad
disk, at any time and for all processes at once: `delay_syncs`, `fail_sync`, `fail_writes`,
`fail_stderr`, `shorten_writes`, until `heal`.

Needs 64-bit Linux with glibc: elsewhere the library is not built, and `PowerLoss` raises
`LibraryMissing`. Statically linked programs do not load it. Operations that it cannot undo (shared
writable mappings, O_DIRECT, symbolic links, renames out of the folder …) end the program with an
error message, which `apply` repeats.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import importlib.util
import mmap
import os
import shutil
import struct
import sys
import tempfile
from contextlib import ExitStack
from random import Random

from engine.closeable import Closeable
from engine.errors import EngineError, RefusedError, UsageError
from engine.record import Record
from engine.testing.chaos.power_loss.journal import HEADER_BYTES
from engine.testing.chaos.power_loss.rollback import LOSS_MODES, Loss, Rollback
from engine.waiting import Deadline

__all__ = ["LibraryMissing", "Loss", "PowerLoss"]

MAGIC = 0x31524557504E45
DELETED_FILES_OFFSET, FOLDERS_OFFSET, REFUSAL_OFFSET = 512, 1536, 5632
"""Offsets of three NUL-terminated texts in the journal's header: the folder for deleted files, the
recorded folders, and the message about an unsupported operation."""
SYNC_TARGETS = {"": 0, "files": 1, "folders": 2}
MEMORY_FILESYSTEMS = {0x01021994: "tmpfs", 0x858458F6: "ramfs"}
JOURNAL_LIMIT: int = 1 << 30
EXIT_SECONDS = 20.0
"""Time limit for the children of a killed process to exit too."""


class LibraryMissing(EngineError):
    """The fault-injection library is not part of this installation."""


class InjectedFaults(Record):
    """Number of times each fault has occurred since the beginning."""

    slow_syncs: int
    failed_syncs: int
    failed_writes: int
    short_writes: int
    failed_lines: int = 0
    """Number of failed writes to stderr."""


HEADER_FIELDS = [
    "magic",
    "capacity",
    "tail",
    "last",
    "attached",
    "ready",
    "device",
    "folder_spoiled",
    "refused",
    "delay_ns",
    "sync_skip",
    "sync_fail",
    "sync_only",
    "sync_errno",
    "write_left",
    "write_errno",
    "write_growth",
    "shorten",
    "mappings",
    "stderr_errno",
    *InjectedFaults._fields,
]
"""The 64-bit fields at the start of the header, in the order of `ext/power_loss/power_loss.h`."""


class PowerLoss(Closeable):
    """Records the changes that processes make below a folder, so that `apply` can undo unsynced
    ones.

    The folder must be on a disk. `also` names more folders of the same file system to record.
    `limit` is the maximum size of the journal between two power losses; memory is used only as the
    journal grows. With `mappings`, programs may map files for writing: a mapping counts as a write
    of the whole file, which no sync makes durable. Equal seeds and journals give equal losses. Not
    thread-safe.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        seed: int = 0,
        *,
        also: tuple[str, ...] = (),
        limit: int = JOURNAL_LIMIT,
        mappings: bool = False,
    ) -> None:
        """Create an empty journal. Raises UsageError if a folder is not on a disk, and
        LibraryMissing if the library to preload was not built."""
        self._library = find_library()
        self.folders = tuple(os.path.realpath(path) for path in (os.fspath(folder), *also))
        for path in self.folders:
            check_folder(path, self.folders[0])
        self._limit = max(limit, 2 * HEADER_BYTES)
        self._rng = Random(f"power {seed}")
        with ExitStack() as resources:
            parent = os.path.dirname(self.folders[0])
            self._deleted_files = tempfile.mkdtemp(prefix=".power-", dir=parent)
            resources.callback(shutil.rmtree, self._deleted_files, ignore_errors=True)
            if os.stat(self._deleted_files).st_dev != os.stat(self.folders[0]).st_dev:
                raise UsageError(f"{self.folders[0]} is a mount point: record a folder in it.")
            self._fd, self.journal = tempfile.mkstemp(".power", dir=_journal_folder(self._limit))
            resources.callback(os.unlink, self.journal)
            resources.callback(os.close, self._fd)
            os.ftruncate(self._fd, self._limit)
            self._memory = resources.enter_context(mmap.mmap(self._fd, HEADER_BYTES))
            self._write_header()
            self._set(mappings=mappings)
            self.heal()
            self._resources = resources.pop_all()

    def environment(self) -> dict[str, str]:
        """Return the additional environment variables for a recorded process."""
        preloaded = os.environ.get("LD_PRELOAD", "")
        libraries = f"{self._library} {preloaded}".rstrip()
        return {"LD_PRELOAD": libraries, "ENGINE_POWER": self.journal}

    # --- power loss ------------------------------------------------------------------------------

    def apply(self, mode: str = "") -> Loss:
        """Undo changes of the dead processes that were not synced; what remains is durable.

        `mode` is `all`, `prefix` or `torn` (see `engine.testing.chaos.power_loss.rollback.Loss`),
        and is random if empty. Raises RefusedError if a process still runs, EngineError if no
        process has loaded the library, or if one did something that cannot be undone.
        """
        if mode and mode not in LOSS_MODES:
            raise UsageError(f"Unknown mode {mode!r} of a power loss: use {', '.join(LOSS_MODES)}.")
        mode = mode or self._rng.choice(LOSS_MODES)
        self._await_exits()
        if self._get("refused"):
            reason = os.fsdecode(self._memory[REFUSAL_OFFSET:].partition(b"\0")[0]).strip()
            raise EngineError(f"A process was ended for an unsupported operation: {reason}")
        if not self._get("attached"):
            raise EngineError(
                "No process has loaded the library since the last loss: start it with "
                "`environment()`, and not a program that is linked statically."
            )
        end, rng = self._get("tail"), Random(self._rng.getrandbits(64))
        with (
            mmap.mmap(self._fd, end, access=mmap.ACCESS_READ) as memory,
            memoryview(memory) as journal,
            Rollback(journal, self.folders, self._deleted_files, rng) as rollback,
        ):
            loss = rollback.apply(mode)
        self.mark_durable()
        return loss

    def mark_durable(self) -> None:
        """Treat all changes so far as durable, as after a clean shutdown. Raises RefusedError if a
        recorded process still runs."""
        self._await_exits()
        for name in os.listdir(self._deleted_files):
            os.unlink(os.path.join(self._deleted_files, name))
        os.ftruncate(self._fd, HEADER_BYTES)  # frees the memory
        os.ftruncate(self._fd, self._limit)
        self._set(last=0, attached=0, ready=0, folder_spoiled=0, refused=0, tail=HEADER_BYTES)

    @property
    def process_count(self) -> int:
        """Number of processes whose writes were recorded since the last simulated power loss."""
        return self._get("attached")

    @property
    def journal_bytes(self) -> int:
        """Size of the journal in bytes."""
        return self._get("tail") - HEADER_BYTES

    def _await_exits(self) -> None:
        """Wait until all recorded processes have exited: each holds a lock on the journal while it
        lives."""
        deadline = Deadline(EXIT_SECONDS, poll=0.002)
        fd = os.open(self.journal, os.O_RDWR | os.O_CLOEXEC)
        try:
            while True:
                try:
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return
                except BlockingIOError:
                    if not deadline.wait():
                        raise RefusedError(
                            f"A process that writes to {self.folders[0]} still runs: "
                            "apply a power loss when all have exited."
                        ) from None
        finally:
            os.close(fd)

    # --- disk faults -----------------------------------------------------------------------------

    def delay_syncs(self, milliseconds: float) -> None:
        """Make every sync take this much longer; 0 removes the delay."""
        self._set(delay_ns=round(milliseconds * 1e6))

    def fail_sync(
        self, *, skip: int = 0, times: int = -1, only: str = "", error: int = errno.EIO
    ) -> None:
        """Let `skip` more syncs succeed, and then make `times` syncs fail with `error` (-1: all).

        `only` can be "files" or "folders", to affect only the syncs of those. Later syncs succeed,
        but do not make the data of a failed sync durable.
        """
        if only not in SYNC_TARGETS:
            raise UsageError(f"Unknown kind of syncs {only!r}: use files or folders.")
        self._set(sync_fail=0, sync_only=SYNC_TARGETS[only], sync_errno=error, sync_skip=skip)
        self._set(sync_fail=times)

    def fail_writes(self, after: int = 0, error: int = errno.ENOSPC) -> None:
        """Let writes fail after `after` more bytes; the last successful write may be short.

        With ENOSPC only bytes that make a file longer count, as on a full disk.
        """
        is_full = error in (errno.ENOSPC, errno.EDQUOT)
        self._set(write_left=-1, write_errno=error, write_growth=is_full)
        self._set(write_left=after)

    def shorten_writes(self) -> None:
        """Make every write of two or more bytes a short write, which stores only a part of its
        data."""
        self._set(shorten=self._rng.getrandbits(62) | 1)

    def fail_stderr(self, error: int = errno.ENOSPC) -> None:
        """Let every write to descriptor 2 fail, as if its log file were on the same disk."""
        self._set(stderr_errno=error)

    def heal(self) -> None:
        """End all disk faults. Data whose sync has failed can still be lost in a power loss."""
        self._set(delay_ns=0, sync_fail=0, shorten=0, stderr_errno=0, write_left=-1)

    @property
    def injected(self) -> InjectedFaults:
        return InjectedFaults(*map(self._get, InjectedFaults._fields))

    # --- journal header --------------------------------------------------------------------------

    def _get(self, word: str) -> int:
        value: int = struct.unpack_from("<q", self._memory, 8 * HEADER_FIELDS.index(word))[0]
        return value

    def _set(self, **fields: int) -> None:
        """Set fields in the header of the shared journal file, through which the recorded processes
        learn which disk faults to inject. Each field is written in one step, since these processes
        may be reading it."""
        # `struct.pack_into` would clear a field first, and `write_left` of 0 means a full disk.
        with memoryview(self._memory).cast("q") as words:
            for word, value in fields.items():
                words[HEADER_FIELDS.index(word)] = value

    def _write_header(self) -> None:
        folders = b"\0".join(map(os.fsencode, self.folders))
        for text, offset, end in (
            (os.fsencode(self._deleted_files), DELETED_FILES_OFFSET, FOLDERS_OFFSET),
            (folders, FOLDERS_OFFSET, REFUSAL_OFFSET),
        ):
            if len(text) > end - offset - 2:
                raise UsageError("The names of the recorded folders are too long.")
            self._memory[offset : offset + len(text)] = text
        device = os.stat(self.folders[0]).st_dev
        self._set(capacity=self._limit, tail=HEADER_BYTES, device=device, magic=MAGIC)

    # --- shutdown --------------------------------------------------------------------------------

    def close(self) -> None:
        """Remove the journal and the saved copies of deleted files; a second call does nothing."""
        self._resources.close()


def find_library() -> str:
    """Return the path of the library to preload. Raises LibraryMissing if it was not built."""
    if sys.platform != "linux" or struct.calcsize("P") != 8:
        raise LibraryMissing("Power loss can only be simulated on 64-bit Linux.")
    spec = importlib.util.find_spec("engine.kernels.power_loss")
    if spec is None or spec.origin is None:
        raise LibraryMissing(
            "The fault-injection library engine.kernels.power_loss is not installed: it needs "
            "glibc, and is left out where it does not compile."
        )
    if " " in spec.origin or ":" in spec.origin:
        raise EngineError(
            f"{spec.origin}: a path with a space or colon cannot be preloaded; install engine in "
            "another folder."
        )
    return spec.origin


def check_folder(path: str, first: str) -> None:
    """Raise UsageError unless `path` is a folder on a disk, in the same file system as `first`."""
    if not os.path.isdir(path):
        raise UsageError(f"{path} is not a folder.")
    kind = MEMORY_FILESYSTEMS.get(_filesystem_magic(path))
    if kind is not None:
        raise UsageError(f"{path} is on a {kind}, in memory: use a folder on a disk.")
    if os.stat(path).st_dev != os.stat(first).st_dev:
        raise UsageError(
            f"{path} and {first} are on different file systems: record them separately."
        )


def _filesystem_magic(path: str) -> int:
    """Return the magic number of a file system, the first field of statfs."""
    buffer = (ctypes.c_long * 64)()
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.statfs(os.fsencode(path), ctypes.byref(buffer)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
    return int(buffer[0]) & 0xFFFFFFFF


def _journal_folder(limit: int) -> str:
    """Return the folder for the journal. It is /dev/shm if that has `limit` bytes free, so that the
    journal does not slow the disk, and otherwise the temporary folder."""
    try:
        stats = os.statvfs("/dev/shm")
        if stats.f_bavail * stats.f_frsize >= limit and os.access("/dev/shm", os.W_OK):
            return "/dev/shm"
    except FileNotFoundError:
        pass  # some containers have no /dev/shm
    return tempfile.gettempdir()
