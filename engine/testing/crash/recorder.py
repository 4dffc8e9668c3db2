"""Records what a traced program does to a folder.

The arguments of a system call are used only to find the file that it affects. The recorder then
looks at that file and records what has really changed. So failed calls, short writes and a thread
that dies in a call need no special rules.
"""

from __future__ import annotations

import errno
import os
import signal
import stat
from collections import Counter

from engine.testing.chaos.power_loss.journal import CUT, LINK, MKDIR, RENAME, RMDIR, SYNC, WRITE
from engine.testing.chaos.power_loss.sectors import PAGE_BYTES
from engine.testing.crash.async_io import AsyncRequests
from engine.testing.crash.contents import Contents
from engine.testing.crash.folders import attributes_of, contents_of, inode_of, is_within, read_tree
from engine.testing.crash.isolation import MountBorder, real_name
from engine.testing.crash.mappings import has_writers, mapped_files
from engine.testing.crash.prepared_files import FILLING_VERBS, PreparedFiles
from engine.testing.crash.sources import PrintedOutput, Stacks
from engine.testing.crash.system_calls import CALLS, PROT_WRITE, RENAME_EXCHANGE
from engine.testing.crash.tracer import EXECUTE, EXECUTE_BESIDE_OTHERS, Observation, StoppedCall
from engine.testing.crash.tree import (
    ATTRIBUTES,
    BYTES_MAX,
    NEW,
    ROOT,
    FileOperation,
    Step,
    Tree,
    Undecided,
    differences,
)

OPERATIONS_MAX = 200_000
SMALL_MAPPINGS_BYTES = 1 << 18
"""If the memory-mapped files are at most this large in total, they are scanned for changes before
every traced system call."""
UNRECORDED_VERBS = {"connect", "ipc", "lock", "look", "own", "trace"}
NAME_VERBS = ("rename", "link", "create", "mkdir", "remove")
MS_SYNC, FALLOC_KEEP_SIZE = 4, 1


def _stat(path: str, *, follow: bool = True) -> os.stat_result | None:
    try:
        return os.stat(path, follow_symlinks=follow)
    except OSError:
        return None


