"""Processor time and memory of a job's workers, sampled from the operating system.

Only processes of this computer are sampled. The pid that a joined worker reports may be one of
another host or container, and then means an unrelated process here.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Sequence
from time import thread_time
from typing import Any

from engine.runtime.system import read_usage

SAMPLE_SECONDS = 0.5
SAMPLE_SHARE = 0.01
"""Largest fraction of a core that is spent on sampling. To stay below it, a job with many workers
is sampled less often."""
_NOT_RUNNING = {"cpu": None, "resident_bytes": None}


class WorkerUsage:
    """Latest figures of each worker process of a job, also of those that have ended."""

    def __init__(self) -> None:
        self._step = 0
        self._is_local: Callable[[int, int], bool] = lambda node, pid: False
        self._rows: dict[tuple[int, int], dict[str, Any]] = {}
        """The CPU and memory figures of each worker, by (step of the pipeline, number of the
        worker)."""
        self._earlier: dict[int, tuple[float, float]] = {}
        """For each worker: the time and its CPU seconds at an earlier sample, from which its
        current CPU load is computed."""
        self._pids = Counter[int]()
        """For each pid, how many workers of the current job or pipeline step have reported it. A
        pid that several have reported is not sampled, since they must be on different hosts."""
        self._own_seconds = 0.0
        """CPU seconds that this process had used when the step began. They are subtracted if this
        process is itself the worker."""
        self._due_at = 0.0

    def begin_step(self, step: int, is_local: Callable[[int, int], bool]) -> None:
        """Start to sample the workers of a job or of the next pipeline step. `is_local(node, pid)`
        says whether a worker's pid is valid on this computer."""
        self._step, self._is_local = step, is_local
        self._pids.clear()
        self._own_seconds = usage[0] if (usage := read_usage(os.getpid())) else 0.0

    def end_step(self) -> None:
        """Clear the current CPU load and memory of all workers, since they have ended. Their total
        CPU time and peak memory stay."""
        for row in self._rows.values():
            row |= _NOT_RUNNING

    def add(self, now: float, node: int, pid: int) -> None:
        """Add a worker that has joined."""
        row = {"step": self._step, "node": node, "pid": pid, "died": False, **_NOT_RUNNING}
        self._rows[self._step, node] = row | {"cpu_seconds": None, "peak_bytes": None}
        self._earlier.pop(node, None)
        self._pids[pid] += 1
        self._sample_one(now, node)

    def on_death(self, node: int) -> None:
        """Mark a worker as dead. Its total CPU time and peak memory stay as they were last
        sampled."""
        self._rows[self._step, node] |= {"died": True, **_NOT_RUNNING}

    def forget(self, node: int) -> None:
        """Remove a worker of the current step."""
        self._rows.pop((self._step, node), None)
        self._earlier.pop(node, None)

    def is_due(self, now: float) -> bool:
        """Return whether it is time for the next sample."""
        return now >= self._due_at

    def sample(self, now: float, nodes: Sequence[int]) -> None:
        """Read the figures of these workers, which are alive."""
        started_at = thread_time()
        for node in nodes:
            self._rows[self._step, node]["died"] = False  # a joined worker may come back
            self._sample_one(now, node)
        self._due_at = now + max(SAMPLE_SECONDS, (thread_time() - started_at) / SAMPLE_SHARE)

    def _sample_one(self, now: float, node: int) -> None:
        row = self._rows[self._step, node]
        pid = row["pid"]
        # If two workers report the same pid, one is on another host, but it is unknown which.
        is_local = self._pids[pid] == 1 and self._is_local(node, pid)
        if not is_local or (usage := read_usage(pid)) is None:
            row |= _NOT_RUNNING
            return
        seconds, row["resident_bytes"], row["peak_bytes"] = usage
        before_step = self._own_seconds if pid == os.getpid() else 0.0
        row["cpu_seconds"] = round(seconds - before_step, 2)
        then, before = self._earlier.setdefault(node, (now, seconds))
        if now - then >= SAMPLE_SECONDS / 2:  # the system counts in steps of 10 ms
            row["cpu"] = round((seconds - before) / (now - then), 2)
            self._earlier[node] = now, seconds

    def as_json(self) -> list[dict[str, Any]]:
        """Return the figures of all workers, by step and node."""
        return [dict(self._rows[key]) for key in sorted(self._rows)]
