"""Outbox: collects what the scheduler's parts want to send, write and start."""

from __future__ import annotations

from engine.mapreduce.messages import DeleteFiles, JournalRecord, ToWorker, Work
from engine.mapreduce.scheduling.attempts import WorkerState
from engine.sansio import Job, Nanos, Ready, Send, Write


class Outbox:
    """Collects the messages, journal records and I/O requests of one scheduler step, until
    `take_ready` returns them.

    `ticket` is the sequence number of the journal records being collected, by which their sync is
    reported later.
    """

    def __init__(self) -> None:
        self.ticket = 1
        self.failure: tuple[str, str, str] | None = None
        """(message, traceback, reason) of the first failure, with which the job will end; None
        while there is none."""
        self._writes: list[Write] = []
        self._sends: list[Send] = []
        self._jobs: list[Job] = []
        self._files_to_delete: list[str] = []
        self._last_job = 0

    def write(self, record: JournalRecord) -> None:
        self._writes.append(Write(record))

    def send(self, worker: WorkerState, message: ToWorker) -> None:
        assert worker.link is not None, f"worker {worker.node} has not joined"
        self._sends.append(Send(worker.link, message))

    def start(self, work: Work) -> int:
        """Queue an I/O request for the environment, such as `Spawn` or `Publish`. Return the number
        under which its completion will be reported."""
        self._last_job += 1
        self._jobs.append(Job(self._last_job, work))
        return self._last_job

    def delete_file(self, path: str) -> None:
        self._files_to_delete.append(path)

    def fail(self, text: str, detail: str = "", reason: str = "") -> None:
        if self.failure is None:
            self.failure = (text, detail, reason)

    def take_ready(self, wake_at: Nanos | None) -> Ready:
        if self._files_to_delete:
            self.start(DeleteFiles(tuple(self._files_to_delete)))
        writes, sends, jobs = tuple(self._writes), tuple(self._sends), tuple(self._jobs)
        if writes:
            self.ticket += 1
        self._writes, self._sends, self._jobs, self._files_to_delete = [], [], [], []
        return Ready(writes, sends, (), jobs, wake_at)
