"""Memory of this process: how much it has, and how much more it can get."""

from __future__ import annotations

import resource

from engine.record import Record
from engine.runtime.limits import UNLIMITED, available_memory, own_memory_figures

_RLIMITS = {resource.RLIMIT_DATA: "VmData:", resource.RLIMIT_AS: "VmSize:"}
"""Limits of memory, each with the figure of the process that it applies to."""
_UNLIMITED_STACK_BYTES = 2 << 20
_M_ARENA_MAX = -8


class ProcessMemory(Record):
    """Bytes that the process has in use, without files, and those that it can still allocate."""

    used: int
    available: int

    @property
    def total(self) -> int:
        return self.used + self.available


def measure_memory(root: str = "") -> ProcessMemory:
    """Return the memory of this process under its rlimits, its cgroups and the machine. What other
    processes have taken is not available. `root` precedes every path, for tests."""
    figures = own_memory_figures(root)
    available = min(available_memory(root, with_active_cache=True), _below_rlimits(figures))
    return ProcessMemory(figures.get("RssAnon:", 0), max(0, available))


def _below_rlimits(figures: dict[str, int]) -> int:
    limits = {name: resource.getrlimit(kind)[0] for kind, name in _RLIMITS.items()}
    left = [limit - figures.get(name, 0) for name, limit in limits.items() if limit >= 0]
    return min([UNLIMITED, *left])


def room_after_threads(thread_count: int) -> int:
    """Return the bytes that the rlimits leave once more threads have their stacks, which count in
    full although they are hardly used."""
    stack = resource.getrlimit(resource.RLIMIT_STACK)[0]
    stack = _UNLIMITED_STACK_BYTES if stack < 0 else stack
    return _below_rlimits(own_memory_figures()) - thread_count * stack


def share_heap_under_rlimit() -> None:
    """Let all threads allocate from one heap if an rlimit is set. glibc otherwise reserves 64 MiB
    of addresses for each thread, and never reuses what one has freed for another."""
    if _below_rlimits({}) == UNLIMITED:
        return
    try:
        import ctypes

        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)
    except (ImportError, OSError, AttributeError):
        pass  # a Python without ctypes, or another C library
