"""Attempts: which worker runs which task, and which tasks are free.

A task can have many attempts, but only one is accepted. Three rules ensure that. An *attempt* is
current from the moment it is sent until it is accepted, fails or is revoked. Its number is never
used again, not even by a later coordinator. Only a report of current attempts, over the link to
which they were sent, is accepted.

A task with speculative copies has several current attempts. When one is accepted, the others are
*superseded*. They stay current, so that the timeouts of their workers still apply, but their
reports are rejected. Current attempts that are not superseded are *live*.

The attempt that finds the end of a stream takes over the free splits after it, which are empty.
They are accepted with it, or become free with it.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappush

from engine.mapreduce import progress
from engine.mapreduce.messages import EPOCH_BITS
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.split_queue import SplitQueue
from engine.record import Record
from engine.sansio import Link, Nanos

MAP, REDUCE = "map", "reduce"


class Attempt(Record):
    """Attempt to run one split or partition on one worker."""

    number: int
    node: int
    kind: str
    item: int


class WorkerState:
    """State of a worker process in the scheduler.

    `in_flight` has the attempts that were sent and not yet reported. `uncommitted` has those whose
    splits are in the worker's table, which are lost if it dies. `dead`: exited or killed; its
    number is never used again. `unreachable`: a joined worker that disconnected or exceeded its
    lease; it has no attempts until it sends a message or makes progress.
    """

    def __init__(self, node: int, supervised: bool, now: Nanos) -> None:
        self.node = node
        self.supervised = supervised
        self.link: Link | None = None
        self.pid = 0
        self.dead = False
        self.unreachable = False
        self.unreachable_since: Nanos | None = None
        """Time at which its lease expired; None if it disconnected."""
        self.in_flight: list[int] = []
        self.uncommitted: list[int] = []
        self.preferred_split = -1
        """The split that follows the last one it was given."""
        self.last_chunk = -1
        """The last chunk of a stream that it was asked to decode; see `stream_router`."""
        self.rewind_attempt = 0
        """The last attempt for which it has to decode a stream from the beginning."""
        self.last_attempt = 0
        """The last attempt that was sent to it."""
        self.teardown_after = 0
        """The worker's `last_attempt` when it was last sent a `TearDown`."""
        self.owes_teardown = False
        """Set until it has answered that message."""
        self.commit_requested = False
        """Set when it got a `Commit`, until it gets a new task."""
        self.has_revoked_splits = False
        """Set if its table may hold splits that were revoked. They must be committed (and rejected)
        before it gets new ones."""
        self.contested = False
        """Set while it has a copy or a task that was copied. It gets no other task meanwhile."""
        self.slow_since: Nanos | None = None
        """Time since which it is known to be a straggler."""
        self.started_at = self.last_progress_at = self.record_started_at = now
        self.position = (0,) * progress.PAGE_WORDS
        self.current_record: tuple[int, int, int] = (0, 0, 0)

    @property
    def usable(self) -> bool:
        return self.link is not None and not self.dead and not self.unreachable

    @property
    def busy(self) -> bool:
        return bool(self.in_flight or self.uncommitted)

    @property
    def is_rewinding(self) -> bool:
        return self.rewind_attempt in self.in_flight

    @property
    def in_user_code(self) -> bool:
        """Return whether its progress page shows a record in the job's own code."""
        return progress.shows_record(self.position)

    @property
    def is_timed(self) -> bool:
        """Return whether `record_timeout` applies to what its progress page shows."""
        return progress.is_timed(self.position)

    def on_progress(self, now: Nanos, position: tuple[int, ...]) -> None:
        """Store a changed progress page.

        The heartbeat of an idle worker does not count as progress, since the task that was sent to
        it must have been lost.
        """
        rest = slice(progress.UPDATES + 1, None)
        if position[progress.PHASE] != progress.IDLE or position[rest] != self.position[rest]:
            self.last_progress_at = now
        attempt, number = position[progress.ATTEMPT], position[progress.RECORD]
        record = (attempt, number, position[progress.RECORD_STARTED_AT])
        if record != self.current_record:
            self.current_record, self.record_started_at = record, now
        self.position = position