class Recorder(MountBorder):
    """Observer of a traced program that records its operations on `folder`.

    `folder` is a real path, and `tree` has its contents at the start. One recorder can be used for
    several runs. It installs a SIGIO handler in its process. All methods raise Undecided if the
    recording cannot be right.

    Without `output`, writes through large memory mappings are not recorded in order with the
    operations on other files. The recording is then good only for simulating a crash at its end.
    """

    verbs = frozenset(call.verb for call in CALLS.values()) - UNRECORDED_VERBS

    def __init__(
        self,
        folder: str,
        tree: Tree,
        copy: str = "",
        output: PrintedOutput | None = None,
        stacks: Stacks | None = None,
    ) -> None:
        super().__init__(folder, copy)
        self._tree, self._output, self._stacks = tree.copy(), output, stacks
        self.operations: list[FileOperation] = []
        self.prepared = PreparedFiles()
        self.moved_in: list[tuple[str, bool]] = []
        """The outside paths that were to be renamed or linked into the folder, each with whether
        that failed because it is on another file system."""
        self.uses_async_io = False
        """True once the program may have changed or synced a file through io_uring or Linux's AIO,
        which is not recorded."""
        self._async_requests = AsyncRequests()
        self._nodes = {inode_of(os.lstat(f"{folder}/{path}")): node for path, node in tree.walk()}
        self._inodes = {node: inode for inode, node in self._nodes.items()}
        self._links = Counter(node for _, node in tree.walk())
        self._names = {
            node: (parent, name)
            for parent, entries in tree.entries.items()
            for name, node in entries.items()
        }
        self._unsynced: dict[tuple[int, int], int] = {}
        """The first unsynced offset of each written file outside the folder, by inode. It is needed
        if the file is later moved into the folder."""
        self._mapped: dict[int, int] = {}
        """An open descriptor for each file that the program may have mapped for writing, by node
        ID."""
        self._has_read_only_mappings = False
        self._preallocated: set[int] = set()
        self._printed_when_compared = 0, 0
        self._steps: list[Step] = []
        self._bytes = 0
        signal.signal(signal.SIGIO, lambda *_: None)

    def finish(self) -> list[FileOperation]:
        """Check that replaying the recording gives the folder's real contents after a run, and
        return all operations."""
        self._compare_mappings()
        found = read_tree(self.folder, 3 * BYTES_MAX).state()
        for path, phrase in differences(self._tree.state(), found).items():
            raise self._mismatch(f"{path or '.'} {phrase}")
        return self.operations

    def sync_all(self) -> None:
        """Record that everything written so far has reached the disk, as after `syncfs`. It may be
        called between runs, in `idle`, and before an observation."""
        self._compare_mappings()
        self._unsynced.clear()
        self._add((SYNC, 0, None))
        self._commit("sync all of", ROOT, self._printed())

    def before_program(self, pid: int) -> None:
        if self._output:
            self._output.set_buffering(pid, self.folder)

    def idle(self) -> None:
        self._printed()

    def is_independent(self, call: StoppedCall) -> bool:
        stats = _stat(call.path()) if call.verb == "write" else None
        return stats is not None and not stat.S_ISREG(stats.st_mode)

    def observe(self, call: StoppedCall) -> Observation:
        if call.verb == "async" and not self.uses_async_io:
            self.uses_async_io = self._async_requests.may_change_files(call)
        if call.verb in ("signal", "async"):
            return
        if call.verb == "protect":
            self._watch_unprotected(call)
            return
        if self._output and (outside := self._outside_file(call)):
            self.prepared.add(call, outside)
        first = len(self.operations)
        self._compare_mappings_before(call)
        before_call = len(self.operations)
        if call.verb in NAME_VERBS:
            yield from self._change_names(call, call.verb, call.path())
        elif call.verb == "sync":
            yield from self._sync(call)
        elif stats := _stat(path := call.path()):
            yield from self._change_node(call, path, stats)
        elif call.verb == "open" and call.number("flags", os.O_CREAT) & os.O_CREAT:
            path = os.path.realpath(path) if os.path.islink(path) else path
            yield from self._change_names(call, "create", path)
        if self._stacks and (end := len(self.operations)) > before_call:
            source = yield from self._stacks.source_of(call)
            for index in range(first, end):
                self.operations[index] = self.operations[index]._replace(source=source)

    def _outside_file(self, call: StoppedCall) -> os.stat_result | None:
        """Return the status of the file outside the folder that a call fills or syncs, if any."""
        if call.verb in FILLING_VERBS and call.has("fd") and call.name != "syncfs":
            stats = _stat(call.path())
            if stats and stat.S_ISREG(stats.st_mode) and inode_of(stats) not in self._nodes:
                return stats
        return None

    # --- contents --------------------------------------------------------------------------------

    def _change_node(self, call: StoppedCall, path: str, stats: os.stat_result) -> Observation:
        node, verb = self._nodes.get(inode_of(stats), 0), call.verb
        if verb in ("chmod", "chown", "touch"):
            if node:
                printed, real_path = self._printed(), os.path.realpath(path)
                yield EXECUTE
                after = _stat(path) or _stat(real_path) or stats
                if attributes_of(after) != attributes_of(stats):
                    self._add((ATTRIBUTES, node, attributes_of(after)))
                self._commit(verb, node, printed)
            return
        is_plain_open = verb == "open" and not call.number("flags", os.O_TRUNC) & os.O_TRUNC
        if is_plain_open or not stat.S_ISREG(stats.st_mode):
            return
        if verb == "map" and call.position_and_flags()[1] & os.O_ACCMODE != os.O_RDWR:
            return
        offset, syncs = call.write_target(stats.st_size) if verb == "write" else (0, False)
        if not node:
            inode = inode_of(stats)
            if syncs:
                self._unsynced.pop(inode, None)
            elif verb in ("write", "map", "clone"):
                self._unsynced[inode] = min(offset, self._unsynced.get(inode, offset))
            return
        if stats.st_size != len(self._tree.contents[node]):
            raise self._mismatch(f"{self._path(node)} has another size")
        if verb == "map":
            if call.number("protection") & PROT_WRITE:
                self._watch(node, path)
            else:
                self._has_read_only_mappings = True
            return
        fd, printed = os.open(path, os.O_RDONLY), self._printed()
        try:
            result = yield EXECUTE_BESIDE_OTHERS if call.name == "splice" else EXECUTE
            punches = verb == "allocate" and call.number("flags") & ~FALLOC_KEEP_SIZE
            if verb == "allocate":
                self._preallocated.add(node)
            if result is None or punches or verb == "clone":
                self._compare(node, fd)
            elif verb != "write":
                self._resize(node, os.fstat(fd).st_size)
            elif result > 0:
                self._write(node, offset, Contents.read(fd, offset, offset + result, BYTES_MAX))
            if self._steps:
                self._add((ATTRIBUTES, node, attributes_of(os.fstat(fd))))
        finally:
            os.close(fd)
        self._commit("truncate" if verb == "open" else verb, node, printed)
        if syncs and (result or 0) > 0:
            self._add((SYNC, node, (offset, result)))
            self._commit("sync", node, self._printed())

    def _write(self, node: int, offset: int, data: Contents) -> None:
        self._count_bytes(data.stored_bytes)
        self._add((WRITE, node, (offset, data)))

    def _resize(self, node: int, size: int) -> None:
        if size != len(self._tree.contents[node]):
            self._add((CUT, node, size))

    def _compare(self, node: int, fd: int, part: tuple[int, int] | None = None) -> None:
        """Record as writes the pages in which a file differs from its recorded contents. `part`
        limits this to a range (offset, length)."""
        size = os.fstat(fd).st_size
        if size < len(self._tree.contents[node]):
            self._resize(node, size)
        start, length = part or (0, size)
        end = min(size, start + length + -length % PAGE_BYTES)
        for offset, page in self._tree.contents[node].changed_pages(fd, start, end):
            self._write(node, offset, page)
        self._resize(node, size)
        if node in self._preallocated and hasattr(os, "posix_fadvise"):
            # The unused end counts as a hole only while it is not cached.
            used = max(self._tree.contents[node].pages, default=0) + PAGE_BYTES
            os.posix_fadvise(fd, used, 0, os.POSIX_FADV_DONTNEED)

    def _sync(self, call: StoppedCall) -> Observation:
        inode = None
        path, part = _file_part(call)
        if call.name != "sync":
            if not (stats := _stat(path)):
                return
            if call.name != "syncfs":
                inode = inode_of(stats)
            elif stats.st_dev != os.stat(self.folder).st_dev:
                return
        if (yield EXECUTE) != 0:
            return
        if inode is None:
            self.sync_all()
        elif node := self._nodes.get(inode):
            self._add((SYNC, node, part))
            self._commit("sync", node, self._printed())
        else:
            self._unsynced.pop(inode, None)

    # --- mappings --------------------------------------------------------------------------------

    def _watch(self, node: int, path: str) -> None:
        if not self._mapped:
            self._printed_when_compared = self._printed()
        if node not in self._mapped:
            self._mapped[node] = os.open(path, os.O_RDONLY)

    def _watch_unprotected(self, call: StoppedCall) -> None:
        """Start scanning the files for changes whose memory mappings an `mprotect` call makes
        writable."""
        if self._has_read_only_mappings:
            for path, _ in mapped_files(call):
                if node := self._node_at(path):
                    self._watch(node, path)

    def _compare_mappings_before(self, call: StoppedCall) -> None:
        """Record what the program has stored into memory-mapped files before this call. Large
        mappings are scanned only if their order relative to the call matters."""
        if sum(len(self._tree.contents[node]) for node in self._mapped) <= SMALL_MAPPINGS_BYTES:
            self._compare_mappings()
        elif self._output:
            if self._is_ordered_with_stores(call):
                self._compare_mappings()
        else:
            path, part = _file_part(call)
            if (node := self._node_at(path)) in self._mapped:
                self._compare(node, self._mapped[node], part)
            for one in [one for one, fd in self._mapped.items() if not has_writers(fd)]:
                self._compare_mapping(one)
            self._commit_stores()

    def _is_ordered_with_stores(self, call: StoppedCall) -> bool:
        """Return whether the program's writes into memory-mapped files must be recorded before this
        system call. They must if the call may change or sync the folder, may print, or follows new
        output."""
        if call.verb != "write" or self._printed() != self._printed_when_compared:
            return True
        stats = _stat(call.path())
        return stats is None or stat.S_ISFIFO(stats.st_mode) or inode_of(stats) in self._nodes

    def _compare_mappings(self) -> None:
        """Scan all memory-mapped files for changes since the last scan, and record the changes as
        one operation."""
        if not self._mapped:
            return
        printed = self._printed()
        for node in list(self._mapped):
            self._compare_mapping(node)
        self._commit_stores()
        self._printed_when_compared = printed

    def _compare_mapping(self, node: int) -> None:
        may_change = has_writers(self._mapped[node])
        self._compare(node, self._mapped[node])
        if not may_change:
            os.close(self._mapped.pop(node))

    def _commit_stores(self) -> None:
        if self._steps:
            self._commit("store into", self._steps[0][1], self._printed_when_compared)

    # --- names -----------------------------------------------------------------------------------

    def _change_names(self, call: StoppedCall, verb: str, path: str) -> Observation:
        paths = [real_name(path)]
        if verb in ("rename", "link"):
            paths.append(real_name(call.path("new_")))
        if verb in ("rename", "remove") and self._ends_folder(paths, call.number("flags")):
            raise Undecided(
                f"the program removes or replaces {self.folder} itself: test the folder above it"
            )
        places = []
        for one in dict.fromkeys(paths):
            parent, name = os.path.split(one)
            if (folder := self._node_at(parent)) in self._tree.entries:
                old, stats = self._tree.entries[folder].get(name, 0), _stat(one, follow=False)
                if old != (self._nodes.get(inode_of(stats)) if stats else 0):
                    raise self._mismatch(f"{self._relative(one)} was created or removed")
                places.append((folder, name, old, one))
        if not places:
            return
        printed = self._printed()
        result = yield from self.execute(call)
        is_from_outside = not is_within(paths[0], self.folder) and is_within(paths[-1], self.folder)
        if is_from_outside and result in (0, -errno.EXDEV):
            self.moved_in.append((paths[0], bool(result)))
        bindings = [
            (folder, name, old, new)
            for folder, name, old, one in places
            if (new := self._adopt(one, (folder, name))) != old
        ]
        if not bindings:
            return
        self._links.update(new for *_, new in bindings)
        for _, _, old, _ in bindings:
            if old:
                self._forget(old)
        node, kind = bindings[-1][3] or bindings[-1][2], RENAME if len(bindings) == 2 else LINK
        if kind == LINK and node in self._tree.entries:
            kind = MKDIR if bindings[0][3] else RMDIR
        self._add((kind, node, bindings))
        self._commit(verb, node, printed, *map(self._relative, paths))

    def _ends_folder(self, paths: list[str], flags: int) -> bool:
        """Return whether a call would move, replace or remove the recorded folder itself."""
        if len(paths) == 2 and is_within(self.folder, paths[0]):
            return True
        can_replace = not flags and not self._tree.entries[ROOT] and os.path.isdir(paths[0])
        return paths[-1] == self.folder and (can_replace or flags == RENAME_EXCHANGE)

    def _adopt(self, path: str, name: tuple[int, str]) -> int:
        """Return the node ID of the file or folder at a path, or 0 if there is none. If it is new
        to the recorded folder, add it to the tree first."""
        if not (stats := _stat(path, follow=False)):
            return 0
        if (inode := inode_of(stats)) not in self._nodes:
            node = self._nodes[inode] = len(self._tree.attributes) + 1
            self._inodes[node] = inode
            self._add((ATTRIBUTES, node, attributes_of(stats)))
            if stat.S_ISDIR(stats.st_mode):
                names = sorted(os.listdir(path))
                entries = {one: self._adopt(f"{path}/{one}", (node, one)) for one in names}
                self._links.update(entries.values())
                self._add((NEW, node, entries))
            else:
                data = contents_of(path, stats, BYTES_MAX)
                self._count_bytes(data.stored_bytes)
                self.prepared.enter(inode, len(self.operations) + 1)
                synced = self._unsynced.pop(inode, len(data))
                synced = synced if self._tree.is_file(node) else len(data)
                self._add((NEW, node, data[:synced]))
                for offset, run in data[synced:].runs():
                    self._add((WRITE, node, (synced + offset, Contents.of(run))))
                self._resize(node, len(data))
        self._names[self._nodes[inode]] = name
        return self._nodes[inode]

    def _forget(self, node: int) -> None:
        """Decrement the link count of a node. At zero, forget its inode, which a new file may
        reuse."""
        self._links[node] -= 1
        if not self._links[node]:
            del self._nodes[self._inodes.pop(node)]
            for child in self._tree.entries.get(node, {}).values():  # it was moved out
                self._forget(child)

    # --- the recording ---------------------------------------------------------------------------

    def _add(self, step: Step) -> None:
        self._tree.apply(step)
        self._steps.append(step)

    def _commit(
        self, verb: str, node: int, printed: tuple[int, int], path: str = "", new_path: str = ""
    ) -> None:
        """Add one file operation to the recording. It consists of all changes to the folder that
        were observed since the previous operation. Do nothing if there were none."""
        if not self._steps:
            return
        if len(self.operations) == OPERATIONS_MAX:
            raise Undecided(
                f"the program made over {OPERATIONS_MAX:,} operations: give it less work"
            )
        steps, self._steps, path = self._steps, [], path or self._path(node)
        self.operations.append(FileOperation(verb, node, path, new_path, steps, printed))

    def _count_bytes(self, size: int) -> None:
        self._bytes += size
        if self._bytes > BYTES_MAX:
            raise Undecided(f"the program wrote more than {BYTES_MAX >> 30} GiB: give it less work")

    def _printed(self) -> tuple[int, int]:
        return self._output.read() if self._output else (0, 0)

    def _node_at(self, path: str) -> int:
        return self._nodes.get(inode_of(stats), 0) if (stats := _stat(path)) else 0

    def _path(self, node: int) -> str:
        """Return the latest path of a file or folder, relative to the recorded folder."""
        names: dict[int, str] = {}
        while node != ROOT and node not in names:
            names[node], node = self._names[node][::-1]
        return "/".join(reversed(names.values()))

    def _relative(self, path: str) -> str:
        is_unnamed = path.startswith("/proc/")
        return "an unnamed file" if is_unnamed else path.removeprefix(f"{self.folder}/")

    def _mismatch(self, difference: str) -> Undecided:
        reason = "it was changed in a way that is not recorded, or by a process that is not traced"
        if self.uses_async_io:
            reason = "the program uses io_uring or Linux's AIO, so switch that off for the test"
        return Undecided(f"the folder differs from the recording ({difference}): {reason}")


def _file_part(call: StoppedCall) -> tuple[str, tuple[int, int] | None]:
    """Return the path of the file that a call refers to, and for `msync` the (offset, length) in
    that file. The path is "" for an `msync` that lacks MS_SYNC or covers no shared mapping."""
    if call.name != "msync":
        return call.path(), None
    if call.number("flags") & MS_SYNC:
        for path, offset in mapped_files(call):
            return path, (offset, call.number("length"))
    return "", None
