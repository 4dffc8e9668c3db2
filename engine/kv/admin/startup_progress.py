"""Progress of starting replicas, so that a command can distinguish slow ones from stuck ones.

A healthy replica may load its data for minutes. While it does not answer, its processor time and
the bytes that it reads count as progress; otherwise only its status does. Elections do not count,
because they may fail forever.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from engine.record import Record
from engine.runtime.system import bytes_read_by

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

STUCK_SECONDS = 30.0
"""Time without progress after which the startup has failed."""


class ReplicaProgress(Record):
    """Progress of one starting replica. `figures` are numbers that increase while it advances, and
    `text` describes its state for messages."""

    replica: int
    figures: Mapping[str, int]
    text: str

    @classmethod
    def of_status(cls, replica: int, status: Status) -> ReplicaProgress:
        """Return the progress of a replica that answers, from its `status`: the bytes that it has
        loaded and the entries that it has applied."""
        loaded = dict(status.counters).get("loaded_bytes", 0)
        text = f"replica {replica} is {status.role} in term {status.term}"
        text += f", has loaded {loaded >> 20} MB" if loaded else ""
        text += f" and applied {status.applied}"
        return cls(replica, {"applied": status.applied, "loaded": loaded}, text)

    @classmethod
    def of_process(cls, replica: int, pid: int) -> ReplicaProgress:
        """Describe a replica that does not answer yet, by the processor time and the reads of its
        process. The numbers are rounded coarsely, so that a replica which keeps failing after the
        same amount of work shows no progress."""
        import psutil

        cpu = read = 0
        try:
            process = psutil.Process(pid)
            times = process.cpu_times()
            cpu = int(times.user + times.system)
            read = bytes_read_by(pid) >> 20
        except psutil.Error:
            pass  # the process has just exited
        usage = f"{cpu} s of processor time and {read} MB read"
        text = f"replica {replica} does not answer yet, with {usage}"
        return cls(replica, {"processor": cpu, "read": read}, text)

    @classmethod
    def of_ended(cls, replica: int, why: str) -> ReplicaProgress:
        """Describe a replica whose process has exited."""
        return cls(replica, {}, f"replica {replica} has ended" + (f" ({why})" if why else ""))


class StartupProgress:
    """Progress of a whole startup, which began at `started_at`."""

    def __init__(self, now: float) -> None:
        self.started_at = self._last_progress_at = now
        self._max_figures: dict[tuple[int, str], int] = {}

    def update(self, now: float, replicas: Iterable[ReplicaProgress]) -> bool:
        """Record the current progress numbers of all replicas, and return whether any has advanced.
        A number counts only if it exceeds its earlier maximum, even across restarts of the replica.
        """
        has_advanced = False
        for replica in replicas:
            has_advanced |= self.record(replica)
        if has_advanced:
            self._last_progress_at = now
        return has_advanced

    def record(self, replica: ReplicaProgress) -> bool:
        """Update the maxima of one replica's progress numbers, and return whether any has risen.
        Unlike `update`, this does not restart the timeout of `is_stuck`."""
        grown = {
            (replica.replica, name): figure
            for name, figure in replica.figures.items()
            if figure > self._max_figures.get((replica.replica, name), 0)
        }
        self._max_figures |= grown
        return bool(grown)

    def is_stuck(self, now: float) -> bool:
        """Return whether no replica has made progress for `STUCK_SECONDS`."""
        return now - self._last_progress_at > STUCK_SECONDS