class AttemptTable:
    """The current attempts, the free tasks, and the number of past attempts by outcome.

    Invariants (`check`): an attempt is in `in_flight` or `uncommitted` of exactly one worker, the
    one it was sent to; an unreachable worker has none; each split or partition is either done,
    free, taken over as empty, or has live attempts, which are on different workers.
    """

    def __init__(self, job_state: JobState) -> None:
        self.job_state = job_state
        self.current: dict[int, Attempt] = {}
        self.superseded: set[int] = set()
        self.outcome_counts = {"committed": 0, "failed": 0, "lost": 0, "stale": 0, "superseded": 0}
        """Number of attempts by outcome; "stale" counts reports of attempts that were not current.
        """
        self.copies = 0
        """Number of attempts that were started while their task had a live one."""
        self.partition_of: dict[int, int] = {}
        """Partition of each attempt to reduce, past ones included."""
        self.decoding: set[int] = set()
        """Current attempts that only put their chunk into the buffer."""
        self.empty_splits: dict[int, list[int]] = {}
        """The splits that live attempts have taken over, by attempt."""
        self._live: dict[tuple[str, int], list[Attempt]] = {}
        self.free_splits = SplitQueue(len(job_state.run_of))
        for task, run in enumerate(job_state.run_of):
            if run:
                self.free_splits.remove(task)
        self.free_partitions = sorted(set(range(job_state.partitions)) - job_state.outputs.keys())
        """A heap."""
        self._last_number = job_state.epoch << EPOCH_BITS

    def start(self, worker: WorkerState, kind: str, item: int) -> int:
        """Start a new attempt and return its number."""
        self._last_number += 1
        attempt = Attempt(self._last_number, worker.node, kind, item)
        self.current[attempt.number] = attempt
        if (kind, item) in self._live:
            self.copies += 1
        self._live.setdefault((kind, item), []).append(attempt)
        if kind == REDUCE:
            self.partition_of[attempt.number] = item
        worker.in_flight.append(self._last_number)
        worker.last_attempt = self._last_number
        worker.commit_requested = False
        return self._last_number

    def find_owned(self, worker: WorkerState | None, number: int, kind: str) -> Attempt | None:
        """Return the attempt if it is current, of this kind, and belongs to this worker."""
        attempt = self.current.get(number)
        if attempt is None or worker is None or attempt.node != worker.node:
            return None
        return attempt if attempt.kind == kind else None

    def find_live(self, worker: WorkerState | None, number: int, kind: str) -> Attempt | None:
        """Return the attempt if this worker's report of it can be accepted."""
        return None if number in self.superseded else self.find_owned(worker, number, kind)

    def live_attempts(self, kind: str, item: int) -> list[Attempt]:
        """Return the live attempts of a task, oldest first."""
        return list(self._live.get((kind, item), ()))

    def current_attempt(self, worker: WorkerState) -> Attempt | None:
        """Return the attempt on the worker's progress page, or else its first unreported one."""
        number = worker.position[progress.ATTEMPT]
        owned = worker.in_flight + worker.uncommitted
        if number not in owned:
            number = owned[0] if owned else 0
        return self.current.get(number)

    def complete_decoding(self, worker: WorkerState, number: int) -> bool:
        """End an attempt to decode; return whether its split is free now."""
        task, was_live = self.current[number].item, number not in self.superseded
        self.fail(worker, number, "")
        return was_live and task in self.free_splits

    def complete(self, worker: WorkerState, number: int) -> int:
        """End a live attempt successfully, and supersede the others of its task; return its split
        or partition."""
        attempt = self.current[number]
        for rival in self.live_attempts(attempt.kind, attempt.item):
            if rival != attempt:
                for loser in self._reported_with(rival):
                    self._supersede(loser)
        return self._end(worker, number, "committed").item

    def _reported_with(self, attempt: Attempt) -> list[Attempt]:
        """Return the live attempts that may be in one report with this one, itself included."""
        if attempt.kind == REDUCE:
            return [attempt]
        live = (one for one in self.current.values() if one.number not in self.superseded)
        return [one for one in live if one.node == attempt.node and one.kind == MAP]

    def _supersede(self, attempt: Attempt) -> None:
        self._retire(attempt, "superseded")
        self.superseded.add(attempt.number)
        self._release_if_abandoned(attempt)

    def fail(self, worker: WorkerState, number: int, outcome: str) -> None:
        """End a current attempt without success, and free its task if it was the last live one."""
        was_live = number not in self.superseded
        attempt = self._end(worker, number, outcome)
        if was_live:
            self._release_if_abandoned(attempt)

    def _release_if_abandoned(self, attempt: Attempt) -> None:
        if (attempt.kind, attempt.item) not in self._live:
            self.release(attempt.kind, attempt.item)

    def release(self, kind: str, item: int) -> None:
        """Make a split or partition free. It must have no live attempt."""
        if kind == REDUCE:
            heappush(self.free_partitions, item)
        else:
            self.free_splits.add(item)

    def revoke(self, worker: WorkerState) -> None:
        """End all uncommitted attempts of a worker, and free their tasks."""
        worker.owes_teardown = False
        worker.has_revoked_splits = worker.has_revoked_splits or worker.busy
        for number in worker.in_flight + worker.uncommitted:
            self.fail(worker, number, "lost")

    def _end(self, worker: WorkerState, number: int, outcome: str) -> Attempt:
        attempt = self.current.pop(number)
        (worker.in_flight if number in worker.in_flight else worker.uncommitted).remove(number)
        self.decoding.discard(number)
        worker.contested = worker.contested and worker.busy
        if number in self.superseded:
            self.superseded.remove(number)
        else:
            self._retire(attempt, outcome)
        return attempt

    def _retire(self, attempt: Attempt, outcome: str) -> None:
        """Remove an attempt from the live ones, and count its outcome."""
        task = attempt.kind, attempt.item
        self._live[task].remove(attempt)
        if not self._live[task]:
            del self._live[task]
        for split in self.empty_splits.pop(attempt.number, ()):
            self.free_splits.add(split)
        if outcome:
            self.outcome_counts[outcome] += 1

    def check(self, workers: Iterable[WorkerState]) -> None:
        """Assert the invariants."""
        self.free_splits.check()
        owners = [(n, w.node) for w in workers for n in w.in_flight + w.uncommitted if w.usable]
        expected = [(attempt.number, attempt.node) for attempt in self.current.values()]
        assert sorted(owners) == sorted(expected), "an attempt without its owner"
        live = [attempt for attempts in self._live.values() for attempt in attempts]
        numbers = [attempt.number for attempt in live] + list(self.superseded)
        assert sorted(numbers) == sorted(self.current), "an attempt is neither live nor superseded"
        assert len({attempt[1:] for attempt in live}) == len(live), "a worker has a task twice"
        free = self.free_partitions
        assert len(set(free)) == len(free), "a partition is free twice"
        assert self.empty_splits.keys() <= {attempt.number for attempt in live}
        empty = {split for splits in self.empty_splits.values() for split in splits}
        for task, run in enumerate(self.job_state.run_of):
            states = (bool(run), (MAP, task) in self._live, task in self.free_splits, task in empty)
            assert sum(states) == 1, f"split {task}: done, live, free, empty: {states}"
        for item in range(self.job_state.partitions):
            done = item in self.job_state.outputs
            found = (done, (REDUCE, item) in self._live, item in free)
            assert sum(found) == 1, f"partition {item}: done, live, free: {found}"
