"""Detection of programs that cannot be benchmarked at the same time (in a duet), because they share
a file or a port, or need too much memory together.

During each program's warm-up run its open files and ports are sampled, and nearby files are listed
before and after. Both methods can miss a conflict, so `RoundRunner` also gives up duets if one
fails or changes an output.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice, permutations

import psutil

from engine.mapreduce.units import format_bytes
from engine.runtime.system import available_memory, descendants_of, holds_write_lock

LISTED_FILES_MAX = 20_000
MEMORY_SHARE = 0.8
"""Share of the available memory that the compared programs may need together if they are to run at
the same time."""
SAMPLE_SECONDS = 0.005
SAMPLE_SHARE = 0.2


class Footprint:
    """Observer (a `Watch`) that collects the files and ports that one run of a program uses.

    Besides sampling the open files, it looks for changed files in `paths` and the current folder.
    Files below `own_folder`, the benchmark's work folder, are ignored.
    """

    def __init__(self, paths: Iterable[str], own_folder: str) -> None:
        self.used: set[str] = set()
        self.exclusive: set[str] = set()
        """The resources that no other program may use at the same time: the files that the run has
        written or locked, and the ports on which it has listened."""
        self.memory = 0
        self._own_folder = os.path.realpath(own_folder)
        self._paths = [os.path.realpath(path) for path in (*paths, ".")]
        self._before = self._list_files()

    def __call__(self, launcher: psutil.Process) -> float:
        cpu_before = time.thread_time()
        for pid in descendants_of(launcher.pid):
            # psutil raises KeyError for a descriptor with an unusual mode.
            with suppress(psutil.Error, OSError, KeyError):
                self._sample(psutil.Process(pid))
        return max(SAMPLE_SECONDS, (time.thread_time() - cpu_before) / SAMPLE_SHARE)

    def finish(self, memory: int) -> None:
        """Complete the footprint after the run: add the files that have changed, and record
        `memory` as the run's peak memory."""
        self.memory = memory
        for path, _ in self._before.items() ^ self._list_files().items():
            self._add_file(path, is_exclusive=True)
        for path in self._paths:
            self._add_file(path, is_exclusive=False)

    def _sample(self, process: psutil.Process) -> None:
        for file in process.open_files():
            is_written = getattr(file, "mode", "r") != "r"
            self._add_file(file.path, is_written or holds_write_lock(process.pid, file.fd))
        for connection in process.net_connections("tcp"):
            if connection.status == psutil.CONN_LISTEN:
                self._add(f"the port {connection.laddr.port}", is_exclusive=True)

    def _add_file(self, path: str, is_exclusive: bool) -> None:
        if not path.startswith(self._own_folder) and not path.endswith(".pyc"):
            self._add(f"the file {path}", is_exclusive)

    def _add(self, name: str, is_exclusive: bool) -> None:
        self.used.add(name)
        if is_exclusive:
            self.exclusive.add(name)

    def _list_files(self) -> dict[str, tuple[int, int]]:
        """Return the ctime and size of each file below the watched paths. The search is
        breadth-first and stops at `LISTED_FILES_MAX` entries."""
        files, paths = {}, list(self._paths)
        for path in paths:
            with suppress(OSError):
                status = os.lstat(path)
                if stat.S_ISREG(status.st_mode):
                    files[path] = (status.st_ctime_ns, status.st_size)
                elif stat.S_ISDIR(status.st_mode) and path != self._own_folder:
                    with os.scandir(path) as entries:
                        room = max(0, LISTED_FILES_MAX - len(paths))
                        paths += [entry.path for entry in islice(entries, room)]
        return files


def find_conflict(footprints: Mapping[str, Footprint]) -> str:
    """Return why the programs cannot run at the same time, as in "A and B share the port 8000", or
    "" if they can. `footprints` is keyed by program name."""
    for first, second in permutations(footprints, 2):
        if shared := footprints[first].exclusive & footprints[second].used:
            return f"{first} and {second} share {min(shared)}"
    needed, available = sum(one.memory for one in footprints.values()), available_memory()
    if needed > MEMORY_SHARE * available:
        return f"together they need {format_bytes(needed)} of {format_bytes(available)} free memory"
    return ""
