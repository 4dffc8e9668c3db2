"""Detection of forks, for objects that a child process must not use in place of its parent."""

from __future__ import annotations

import os

_generation = 0


def process_identity() -> int:
    """Return a number that differs between this process and each of its ancestors, so that an
    object can detect that it is used after a fork.

    The number combines the pid with a count of forks. The pid detects forks made by C code, which
    run no Python hooks. The count detects a descendant that was given the pid of an ancestor that
    has ended.
    """
    return _generation + os.getpid()


def _count_fork() -> None:
    global _generation
    _generation += 1 << 32


os.register_at_fork(after_in_child=_count_fork)
