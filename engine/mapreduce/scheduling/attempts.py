"""Attempts: which worker runs which task, and which tasks are free.

A task can have many attempts, but only one is accepted. Three rules ensure that. An *attempt* is
current from the moment it is sent until it is accepted, fails or is revoked. Its number is never
used again, not even by a later coordinator. Only a report of current attempts, over the link to
which they were sent, is accepted.

A task with speculative copies has several current attempts. When one is accepted, the others are
*superseded*. They stay current, so that the timeouts of their workers still apply, but their
reports are rejected. Current attempts that are not superseded are *live*.

A stream, such as a compressed file, gets more splits than it needs, since its length is not known.
The attempt that finds its end takes over the free splits after that, which are empty. They are
accepted together with that attempt, or become free again if it fails.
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
    splits are mapped but only in the worker's memory, and are lost if it dies.

    A worker is `dead` once it has exited or was killed; its number is never used again. It is
    `unreachable` if it joined by itself and has disconnected or exceeded its lease. It then gets no
    attempts until it sends a message or makes progress.
    """

    def __init__(self, node: int, supervised: bool, now: Nanos) -> None:
        self.node = node
        self.supervised = supervised
        self.link: Link | None = None
        self.pid = 0
        self.dead = False
        self.unreachable = False
        self.unreachable_since: Nanos | None = None
        """Time at which the worker timed out for lack of progress; None if it has not, or if the
        worker is unreachable because it disconnected."""
        self.in_flight: list[int] = []
        self.uncommitted: list[int] = []
        self.preferred_split = -1
        """The split that follows the last one that this worker was given. It gets that one next if
        possible, so that it reads sequentially."""
        self.last_chunk = -1
        """Task number of the last chunk of a stream, such as a compressed file, that this worker
        was asked to decode. Its decoder stands there, so the following chunks are cheap for it."""
        self.rewind_attempt = 0
        """The latest attempt for which this worker has to decode a stream from its beginning in
        order to reach its chunk."""
        self.last_attempt = 0
        """Number of the last attempt that was sent to this worker."""
        self.teardown_after = 0
        """The value that `last_attempt` had when the worker was last sent `TearDown`. If
        `last_attempt` has changed, the worker has had tasks since then, and must be sent `TearDown`
        again."""
        self.owes_teardown = False
        """True from the time that the worker is sent `TearDown` until it has answered."""
        self.commit_requested = False
        """True from the time that the worker is sent `Commit` until it gets a new task."""
        self.has_revoked_splits = False
        """True if the worker's memory may still hold the output of splits that were taken away from
        it.

        Before it gets new splits, it is asked to write that output to a file, which the scheduler
        then rejects.
        """
        self.contested = False
        """True while the worker runs a task that another worker runs too, as the original or as the
        backup copy. It gets no other task meanwhile."""
        self.slow_since: Nanos | None = None
        """Time at which the worker was found to be a straggler; None if it is not one."""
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
        """Return whether the worker was last seen inside `map` for a record or inside `reduce` for
        a key."""
        return progress.shows_record(self.position)

    @property
    def is_timed(self) -> bool:
        """Return whether the worker was last seen in a call to which `record_timeout` applies."""
        return progress.is_timed(self.position)

    def on_progress(self, now: Nanos, position: tuple[int, ...]) -> None:
        """Store `position`, the state that the worker shows in shared memory. If it shows progress,
        restart the timeouts for a hung worker and for a slow record.

        It is not progress if the worker is idle and only its update counter has changed. If such a
        worker was sent a task, that message must have been lost, and the worker should time out.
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
        """Number of past attempts by outcome. "stale" counts the reports that arrived for attempts
        which had ended already."""
        self.copies = 0
        """Number of backup copies started so far: attempts for a task that another worker was
        already running."""
        self.decoding: set[int] = set()
        """The running attempts that only decode a chunk of a stream for another worker, and do not
        map it."""
        self.empty_splits: dict[int, list[int]] = {}
        """For each attempt that has found the end of a compressed file or other stream: the surplus
        splits that were planned beyond that end. They count as done when the attempt is accepted.
        """
        self._live: dict[tuple[str, int], list[Attempt]] = {}
        self.free_splits = SplitQueue(len(job_state.run_of))
        for task, run in enumerate(job_state.run_of):
            if run:
                self.free_splits.remove(task)
        self.free_partitions = sorted(set(range(job_state.partitions)) - job_state.outputs.keys())
        """Heap of the partitions that are neither reduced nor being reduced."""
        self._last_number = job_state.epoch << EPOCH_BITS

    def start(self, worker: WorkerState, kind: str, item: int) -> int:
        """Start a new attempt and return its number."""
        self._last_number += 1
        attempt = Attempt(self._last_number, worker.node, kind, item)
        self.current[attempt.number] = attempt
        if (kind, item) in self._live:
            self.copies += 1
        self._live.setdefault((kind, item), []).append(attempt)
        worker.in_flight.append(self._last_number)
        worker.last_attempt = self._last_number
        worker.commit_requested = False
        return self._last_number

    def find_owned(self, worker: WorkerState | None, number: int, kind: str) -> Attempt | None:
        """Return the attempt with this number if it has not ended, is of this kind, and was sent to
        this worker. Otherwise return None."""
        attempt = self.current.get(number)
        if attempt is None or worker is None or attempt.node != worker.node:
            return None
        return attempt if attempt.kind == kind else None

    def find_live(self, worker: WorkerState | None, number: int, kind: str) -> Attempt | None:
        """Return the attempt with this number if this worker's report of it can be accepted: it has
        not ended, is of this kind, was sent to this worker, and no other attempt at its task was
        accepted. Otherwise return None."""
        return None if number in self.superseded else self.find_owned(worker, number, kind)

    def live_attempts(self, kind: str, item: int) -> list[Attempt]:
        """Return the attempts at the split or partition `item` whose results can still be accepted,
        oldest first."""
        return list(self._live.get((kind, item), ()))

    def current_attempt(self, worker: WorkerState) -> Attempt | None:
        """Return the attempt that a worker is running: the one that it shows in shared memory, if
        that is still assigned to it.

        Otherwise return its first unfinished attempt, or else the first whose output it has not
        written to disk yet. Return None if it has no attempts.
        """
        number = worker.position[progress.ATTEMPT]
        owned = worker.in_flight + worker.uncommitted
        if number not in owned:
            number = owned[0] if owned else 0
        return self.current.get(number)

    def complete_decoding(self, worker: WorkerState, number: int) -> bool:
        """End an attempt that has only decoded a chunk of a compressed file or other stream, for
        another worker to map. Return whether the task of mapping that chunk can now be assigned."""
        task, was_live = self.current[number].item, number not in self.superseded
        self.fail(worker, number, "")
        return was_live and task in self.free_splits

    def complete(self, worker: WorkerState, number: int) -> int:
        """Accept an attempt, and mark other copies of its task as superseded, so that their reports
        will be rejected. Return the number of its split or partition."""
        attempt = self.current[number]
        for rival in self.live_attempts(attempt.kind, attempt.item):
            if rival != attempt:
                for loser in self._reported_with(rival):
                    self._supersede(loser)
        return self._end(worker, number, "committed").item

    def _reported_with(self, attempt: Attempt) -> list[Attempt]:
        """Return the attempts whose results are rejected if the result of `attempt` is, including
        `attempt` itself.

        For a map attempt, these are all map attempts of its worker that could still be accepted,
        since their output shares one file, which is rejected as a whole.
        """
        if attempt.kind == REDUCE:
            return [attempt]
        live = (one for one in self.current.values() if one.number not in self.superseded)
        return [one for one in live if one.node == attempt.node and one.kind == MAP]

    def _supersede(self, attempt: Attempt) -> None:
        self._retire(attempt, "superseded")
        self.superseded.add(attempt.number)
        self._release_if_abandoned(attempt)

    def fail(self, worker: WorkerState, number: int, outcome: str) -> None:
        """End an attempt without success. Its task can then be assigned again, unless another
        attempt at it is still running or was accepted."""
        was_live = number not in self.superseded
        attempt = self._end(worker, number, outcome)
        if was_live:
            self._release_if_abandoned(attempt)

    def _release_if_abandoned(self, attempt: Attempt) -> None:
        if (attempt.kind, attempt.item) not in self._live:
            self.release(attempt.kind, attempt.item)

    def release(self, kind: str, item: int) -> None:
        """Make a split or partition available to be assigned again. It must have no running attempt
        whose result could still be accepted."""
        if kind == REDUCE:
            heappush(self.free_partitions, item)
        else:
            self.free_splits.add(item)

    def revoke(self, worker: WorkerState) -> None:
        """End all attempts of a worker as lost, including finished map attempts whose output is
        only in its memory, so that their tasks can be assigned again."""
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
        """Stop counting an attempt among those whose results can be accepted, and count its
        `outcome` unless that is "". Empty splits that would have been accepted together with it can
        be assigned again."""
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
