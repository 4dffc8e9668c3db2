"""The other threads of this process, which a forked child would lack, on Linux.

A forked child has only the thread that called `fork`. In the child, code that hands work to another
thread waits forever, and so does code that needs a lock which another thread held.
"""

from __future__ import annotations

import os
import sys
from _thread import get_native_id
from collections.abc import Iterator
from types import FrameType
from typing import Any

from engine.record import Record
from engine.runtime.workers.memory_map import MemoryMap
from engine.runtime.workers.thread_pools import end_openblas_threads, end_openmp_threads, find_pools
from engine.waiting import wait_until

_FORKING_LIBRARIES = (
    *("libarrow.so", "libopenblas", "libscipy_openblas", "libomp", "libiomp", "numexpr"),
    *("pypocketfft", "pyduccfft", "jemalloc_bg_thd", "fsync_thread.", "ZMQbg/", "zmq"),
    *("IPython", "ipykernel", "loguru", "tqdm"),
)
"""Libraries that work in a forked child, which starts their threads again or does without them.
Each is the beginning of the name of a package, a file or a thread."""
_SYSTEM_LIBRARIES = ("libc.", "libc-", "libpthread", "libstdc++", "libgcc", "ld-", "[vdso]")
_STANDARD_LIBRARY = (os.path.dirname(os.__file__), "<frozen")
BUSY_SECONDS = 2.0
"""Longest wait for other threads to reach a state in which they can be examined, or a fork is safe.
Thread pools spin for a while after their last work."""
_STACK_BYTES = 64 << 10
_EXITING = 0x4
"""The kernel's flag PF_EXITING."""


class MissingThread(Record):
    """A thread that a forked child lacks."""

    description: str
    """For messages, such as "the thread polars-0 of _polars_runtime"."""
    owner: str = ""
    """The folder or file in `site-packages` whose code the thread runs, or ""."""
    thread: Any = None
    """The `threading.Thread`, if it has one."""

    def belongs_to(self, package: str) -> bool:
        """Return whether the thread is one of this package, whose compiled part may lie beside it,
        as in `_duckdb.so` or `numpy.libs`."""
        return f"{self.owner.lstrip('_').replace('.', '_')}_".startswith(f"{package}_")


_BUSY = MissingThread("a busy thread of a library")


def can_list_threads() -> bool:
    """Return whether /proc lists this process's threads, which is needed to check whether a fork is
    safe."""
    return os.path.isdir("/proc/self/task")


def missing_threads() -> list[MissingThread]:
    """Return the threads that code in a forked child might wait for in vain."""
    others = {*map(int, os.listdir("/proc/self/task"))} - {get_native_id()}
    of_python = [thread for thread in python_threads() if thread.native_id in others]
    others -= {thread.native_id for thread in of_python}
    missing = [one for one in map(_python_thread, of_python) if one]
    memory = MemoryMap()
    find_pools(memory)
    end_openmp_threads()
    if not missing and _BUSY in _native_threads(others, memory):
        end_openblas_threads()  # they would spin for 0.1 s
        wait_until(lambda: _BUSY not in _native_threads(others, memory), BUSY_SECONDS, poll=0.002)
    return missing + [one for one in _native_threads(others, memory) if one]


def describe_threads(threads: list[MissingThread]) -> str:
    """Name the first few of these threads, for a message."""
    return " and ".join(list(dict.fromkeys(one.description for one in threads))[:3])


def frames_of(thread: Any) -> Iterator[FrameType]:
    """Yield the call stack of a `threading.Thread`, the innermost frame first."""
    frame = sys._current_frames().get(thread.ident)
    while frame is not None:
        yield frame
        frame = frame.f_back


def python_threads() -> list[Any]:
    """Return the threads that `threading` has started, and the main thread."""
    threading = sys.modules.get("threading")
    known = threading.enumerate() if threading else []
    return [thread for thread in known if type(thread).__name__ != "_DummyThread"]


def _package_of(path: str) -> str:
    return path.partition("-packages/")[2].partition("/")[0]


def _python_thread(thread: Any) -> MissingThread | None:
    """Describe a Python thread, or return None if its library works without it. Its owner is that
    of its outermost function outside the standard library."""
    paths = [frame.f_code.co_filename for frame in frames_of(thread)]
    paths = [path for path in paths if _package_of(path) or not path.startswith(_STANDARD_LIBRARY)]
    owner = _package_of(paths[-1]) if paths else ""
    if owner.startswith(_FORKING_LIBRARIES):
        return None
    return MissingThread(_describe(thread.name, owner), owner, thread)


def _describe(name: str, owner: str) -> str:
    thread = f"the thread {name}" if name else "a thread"
    return f"{thread} of {owner.partition('.')[0]}" if owner else thread


def _native_threads(threads: set[int], memory: MemoryMap) -> Iterator[MissingThread | None]:
    for thread in sorted(threads):
        try:
            yield _native_thread(thread, memory)
        except FileNotFoundError, ProcessLookupError:  # it has ended
            continue
        except OSError:  # the system does not show where threads wait
            yield MissingThread("a thread of a library")


def _native_thread(thread: int, memory: MemoryMap) -> MissingThread | None:
    """Describe a thread of compiled code, or return None if its library works without it. A running
    thread cannot be examined, and gives `_BUSY`."""
    name = _read(thread, "comm")
    fields = _read(thread, "stat").rpartition(")")[2].split()
    state, flags = fields[0], int(fields[6])
    if name.startswith(_FORKING_LIBRARIES) or flags & _EXITING:
        return None
    call = _read(thread, "syscall").split()
    if state != "S" or call == ["running"]:
        return _BUSY
    # Further in, the stack may have addresses that earlier calls have left.
    *_, path = "", *_libraries_in_stack(int(call[-2], 16), memory)
    owner, file = _package_of(path), os.path.basename(path)
    if owner.startswith(_FORKING_LIBRARIES) or file.startswith(_FORKING_LIBRARIES):
        return None
    has_name = name != _read(os.getpid(), "comm")
    return MissingThread(_describe(name if has_name else "", owner or file), owner)


def _libraries_in_stack(stack_pointer: int, memory: MemoryMap) -> Iterator[str]:
    """Yield the paths of the libraries into whose code the stack of a sleeping thread points, that
    of the outermost call last."""
    stack = memory.region_at(stack_pointer)
    if stack is None:
        return
    with open("/proc/self/mem", "rb", buffering=0) as file:
        data = os.pread(file.fileno(), min(_STACK_BYTES, stack.end - stack_pointer), stack_pointer)
    for address in filter(None, memoryview(data).cast("P")):
        region = memory.region_at(address)
        path = region.path if region is not None and region.is_code else ""
        if path and not os.path.basename(path).startswith(_SYSTEM_LIBRARIES):
            yield path


def _read(thread: int, name: str) -> str:
    with open(f"/proc/self/task/{thread}/{name}", "rb") as file:
        return file.read().decode(errors="replace").strip()
