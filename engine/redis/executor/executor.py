"""Executor of a replica: while the replica leads its group, it runs the Redis commands that
gateways send.

None of its state needs to survive a crash or an election. A gateway resends each unanswered request
to whichever replica then leads the shard. This is safe because the logged changes carry the
revisions of the keys that were read, and the session that detects repetitions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands
from engine.kv.commands import COMPARE_FAILED, OK, TOO_LARGE
from engine.kv.containers import ID_MIN
from engine.kv.messages import FRAME_BYTES_MAX
from engine.kv.server.replicated_store import EXECUTOR
from engine.kv.server.request_handler import NEW_LEADER, Frames, KvRequestHandler
from engine.kv.sharding import UNSHARDED, number_for, shard_in
from engine.kv.upgrade_rule import PREVIOUS_LEVEL
from engine.raft.messages import NOT_LEADER, RaftEvent, RequestReadIndex, RequestRefused
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.executor.batch import Batch
from engine.redis.executor.deliveries import Unconfirmed
from engine.redis.executor.feeds import Feeds
from engine.redis.executor.figures import database_figures
from engine.redis.executor.requests import (
    COUNTS_SUBSCRIBERS,
    FEED,
    FIGURES,
    KILL,
    LOW_LEVEL,
    OUTSTANDING,
    OUTSTANDING_ROW,
    PASSED_ON,
    PENDING,
    READS,
    SUBSCRIPTIONS,
    WRITES,
    Request,
    unpack_request,
)
from engine.redis.executor.shard_queue import ShardQueue
from engine.redis.executor.tasks import Shortage, TaskRunner
from engine.redis.lua.process import POLL_INTERVAL, LuaProcess
from engine.redis.replies import store_error
from engine.sansio import NEVER, SECOND, Link, Nanos, ReadState
from engine.shards.group.group_state import REFUSED

BATCH_TIME: Nanos = SECOND // 50
"""Time budget for Redis commands in one iteration of the event loop. Once it is used up, batches
start no further command."""
SCRIPT_TIME: Nanos = SECOND // 200
"""Additional time, beyond `BATCH_TIME`, for which the event loop waits for a running Lua script."""
SLOW_READ: Nanos = SECOND // 5
SWEEP_INTERVAL: Nanos = SECOND // 2
REPORT_TIME: Nanos = SECOND
"""Time that a new leader gives the gateways to report their subscribers. Until then it rejects
PUBSUB, whose counts would be too low."""
_PLACEHOLDER = Link(EXECUTOR, -1), b""
"""Dummy write that makes the replica build a log entry although only Redis commands are waiting.
`Executor.prepare` then replaces it by the changes of those commands."""
_OWN = Link(EXECUTOR, -2)
"""Sender of the requests that the leader creates itself, to put back popped elements that a gateway
never confirmed. No answer is sent for them."""


class Executor:
    """Runs Redis commands at the leader. It implements
    `engine.kv.server.replicated_store.CommandExecutor`.

    The request handler calls `step` in every full iteration of the event loop, and no later than
    `wake_at`. While `has_writes` is set, it also calls `prepare` for each log entry that it builds.
    """

    def __init__(self, handler: KvRequestHandler) -> None:
        self._handler, self.lua = handler, LuaProcess()
        self.wake_at: Nanos = NEVER
        self.has_writes = False
        self._queues: dict[int, ShardQueue] = {}
        self._feeds = Feeds(handler.published)
        self._deliveries: dict[int, Unconfirmed] = {}
        self._unconfirmed: list[Request] = []
        self._confirming: list[Request] = []
        """Reads for which a ReadIndex request is in progress."""
        self._slow_reads: dict[tuple[Link, int], Request] = {}
        """Slow reads that have been answered, by connection and request number. The gateway may
        have resent them while they ran, and those copies must not run again."""
        self._has_deliveries = False
        self.sweep_interval = SWEEP_INTERVAL
        self._placeholders = self._term = self._next_id = 0
        self._sweep_at: Nanos = 0
        self._reported_at: Nanos = 0

    def close(self) -> None:
        self.lua.close()

    # --- requests ---------------------------------------------------------------------------------

    def add(self, link: Link, frame: bytes) -> None:
        """Accept a message with Redis commands (`frame`) from the gateway at `link`, and queue,
        answer or reject it. A malformed one is only counted."""
        handler, replica = self._handler, self._handler.replica
        request = unpack_request(link, frame, replica.environment.now())
        if request is None:
            handler.malformed += 1
        elif reason := self._check_leadership():
            self._reject([request], reason)
        elif OUTSTANDING in request.scripts:
            self._answer_probe(request)
        elif request.renewed_at < self._reported_at and _counts_subscribers(request):
            self._reject([request], NEW_LEADER)
        elif request.kind == READS and self.lua.is_busy and self._has_read(request):
            self._answer_pending([request])
        elif request.kind == READS and (link, request.number) in self._slow_reads:
            self._answer_again(self._slow_reads[link, request.number], request.renewed_at)
        elif request.kind == READS:
            self._unconfirmed.append(request)
            self.wake_at = 0
        elif request.kind == FEED:
            if self._feeds.add(request, replica.applied_index):
                self._answer([request])
        elif request.kind >= KILL:
            request.answer = msgpack.packb((OK, self._run_at_once(request)))
            self._answer([request])
        else:
            queue = self._queue(shard_in(request.number))
            known = queue.add(request)
            if known is not None and (known.awaited is not None or self.lua.is_busy):
                self._answer_pending([known])
            if known is None or (queue.has_writes and not self._placeholders):
                self._request_entry()

    def _answer_probe(self, probe: Request) -> None:
        """Renew the frames that a gateway's probe names, and tell it which of them are in
        progress."""
        handler, now, shard = self._handler, probe.renewed_at, shard_in(probe.number)
        if probe.kind == READS and handler.served_shard(shard) is None:
            self._refuse([probe])
            return
        rows = {row[0]: row[1:] for row in OUTSTANDING_ROW.iter_unpack(probe.scripts[OUTSTANDING])}
        self._answer(self._feeds.renew(probe.link, rows, now, handler.replica.applied_index))
        queue = self._queue(shard)
        reads = [*self._unconfirmed, *self._confirming, *queue.reads]
        reads += queue.running.taken if queue.running else ()
        found = {one.number: one for one in reads if one.link == probe.link and one.number in rows}
        for number, (kind, session, sequence) in rows.items():
            if (write := queue.renew(kind, session, sequence, now)) is not None:
                found[number] = write
            if shard in self._deliveries:
                self._deliveries[shard].extend(session)
        self._answer_pending([one for one in found.values() if one.words or self.lua.is_busy])
        probe.answer = msgpack.packb((OK, [list(found)]))
        self._answer([probe])
        if queue.has_writes and not self._placeholders:
            self._request_entry()

    def _run_at_once(self, request: Request) -> object:
        if request.kind == SUBSCRIPTIONS:
            return [self._feeds.subscribers.add_report(request)]
        if request.kind == FIGURES:
            return database_figures(self._handler.served_machines().values())
        return [self.lua.kill_script()]

    def _answer_again(self, read: Request, now: Nanos) -> None:
        """Handle a resent copy of a slow read that has been answered already. If the copy arrives
        right after the answer, ignore it: the gateway sent it while the read was still running. If
        it arrives later, send the answer again."""
        if now - read.renewed_at > SLOW_READ:
            read.renewed_at = now
            self._answer([read])

    def _has_read(self, request: Request) -> bool:
        """Return whether a read request is a resent copy of one that is still queued or running."""
        queue = self._queue(shard_in(request.number))
        known = [*queue.reads, *(queue.running.taken if queue.running else ())]
        return any((one.link, one.number) == (request.link, request.number) for one in known)

    def on_disconnect(self, link: Link) -> None:
        self._feeds.forget(link)
        for queue in self._queues.values():
            queue.drop_abandoned(self._handler.replica.environment.now(), link)

    def _check_leadership(self) -> str:
        """Return the reason why this replica cannot run commands now; "" if it can. If it has lost
        the leadership since the last call, also reject all requests that are still waiting."""
        handler, raft = self._handler, self._handler.replica.raft
        if raft.leader == raft.node_id and raft.term == self._term:
            return ""
        if self._term:
            self._term = 0
            requests = [*self._unconfirmed, *self._feeds.waiting.values()]
            self._unconfirmed, self._feeds, self._deliveries = [], Feeds(handler.published), {}
            for queue in self._queues.values():
                requests += queue.take_all()
                self._release_held(queue)
            self._reject(requests, NOT_LEADER)
        if raft.leader != raft.node_id:
            return NOT_LEADER
        is_up_to_date = raft.log.term(handler.replica.applied_index) == raft.term
        if not is_up_to_date or handler.deadlines.are_overdue():
            return NEW_LEADER
        if handler.store.format_level < PREVIOUS_LEVEL:
            return LOW_LEVEL
        self._term, self._next_id = raft.term, ID_MIN + raft.rng.getrandbits(62)
        self._sweep_at, self._reported_at = 0, handler.replica.environment.now() + REPORT_TIME
        return ""

    def _queue(self, shard: int) -> ShardQueue:
        queue = self._queues.get(shard)
        if queue is None:
            queue = self._queues[shard] = ShardQueue(shard, Link(EXECUTOR, shard - UNSHARDED))
        return queue

    def _request_entry(self) -> None:
        self._placeholders += 1
        self.has_writes = True
        self._handler.queue_writes([_PLACEHOLDER])

    # --- the event loop ---------------------------------------------------------------------------

    def step(self, now: Nanos) -> list[RaftEvent]:
        """Do the executor's work for one iteration of the event loop, if this replica leads. Send
        published messages, do the periodic checks, and continue the queued and running batches. If
        reads await confirmation and no ReadIndex request is in progress, return one for them."""
        self.wake_at = NEVER
        if self._check_leadership():
            return []
        if self._feeds.waiting:
            self._answer(self._feeds.take_answered())
        if now >= self._sweep_at:
            self._sweep(now)
        if self._has_deliveries:
            self.wake_at = self._sweep_at
        self._advance_all(now)
        if not self._unconfirmed or self._confirming:
            return []
        reads = self._confirming = self._unconfirmed
        self._unconfirmed = []
        return [RequestReadIndex(self._handler.add_callback(self._on_confirmed, reads))]

    def _sweep(self, now: Nanos) -> None:
        self._sweep_at = now + self.sweep_interval
        kept = self._slow_reads.items()
        self._slow_reads = {key: read for key, read in kept if now < read.renewed_at + SECOND}
        for shard, queue in list(self._queues.items()):
            queue.drop_abandoned(now)
            if queue.is_empty:
                del self._queues[shard]
        self._feeds.subscribers.forget_abandoned(now)
        known, self._deliveries = self._deliveries, {}
        for shard, machine in self._handler.served_machines().items():
            is_known = shard in known and known[shard].machine is machine
            deliveries = self._deliveries[shard] = (
                known[shard] if is_known else Unconfirmed(machine)
            )
            for session, sequence in deliveries.sweep().items():
                fields = 0, WRITES, session, sequence + 1, (), {PASSED_ON: b""}
                self._queue(shard).add_own(Request(_OWN, fields, now))
        self._has_deliveries = any(self._deliveries.values())

    def _on_confirmed(self, answer: ReadState | RequestRefused, reads: list[Request]) -> None:
        self._confirming = []
        if isinstance(answer, RequestRefused) or self._check_leadership():
            self._reject(reads, NOT_LEADER)
            return
        for request in reads:
            self._queue(shard_in(request.number)).reads.append(request)
        self._advance_all(self._handler.replica.environment.now())
        if self._unconfirmed:
            self.wake_at = 0

    def _advance_all(self, now: Nanos) -> None:
        deadline = now + BATCH_TIME
        for queue in self._queues.values():
            if queue.running is not None:
                self._resume(queue, queue.running, deadline)
            if queue.entry_ticket and self._handler.deadlines.is_served(queue.entry_ticket):
                queue.entry_ticket = 0
            if queue.running is None and queue.reads and not queue.entry_ticket:
                self._start(queue, queue.reads, deadline)
            self._schedule(queue, now)

    def _schedule(self, queue: ShardQueue, now: Nanos) -> None:
        """Arrange for the remaining work in a shard's `queue` to continue. Set the event loop's
        next wakeup, release the writes of non-Redis clients if they need no longer wait for a
        batch, and request a log entry if Redis writes are queued."""
        if queue.running is not None or queue.reads:
            waits = bool(queue.entry_ticket) if queue.running is None else not self.lua.can_continue
            self.wake_at = min(self.wake_at, now + POLL_INTERVAL if waits else 0)
        if queue.held and not queue.holds_writes:
            self._release_held(queue)
        if not self._placeholders and queue.has_writes:
            self._request_entry()

    def _release_held(self, queue: ShardQueue) -> None:
        self._handler.queue_writes(queue.held)
        queue.held = []

    # --- batches ----------------------------------------------------------------------------------

    def _start(self, queue: ShardQueue, requests: deque[Request], deadline: Nanos) -> None:
        """Start a batch that runs the reads or writes in `requests`, unless this loop iteration's
        time budget is used up. If the group does not serve the shard, refuse its requests instead.
        """
        handler, clock = self._handler, self._handler.replica.environment.now
        served, now = handler.served_shard(queue.shard), clock()
        if served is None:
            self._refuse(queue.take_all())
        elif now < deadline:
            machine, offset = served
            time = handler.replicated_time(now) + offset
            space = Keyspace(machine, handler.deadlines.wall_clock_ms(), time, self._next_id)
            self._next_id += 1 << 20  # more than a batch can create
            waiters = queue.waiters if requests is queue.writes else None
            runner = TaskRunner(space, self.lua, self._feeds.subscribers, queue.shortage)
            queue.running = Batch(runner, requests, waiters, time, clock, deadline)
            self._advance(queue, queue.running, deadline)

    def _resume(self, queue: ShardQueue, batch: Batch, deadline: Nanos) -> None:
        served = self._handler.served_shard(queue.shard)
        if served is None or served[0] is not batch.space.state or not batch.space.is_current():
            queue.running, queue.is_contested, self.has_writes = None, True, True
            queue.repeat(batch)
        elif self.lua.can_continue:
            batch.space.resume()
            self._advance(queue, batch, deadline)

    def _advance(self, queue: ShardQueue, batch: Batch, deadline: Nanos) -> None:
        self.lua.wait_until = deadline + SCRIPT_TIME
        is_complete = batch.advance()
        settled, batch.settled, rewritten, batch.rewritten = batch.settled, [], batch.rewritten, []
        queue.forget(settled)
        if settled:
            self._renew_deliveries(queue, settled)
        self._answer(settled)
        self._answer_pending(rewritten)
        if not is_complete:
            return
        queue.running = None
        if batch.queue is queue.writes and batch.taken:
            queue.complete, queue.is_proposed = batch, False
        else:
            # The conflict lasts only while writes are waiting to run again.
            queue.is_contested &= bool(queue.writes)
            if batch.space.has_due_key and batch.taken:
                self._wait_for_expiry(queue, batch)
            self._answer(batch.taken)
            if (now := self._handler.replica.environment.now()) > deadline + SLOW_READ:
                for read in batch.taken:
                    read.renewed_at, self._slow_reads[read.link, read.number] = now, read

    def _wait_for_expiry(self, queue: ShardQueue, batch: Batch) -> None:
        """Handle a batch of reads that has used a key whose expiry time has passed, but that no log
        entry has removed yet. Request a log entry, which removes the key, and queue the reads to
        run again after it. Reads that have already waited for such an entry keep their answers."""
        since = queue.entry_requested_at
        repeated = [read for read in batch.taken if read.renewed_at > since]
        if repeated:
            batch.taken = [read for read in batch.taken if read.renewed_at <= since]
            queue.reads.extendleft(reversed(repeated))
            queue.entry_ticket = self._handler.deadlines.request_entry()
            queue.entry_requested_at = self._handler.replica.environment.now()

    def prepare(self, batch: Frames) -> Frames:
        """Run the queued Redis writes, and return the requests to put into the next log entry:
        first the resulting changes, then the writes of other clients in `batch`. Writes to a shard
        whose Redis commands are running again after a conflict are kept for a later entry."""
        others = [request for request in batch if request is not _PLACEHOLDER]
        self._placeholders, effects = 0, []
        now = self._handler.replica.environment.now()
        queues = [] if self._check_leadership() else list(self._queues.values())
        for queue in queues:
            if queue.has_writes and queue.complete is None:
                self._start(queue, queue.writes, now + BATCH_TIME)
            if queue.complete is not None and not queue.is_proposed:
                effects += self._propose(queue, queue.complete)
                # Move the queue to the end, so that other shards run first next time.
                self._queues[queue.shard] = self._queues.pop(queue.shard)
            if queue.holds_writes:
                queue.held += [one for one in others if shard_of_frame(one[1]) == queue.shard]
                others = [one for one in others if shard_of_frame(one[1]) != queue.shard]
            self._schedule(queue, now)
        self._update_has_writes()
        return effects + others

    def _update_has_writes(self) -> None:
        queues = self._queues.values()
        self.has_writes = bool(self._placeholders) or any(
            queue.complete is not None or queue.is_contested for queue in queues
        )

    def _propose(self, queue: ShardQueue, batch: Batch) -> Frames:
        number = 0 if queue.shard == UNSHARDED else number_for(0, queue.shard)
        effects = batch.effects(growth_counts=queue.may_have_room)
        frame = commands.pack_frame(number, commands.request(b"", 1, effects))
        if len(frame) > FRAME_BYTES_MAX:
            queue.complete = None
            self._fail(queue, batch, (TOO_LARGE, "request", len(frame), FRAME_BYTES_MAX))
            return []
        queue.is_proposed = True
        return [(queue.link, frame)]

    # --- results ----------------------------------------------------------------------------------

    def _take_proposed(self, link: Link) -> tuple[ShardQueue, Batch]:
        queue = self._queues[link.node + UNSHARDED]
        batch, queue.complete, queue.is_proposed = queue.complete, None, False
        assert batch is not None
        return queue, batch

    def on_applied(self, link: Link, answer: bytes) -> int:
        """Handle the result of applying a batch's changes: answer its requests, or run them again
        if they conflicted with another write. Return the number of requests that were answered
        successfully."""
        queue, batch = self._take_proposed(link)
        is_answered = answer not in (b"", REFUSED)
        result: Sequence[Any] = msgpack.unpackb(answer)[1] if is_answered else [commands.INVALID]
        if answer == REFUSED:
            queue.forget(batch.taken)
            self._refuse([*batch.taken, *queue.take_all()])
        elif result[0] == OK:
            queue.is_contested, queue.shortage = False, None
            queue.forget(batch.taken)
            self._renew_deliveries(queue, [one for one in batch.taken if one.has_pops])
            if self._feeds.waiting:
                self._answer(self._feeds.take_answered())
            self._answer(batch.taken, are_writes=True)
        elif not self._term:
            queue.forget(batch.taken)
            self._reject(batch.taken, NOT_LEADER)
        elif result[0] == COMPARE_FAILED:
            queue.is_contested = True
            queue.repeat(batch)
        elif result[1:2] == ["space"] and queue.may_have_room:
            used, limit, *cause = self._handler.admission.figures().in_refusal()
            # After a second refusal, even the computed room was too much, so allow none.
            room = max(0, limit - used) if queue.shortage is None else 0
            queue.shortage = Shortage(room, store_error((*result, used, limit, *cause)))
            queue.repeat(batch)
        else:
            self._fail(queue, batch, result)
        self._schedule(queue, self._handler.replica.environment.now())
        self._update_has_writes()
        return len(batch.taken) if result[0] == OK else 0

    def _renew_deliveries(self, queue: ShardQueue, answered: Sequence[Request]) -> None:
        if answered and (deliveries := self._deliveries.get(queue.shard)) is not None:
            self.wake_at, self._has_deliveries = min(self.wake_at, self._sweep_at), True
            for request in answered:
                deliveries.renew(request.session)

    def on_rejected(self, link: Link, reason: str, leader: int, *, unknown: bool) -> None:
        """Handle a batch whose changes were not appended to the log, or whose outcome is unknown.
        Its requests and the others queued for its shard are rejected, so that the gateways resend
        them."""
        queue, batch = self._take_proposed(link)
        queue.forget(batch.taken)  # or they would be rejected twice, and gateways count rejections
        requests = [*batch.taken, *queue.take_all()]
        self._handler.reply_rejected(_origins(requests), reason, leader, unknown=unknown)

    def _fail(self, queue: ShardQueue, batch: Batch, result: Sequence[object]) -> None:
        """Send an error to the requests of a batch whose changes the store will never accept."""
        failed, batch.taken, queue.shortage = batch.taken, [], None
        for request in failed:
            request.answer = msgpack.packb(result)
        queue.forget(failed)
        queue.repeat(batch)
        self._answer(failed)

    def _answer(self, requests: Sequence[Request], *, are_writes: bool = False) -> None:
        if requests and (origins := _origins(requests)):
            answers = [one.answer_frame(one.answer) for one in requests if one.link is not _OWN]
            self._handler.answer_frames(origins, answers, are_writes=are_writes)

    def _answer_pending(self, requests: Sequence[Request]) -> None:
        for request in requests:
            answer = request.answer_frame(msgpack.packb((PENDING, request.words)))
            self._handler.answer_frames([request.origin], [answer], are_writes=False)

    def _refuse(self, requests: Sequence[Request]) -> None:
        """Refuse requests for a shard that this group does not serve, which redirects their
        gateways to the group that does."""
        origins = _origins(requests)
        self._handler.answer_frames(origins, [REFUSED] * len(origins), are_writes=False)

    def _reject(self, requests: Sequence[Request], reason: str) -> None:
        leader = self._handler.replica.raft.leader
        self._handler.reply_rejected(_origins(requests), reason, leader, unknown=False)


def _counts_subscribers(request: Request) -> bool:
    return request.kind == READS and COUNTS_SUBSCRIBERS in request.scripts


def _origins(requests: Sequence[Request]) -> Frames:
    return [request.origin for request in requests if request.link is not _OWN]
