"""Memory of this process: how much it has, and how much more it can get."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager

from engine.record import Record
from engine.runtime.system import UNLIMITED, available_memory, limit_memory, own_memory_figures

_RLIMITS = {resource.RLIMIT_DATA: "VmData:", resource.RLIMIT_AS: "VmSize:"}
"""The rlimits on memory, each mapped to the field of /proc/self/status that it limits."""
THREAD_STACK_BYTES = 1 << 20
MAPPED_BYTES = 1 << 18
"""Size from which malloc gives a block its own mmap, so that freeing the block leaves no hole in
the heap."""
ALLOWANCE_MIN = 64 << 20
"""Bytes that `within_available_memory` lets the process allocate even if less memory is available,
since the machine may have swap space."""
_M_MMAP_THRESHOLD, _M_ARENA_MAX = -3, -8


class ProcessMemory(Record):
    """Memory of this process in bytes: how much it uses, not counting mapped files, and how much
    more it can allocate."""

    used: int
    available: int

    @property
    def total(self) -> int:
        return self.used + self.available


def measure_memory(root: str = "") -> ProcessMemory:
    """Return how much memory this process uses and how much more it can allocate.

    The available amount respects rlimits, cgroups and the machine's memory, less what other
    processes use. Tests pass `root` as a prefix for the paths in /proc and /sys.
    """
    figures = own_memory_figures(root)
    available = min(available_memory(root), _below_rlimits(figures))
    return ProcessMemory(figures.get("RssAnon:", 0), max(0, available))


def _below_rlimits(figures: dict[str, int]) -> int:
    limits = {name: resource.getrlimit(kind)[0] for kind, name in _RLIMITS.items()}
    left = [limit - figures.get(name, 0) for name, limit in limits.items() if limit >= 0]
    return min([UNLIMITED, *left])


@contextmanager
def within_available_memory() -> Iterator[None]:
    """Let allocations in the block raise MemoryError before the kernel would kill the process for
    exceeding the memory of its cgroup or of the machine. Only Linux supports this."""
    before = soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if used := own_memory_figures().get("VmData:"):
        limit = used + max(ALLOWANCE_MIN, available_memory() * 15 // 16)
        limit_memory(resource.RLIMIT_DATA, (limit if soft < 0 else min(limit, soft), hard))
    try:
        yield
    finally:
        limit_memory(resource.RLIMIT_DATA, before)


def economize_under_rlimit() -> None:
    """If memory is limited by an rlimit, give new threads small stacks and one shared malloc heap.

    An rlimit also counts memory that is only reserved. By default glibc reserves 8 MiB of stack and
    64 MiB of heap for each thread, and one thread does not reuse what another has freed.
    """
    if _below_rlimits({}) == UNLIMITED:
        return
    try:
        import ctypes

        libc, attributes = ctypes.CDLL(None), (ctypes.c_uint64 * 16)()
        libc.pthread_attr_init(attributes)
        libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(THREAD_STACK_BYTES))
        libc.pthread_setattr_default_np(attributes)
        libc.mallopt(_M_ARENA_MAX, 1)
        libc.mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES)
    except ImportError, OSError, AttributeError:
        pass  # a Python without ctypes, or another C library
