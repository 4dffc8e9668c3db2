"""Sending of Redis commands, transactions and scripts (*jobs*) from a gateway to the executor at
the leader of one shard.

At most one frame of writes and one of reads are in flight, each with the jobs of many clients,
while the next jobs accumulate. So a frame needs only one session, however many commands it has. A
blocking command gets a frame and a session of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter

from engine.kv.commands import SESSION_EXPIRED, STALE
from engine.redis.executor.requests import KILL, READS, WAITS, WRITES, Result, Task
from engine.redis.replies import (
    CLUSTER_DOWN,
    NULL_ARRAY,
    OUTAGES,
    UNKNOWN_OUTCOME,
    encode_error,
    encode_reply,
    store_error,
)
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT
from engine.redis.store.jobs import BYTES_MAX, Share
from engine.redis.store.store_part import StorePart
from engine.redis.store.task_frames import NO_SESSION, TaskFrame
from engine.redis.store.task_sessions import TaskSessions
from engine.replica.batching import AdaptiveBatching
from engine.sansio import NEVER, SECOND, Nanos

TASKS_MAX = 1 << 14

ShareCallback = Callable[[Share, Sequence[Result]], None]
"""Callback that receives the commands that one connection has sent to one shard (a `Share`), and
one result for each of them."""


class _Lane:
    """Queue of the Redis commands that wait for the next frame to a shard. Each shard has one such
    queue for reads and one for writes."""

    def __init__(self, kind: int) -> None:
        self.kind, self.batching = kind, AdaptiveBatching()
        self.shares: list[Share] = []
        self.is_busy = False
        self.tasks_max = TASKS_MAX
        """Maximal number of commands, transactions and scripts in the next frame. It adapts to how
        many the leader ran last time, since any that do not fit into the leader's batch would be
        sent in vain."""

    def due_at(self, now: Nanos) -> Nanos:
        if self.is_busy or not self.shares:
            return NEVER
        return now if self.batching.should_send(len(self.shares), now) else self.batching.deadline

    def take(self) -> list[Share]:
        """Remove and return the Redis commands for the next frame, grouped by connection, the
        oldest first. The first connection's commands are always taken, and further ones up to a
        total of `BYTES_MAX` bytes."""
        self.shares.sort(key=attrgetter("pipeline.ticket"))
        count, size = 1, self.shares[0].size
        while count < len(self.shares) and (size := size + self.shares[count].size) <= BYTES_MAX:
            count += 1
        taken, self.shares, self.is_busy = self.shares[:count], self.shares[count:], True
        return taken


class TaskSender:
    """Collects a gateway's Redis commands, transactions and scripts for one shard, and sends them
    in frames to the executor at the shard's leader. It implements
    `engine.redis.store.forwarder.Sender`."""

    def __init__(self, part: StorePart, on_done: ShareCallback) -> None:
        self._part, self._forwarder, self._on_done = part, part.forwarder, on_done
        self._writes, self._reads = _Lane(WRITES), _Lane(READS)
        self._blocking: list[Share] = []
        self._waiting: dict[Share, TaskFrame] = {}
        self.sessions = TaskSessions(part)
        self._is_probing = False
        self._is_down = False
        """True from the time that a request to the shard has gone unanswered until the shard
        responds to a test request."""

    def add(self, share: Share) -> None:
        """Queue one connection's commands for the next frame of reads or writes to this shard. A
        blocking command gets a frame of its own."""
        if share is share.pipeline.wait:
            self._blocking.append(share)
        else:
            (self._writes if share.is_write else self._reads).shares.append(share)
        self._forwarder.wake(self)

    def cancel(self, share: Share) -> None:
        """Cancel a blocking command. If it has already popped elements at the leader, they are
        still returned as its result."""
        if share in self._blocking:
            self._blocking.remove(share)
            self._on_done(share, [encode_reply(NULL_ARRAY, share.jobs[0].task[1])])
        elif (frame := self._waiting.get(share)) is not None and frame.tasks:
            frame.cancel(self._part.clock())
            if frame.retry_at:
                self._forwarder.retry(frame, self._part.clock())

    @property
    def is_busy(self) -> bool:
        """Return whether a frame of reads or writes is in flight, in which case a script of this
        gateway may be running at the leader."""
        return self._writes.is_busy or self._reads.is_busy

    def kill_script(self, on_done: Callable[[bool], None]) -> None:
        """Ask the shard's leader to kill a slow script, and call `on_done` with whether it has
        killed one."""

        def on_answer(frame: TaskFrame, _: bytes, __: Nanos) -> None:
            on_done(bool(frame.results and frame.results[0]))

        frame = TaskFrame(self._forwarder, self._part.route, KILL, NO_SESSION, (), {}, on_answer)
        self._forwarder.add(frame, self._part.clock())

    # --- sending ----------------------------------------------------------------------------------

    def due_at(self, now: Nanos) -> Nanos:
        if not self._is_probing:
            return now if self._blocking else min(self._writes.due_at(now), self._reads.due_at(now))
        return min(map(_timeout_at, self._blocking), default=NEVER) if self._is_down else NEVER

    def send_due(self, now: Nanos) -> None:
        if self._is_probing:
            for share in [one for one in self._blocking if _timeout_at(one) <= now]:
                self._blocking.remove(share)
                self._on_done(share, [CLUSTER_DOWN])
        elif now < self._part.probed_until:
            self._send(now)
        else:
            self._is_probing = True
            self._part.probe(self._on_probed)

    def _on_probed(self, error: bytes) -> None:
        self._is_probing, self._is_down = False, error in OUTAGES
        self._forwarder.wake(self)
        if error:
            failed = [*self._blocking, *self._writes.shares, *self._reads.shares]
            self._blocking, self._writes.shares, self._reads.shares = [], [], []
            for share in failed:
                self._on_done(share, [error] * len(share.jobs))

    def _send(self, now: Nanos) -> None:
        forwarder, route = self._forwarder, self._part.route
        for lane in (self._writes, self._reads):
            if lane.due_at(now) <= now:
                shares = lane.take()
                session = self.sessions.take(now) if lane.kind == WRITES else NO_SESSION
                on_done = partial(self._on_frame_done, lane, shares)
                tasks, scripts = _contents(shares)
                del tasks[lane.tasks_max :]
                frame = TaskFrame(forwarder, route, lane.kind, session, tasks, scripts, on_done)
                forwarder.add(frame, now)
        blocking, self._blocking = self._blocking, []
        for share in blocking:
            (job,), on_done = share.jobs, partial(self._on_wait_done, share)
            session, notes = self.sessions.take(now), share.pipeline.scripts
            frame = TaskFrame(forwarder, route, WAITS, session, (job.task,), notes, on_done)
            frame.timeout_at, self._waiting[share] = _timeout_at(share), frame
            forwarder.add(frame, now)

    # --- results ----------------------------------------------------------------------------------

    def _results_of(
        self, frame: TaskFrame, shares: list[Share], error: bytes, now: Nanos
    ) -> Sequence[Result]:
        if not error and (results := frame.results) is not None:
            if len(frame.answer) > 2:
                jobs = [job for share in shares for job in share.jobs]
                pops = [jobs[position] for position, _, _ in frame.answer[2]]
                self.sessions.on_answered(frame, pops, now)
            elif frame.is_write:
                self.sessions.on_answered(frame, (), now)
            return results
        self._part.probed_until, self._is_down = 0, error in OUTAGES
        if error == UNKNOWN_OUTCOME:
            self.sessions.on_lost(frame, now)
        if not error and frame.answer[0] == SESSION_EXPIRED:
            # If an earlier send of this frame had run, its session could not have expired yet,
            # unless the leader keeps sessions only for a very short time.
            retention, extended = max(frame.answer[1:], default=0), frame.extensions * SECOND
            if frame.unrejected_sends < 2 or retention > 4 * FRAME_TIMEOUT + extended:
                self.sessions.forget_free()
                return [None] * len(frame.tasks)
        if not error and frame.answer[0] in (SESSION_EXPIRED, STALE):
            error = UNKNOWN_OUTCOME  # STALE: the leader has put back the elements of its answer
        return [error or encode_error(store_error(tuple(frame.answer)))] * len(frame.tasks)

    def _on_frame_done(
        self, lane: _Lane, shares: list[Share], frame: TaskFrame, error: bytes, now: Nanos
    ) -> None:
        results = self._results_of(frame, shares, error, now)
        done = results.index(None) if results[-1] is None else lane.tasks_max
        lane.tasks_max = min(done + done // 2 + 4, TASKS_MAX)
        unsent = sum([len(share.jobs) for share in shares]) - len(results)
        results, start, lane.is_busy = [*results, *[None] * unsent], 0, False
        lane.batching.on_replies_sent(len(shares), len(lane.shares), now)
        self._forwarder.wake(self)
        for share in shares:
            self._on_done(share, results[start : (start := start + len(share.jobs))])

    def _on_wait_done(self, share: Share, frame: TaskFrame, error: bytes, now: Nanos) -> None:
        del self._waiting[share]
        results = self._results_of(frame, [share], error, now)
        if not results or (results[0] is None and not frame.tasks):  # it was cancelled
            results = [encode_reply(NULL_ARRAY, share.jobs[0].task[1])]
        self._on_done(share, results)


def _timeout_at(share: Share) -> Nanos:
    """Return the time at which a blocking command's own timeout ends; `NEVER` if it waits without a
    limit."""
    timeout = share.jobs[0].timeout
    return min(share.pipeline.started_at + timeout * 1_000_000, NEVER) if timeout else NEVER


def _contents(shares: list[Share]) -> tuple[list[Task], dict[bytes, bytes]]:
    """Return the contents of a request frame for `shares`: the list of their commands, transactions
    and scripts, and the texts of those scripts by digest."""
    scripts: dict[bytes, bytes] = {}
    for share in shares:
        scripts |= share.pipeline.scripts
    return [job.task for share in shares for job in share.jobs], scripts
