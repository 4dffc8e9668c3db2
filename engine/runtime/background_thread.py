"""Thread for long disk work, such as snapshots, separate from the event loop and the fsync thread.

Work that writes much may wait for the disk, so it must not run in the thread that syncs the log: a
write that meets writeback would delay every vote and every acknowledgement.
"""

from __future__ import annotations

import os
import queue
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from engine.errors import DamagedData
from engine.sansio import Job, JobFinished
from engine.storage.files import is_disk_full


class BackgroundThread:
    """Thread that runs jobs one after another, by calling `work(job.work)` for each. It starts when
    the first job is submitted.

    Damaged data or a full disk fails only the current job (`JobFinished.error`). Any other error is
    fatal: `results` raises it, and the process must end.
    """

    def __init__(self, work: Callable[[Any], object]) -> None:
        self._work = work
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._done: deque[JobFinished] = deque()
        self._failed: BaseException | None = None
        self._thread: threading.Thread | None = None
        self._read, self._write = os.pipe()
        os.set_blocking(self._read, False)
        os.set_blocking(self._write, False)

    def pollables(self) -> tuple[int]:
        """Return the descriptor that becomes readable when there are `results`."""
        return (self._read,)

    def submit(self, job: Job) -> None:
        """Queue a job behind earlier ones."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="worker", daemon=True)
            self._thread.start()
        self._jobs.put(job)

    def results(self) -> list[JobFinished]:
        """Return the jobs that finished since the last call."""
        try:
            os.read(self._read, 4096)
        except BlockingIOError:
            pass
        found = [self._done.popleft() for _ in range(len(self._done))]
        if self._failed is not None:
            raise self._failed
        return found

    def close(self) -> None:
        """Wait for the running job, discard the queued jobs and end the thread. A second call does
        nothing."""
        if self._read < 0:
            return
        if self._thread is not None:
            while not self._jobs.empty():
                self._jobs.get()
            self._jobs.put(None)
            self._thread.join()
        os.close(self._read)
        os.close(self._write)
        self._read = -1

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                done = JobFinished(job.number, self._work(job.work))
            except BaseException as error:
                disk_full = isinstance(error, OSError) and is_disk_full(error)
                if not disk_full and not isinstance(error, DamagedData):
                    self._failed = error
                    self._notify()
                    return
                done = JobFinished(job.number, error=str(error))
            self._done.append(done)
            self._notify()

    def _notify(self) -> None:
        try:
            os.write(self._write, b"!")
        except BlockingIOError:
            pass  # the pipe is full, so the reader will wake up anyway
