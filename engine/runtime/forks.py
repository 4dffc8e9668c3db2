"""Detection of forks, for objects that a child process must not use in place of its parent."""

from __future__ import annotations

import os

_generation = 0


def process_identity() -> int:
    """Return a number that differs between this process and each of its ancestors.

    The process ID shows a fork by C code, which runs no hooks of Python. The generation shows a
    descendant that got the ID of an ancestor that has ended.
    """
    return _generation + os.getpid()


def _count_fork() -> None:
    global _generation
    _generation += 1 << 32


os.register_at_fork(after_in_child=_count_fork)
