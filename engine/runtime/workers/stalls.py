"""Detection of forked processes that wait for a thread which only their parent has, on Linux.

Such a wait cannot always be told from a slow one. So the less can end it, the sooner it counts.
"""

from __future__ import annotations

import math
import select
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic

from engine.record import Record
from engine.runtime.system import read_activity, thread_states

INTERVAL_SECONDS = 0.5
DEADLOCK_SECONDS = 1.0
"""Limit for a process in which every thread waits for a lock, without a timeout."""
POLLING_SECONDS = 30.0
"""Limit for a process that only waits for locks with timeouts, or sleeps again and again."""
WAITING_SECONDS = 600.0
"""Limit for any other process that does nothing, such as one that reads a pipe or a socket."""
_IDLE_SHARE = 0.05
"""The share of a core below which a process and its descendants count as doing nothing."""
_FUTEX_PRIVATE = 0x80
_LOCK, _TIMED_LOCK, _SLEEP, _OTHER = range(4)


class _Sample(Record):
    position: object
    cpu_ns: int
    used: float
    """The fraction of its limit that the process has been idle for."""


class StallWatch:
    """Finds the processes that neither compute nor make progress for too long."""

    def __init__(self) -> None:
        self._samples: dict[int, _Sample] = {}
        self._due_at = monotonic() + INTERVAL_SECONDS

    def has_stalled(self, positions: dict[int, object]) -> bool:
        """Return whether one of the processes has stalled. Call this at least once in each
        interval; calls are counted instead of time, which also passes in a suspended job.

        `positions` has the pid of each process that has work, with a value that changes whenever
        the process makes progress.
        """
        if monotonic() < self._due_at:
            return False
        self._due_at = monotonic() + INTERVAL_SECONDS
        self._samples = {pid: self._sample(pid, position) for pid, position in positions.items()}
        return any(sample.used >= 1 for sample in self._samples.values())

    def _sample(self, pid: int, position: object) -> _Sample:
        before = self._samples.get(pid)
        if before is None or before.position != position:
            return _Sample(position, 0, 0.0)
        states = {path[-1]: state for path, state in thread_states(pid).items()}
        threads = [thread for thread in states if _read(thread, "comm") != "heartbeat\n"]
        cpu_ns = sum(activity[1] for activity in map(read_activity, threads) if activity)
        is_idle = abs(cpu_ns - before.cpu_ns) < _IDLE_SHARE * INTERVAL_SECONDS * 1e9
        if not is_idle or {states[thread] for thread in threads} != {b"S"}:
            return _Sample(position, cpu_ns, before.used if is_idle else 0.0)
        waits = set(map(_wait_of, threads))
        if waits == {_LOCK}:
            limit = DEADLOCK_SECONDS
        elif _OTHER not in waits and (_SLEEP not in waits or cpu_ns != before.cpu_ns):
            limit = POLLING_SECONDS
        else:
            limit = WAITING_SECONDS
        return _Sample(position, cpu_ns, before.used + INTERVAL_SECONDS / limit)


class Stalled(Exception):
    """A process has stalled."""


def wait_for_process(pid: int | None, sources: Iterable[int], timeout: float | None) -> set[int]:
    """Wait for descriptors to become readable, and return those that are; none after `timeout`
    seconds. If a `pid` is given, raise Stalled if that process stalls first."""
    poll, watch, deadline = select.poll(), StallWatch(), monotonic() + (timeout or math.inf)
    for descriptor in sources:
        poll.register(descriptor, select.POLLIN)
    step_ms = 1000 * min(INTERVAL_SECONDS, timeout or math.inf)
    while not (ready := poll.poll(step_ms)) and monotonic() < deadline:
        if pid is not None and watch.has_stalled({pid: None}):
            raise Stalled
    return {descriptor for descriptor, _ in ready}


def _wait_of(thread: int) -> int:
    """Return what a sleeping thread waits for. A lock that other processes share counts as
    `_OTHER`."""
    function, call = _read(thread, "wchan"), _read(thread, "syscall").split()
    if "futex" in function and len(call) > 4 and int(call[2], 16) & _FUTEX_PRIVATE:
        return _TIMED_LOCK if int(call[4], 16) else _LOCK
    return _SLEEP if "nanosleep" in function else _OTHER


def _read(thread: int, name: str) -> str:
    with suppress(OSError), open(f"/proc/{thread}/{name}", errors="replace") as file:
        return file.read()
    return ""
