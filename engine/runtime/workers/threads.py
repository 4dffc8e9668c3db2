"""Detection of threads that make it unsafe to fork this process, on Linux.

A forked child has only the thread that called `fork`. In the child, code that hands work to another
thread waits forever, and so does code that needs a lock which another thread held. So every other
thread makes a fork unsafe, except the kinds listed here: they serve only the parent, or their
library starts new threads in the child.
"""

from __future__ import annotations

import os
import sys
from _thread import get_native_id
from collections.abc import Iterator
from typing import Any

from engine.runtime.workers.memory_map import MemoryMap
from engine.runtime.workers.thread_pools import end_openblas_threads, end_openmp_threads, find_pools
from engine.waiting import wait_until

_SAFE_MODULES = ("ipykernel.", "IPython.core.history", "tqdm._monitor", "zmq.utils.garbage")
"""Modules whose Python threads do not make a fork unsafe, because the child does not need them:
those of Jupyter, progress bars and pyzmq's garbage collector."""
_SAFE_NAMES = ("jemalloc_bg_thd", "ZMQbg/")
"""Name prefixes of native threads that do not make a fork unsafe. ZeroMQ's threads serve only its
sockets, which a job may not share with its workers anyway."""
_SAFE_LIBRARIES = ("libarrow.so", "libopenblas", "libscipy_openblas", "fsync_thread.")
"""Libraries whose unnamed threads do not make a fork unsafe, as long as these threads are idle."""
_SYSTEM_LIBRARIES = ("libc.", "libc-", "libpthread", "libstdc++", "libgcc", "ld-", "[vdso]")
_BUSY = "a busy thread of a library"
BUSY_SECONDS = 2.0
"""Time to wait for a running native thread to sleep or end before it counts as making a fork
unsafe. Thread pools spin for a while after their last work."""
_STACK_BYTES = 2048
_EXITING = 0x4
"""The kernel's flag PF_EXITING."""


def can_list_threads() -> bool:
    """Return whether /proc lists this process's threads, which is needed to check whether a fork is
    safe."""
    return os.path.isdir("/proc/self/task")


def missed_thread() -> str:
    """Describe a thread that a forked child might need but would not have, as in "the thread
    polars-0". Return "" if there is none."""
    others = {*map(int, os.listdir("/proc/self/task"))} - {get_native_id()}
    for thread in _python_threads():
        if thread.native_id in others and not _module_of(thread).startswith(_SAFE_MODULES):
            return f"the thread {thread.name}"
        others.discard(thread.native_id)
    memory = MemoryMap()
    find_pools(memory)
    end_openmp_threads()
    if (found := _missed_among(others, memory)) != _BUSY:
        return found
    end_openblas_threads()  # they would spin for 0.1 s
    wait_until(lambda: _missed_among(others, memory) != _BUSY, BUSY_SECONDS, poll=0.002)
    return _missed_among(others, memory)


def _python_threads() -> list[Any]:
    """Return the threads that `threading` has started, and the main thread."""
    threading = sys.modules.get("threading")
    known = threading.enumerate() if threading else []
    return [thread for thread in known if type(thread).__name__ != "_DummyThread"]


def _module_of(thread: Any) -> str:
    """Return the module of the code that a Python thread runs."""
    code = getattr(thread, "_target", None) or type(thread)
    return str(getattr(code, "__module__", ""))


def _missed_among(threads: set[int], memory: MemoryMap) -> str:
    """Describe the first of these native threads that makes a fork unsafe, because the child might
    need it; "" if there is none. A running thread cannot be examined. If only such threads are in
    doubt, return `_BUSY`, so that the caller can try again."""
    result = ""
    for thread in sorted(threads):
        try:
            found = _describe_if_missed(thread, memory)
        except FileNotFoundError, ProcessLookupError:  # it has ended
            continue
        except OSError:  # the system does not show where threads wait
            found = "a thread of a library"
        if found and found != _BUSY:
            return found
        result = result or found
    return result


def _describe_if_missed(thread: int, memory: MemoryMap) -> str:
    name = _read(thread, "comm")
    fields = _read(thread, "stat").rpartition(")")[2].split()
    state, flags = fields[0], int(fields[6])
    if name.startswith(_SAFE_NAMES) or flags & _EXITING:
        return ""
    if name != _read(os.getpid(), "comm"):
        return f"the thread {name}"
    call = _read(thread, "syscall").split()
    if state != "S" or call == ["running"]:
        return _BUSY
    libraries = list(_libraries_in_stack(int(call[-2], 16), memory))
    if any(library.startswith(_SAFE_LIBRARIES) for library in libraries):
        return ""
    return f"a thread of {libraries[0].partition('.')[0] if libraries else 'a library'}"


def _libraries_in_stack(stack_pointer: int, memory: MemoryMap) -> Iterator[str]:
    """Yield the names of the libraries into whose code the stack of a sleeping thread points."""
    stack = memory.region_at(stack_pointer)
    if stack is None:
        return
    with open("/proc/self/mem", "rb", buffering=0) as file:
        data = os.pread(file.fileno(), min(_STACK_BYTES, stack.end - stack_pointer), stack_pointer)
    for address in memoryview(data).cast("P"):
        region = memory.region_at(address)
        if region is not None and region.is_code:
            name = os.path.basename(region.path)
            if not name.startswith(_SYSTEM_LIBRARIES):
                yield name


def _read(thread: int, name: str) -> str:
    with open(f"/proc/self/task/{thread}/{name}", "rb") as file:
        return file.read().decode(errors="replace").strip()
