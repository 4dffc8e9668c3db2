"""A gateway's access to the store: each request goes to the shard of its keys, whichever group
serves it. An unsharded store is treated as having the single shard `UNSHARDED`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from engine.kernels.request_frames import slot_of
from engine.kernels.resp import CommandBatch, RequestBuffer
from engine.kv.commands import SLOTS
from engine.kv.messages import READ, WRITE, RedisAddress
from engine.kv.sharding import UNSHARDED
from engine.redis.cluster_nodes import ClusterNodes
from engine.redis.commands.pending_command import ResponseReceiver
from engine.redis.databases import key_prefix
from engine.redis.datatypes.keyspace import ANY_SLOT, NO_SLOT
from engine.redis.executor.requests import Result
from engine.redis.lua.process import LuaProcess
from engine.redis.replies import (
    CLUSTER_DOWN,
    CROSS_SLOT,
    NULL_ARRAY,
    NULLS,
    OUTAGES,
    CommandError,
    encode_error,
    encode_reply,
)
from engine.redis.store.divided_batch import DividedBatches
from engine.redis.store.forwarder import Forwarder
from engine.redis.store.group_connections import GroupConnections
from engine.redis.store.jobs import Job, Pipeline, Share
from engine.redis.store.request_buffers import idle_seconds, new_request_buffer
from engine.redis.store.store_part import BatchCallback, StorePart
from engine.redis.store.task_sender import TaskSender
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.replica.replica_process import ReplicaProcess

WAIT_MAX: Nanos = 30 * SECOND
"""Time after which a command that is still queued behind slow Lua scripts is refused with BUSY.
Otherwise clients that time out and repeat a slow script would build an unlimited backlog."""
BUSY = encode_error(
    f"BUSY commands have waited {WAIT_MAX // SECOND} s for slow scripts; nothing was executed"
)


class StoreAccess:
    """Sends the requests of a gateway to the store.

    `on_batch_done` receives the responses to fast-path commands such as GET and SET, which
    `engine.kernels.resp` puts into `buffer`. Other commands are sent as a connection's `Pipeline`,
    and `on_returned` is called with it once none of them is in flight any more. If `nodes` is set,
    clients are redirected with MOVED to the nodes that serve their keys.
    """

    def __init__(
        self,
        replica: ReplicaProcess,
        connections: GroupConnections,
        lua: LuaProcess,
        on_batch_done: BatchCallback,
        on_returned: Callable[[Pipeline], None],
    ) -> None:
        self._replica, self.connections, self.lua = replica, connections, lua
        self._on_batch_done, self._on_returned = on_batch_done, on_returned
        self.forwarder, self.clock = Forwarder(replica, connections), replica.environment.now
        self.buffer: RequestBuffer = new_request_buffer()
        self.nodes: ClusterNodes | None = None
        self._watched: ClusterNodes | None = None
        state = connections.state
        self.is_sharded, self._shard_count = state is not None, state.shard_count if state else 0
        self._parts: dict[int, StorePart] = {}
        self._senders: dict[int, TaskSender] = {}
        self._plain = DividedBatches(self._find_shard)
        self.blocked_count = 0
        """Number of clients in a blocking command."""
        self.is_stopping = False
        """Set during an orderly stop, which ends blocking commands by closing their connections."""

    # --- event loop -------------------------------------------------------------------------------

    def next_wakeup(self, now: Nanos) -> Nanos:
        """Return the time at which the event loop must call `send_due` again, even if nothing
        arrives."""
        if self.is_sharded and self._plain.has_work:
            return 0
        wake_at = self.forwarder.next_wakeup(now)
        return wake_at if self._watched is None else min(wake_at, self._watched.refresh_at)

    def watch_nodes(self, address: str) -> ClusterNodes:
        """Start to track the Redis addresses of the other replicas, and return the directory of
        them. `address` is this replica's own Redis address."""
        if self._watched is None:
            self._watched = ClusterNodes(self._replica, self.connections, address)
        return self._watched

    def receive(self, now: Nanos) -> None:
        """Handle what other replicas have sent."""
        if not self.is_sharded:
            buffer = self.buffer
            state = cast("KvRequestHandler", self._replica.request_handler).state_machine
            buffer.now = now / SECOND
            buffer.session_idle_max = idle_seconds(state.limits.session_timeout)
            buffer.session_created_at = max(state.time, self.forwarder.replicated_time)
        for event in self.forwarder.receive(now):
            if self._watched is not None and isinstance(event.message, RedisAddress):
                self._watched.on_address(event.link.principal, event.message)
        if self._watched is not None:
            self._watched.refresh(now)

    def send_due(self, now: Nanos) -> list[bytes]:
        """Send the requests that are new or due for a retry to the other replicas. Return the
        encoded requests that the gateway's own replica has to execute."""
        if self.is_sharded:
            self._finish_batches()
            self._plain.send(self._submit)
        return self.forwarder.send_due(now)

    def handle_message(self, message: object, now: Nanos) -> None:
        """Handle a message, such as a response, that the gateway's own replica has passed to it
        directly instead of over the network."""
        self.forwarder.handle_message(self.connections.own_endpoint, message, now)
        if self.is_sharded:
            self._finish_batches()

    # --- plain commands ---------------------------------------------------------------------------

    def on_plain_commands(self) -> None:
        """Send the fast-path commands that a client has put into the buffer. In a sharded store,
        each client's commands form a batch of their own, so that a client does not wait for a slow
        shard that only other clients use."""
        if not self.is_sharded:
            self.forwarder.wake(self._parts.get(UNSHARDED) or self.part(UNSHARDED))
            return
        for mode in (WRITE, READ):
            for batch in self.buffer.take(mode):
                if len(batch):
                    self._plain.add(batch)

    def add_batch(self, batch: CommandBatch) -> None:
        """Resend fast-path commands whose responses were dropped because they did not fit into one
        frame."""
        if self.is_sharded:
            self._plain.add(batch)
        else:
            self.part(UNSHARDED).add_batch(batch, self.clock())

    def _submit(self, shard: int, mode: int, owner: ResponseReceiver, packed: list[bytes]) -> None:
        self.part(shard).submit(mode, owner, packed)

    def _finish_batches(self) -> None:
        """Write the replies for each batch of fast-path commands that has all its responses, which
        lets its client continue."""
        for divided in self._plain.take_answered():
            self._on_batch_done(*divided.finish(), divided.error)

    # --- shards -----------------------------------------------------------------------------------

    def shard_of_slot(self, slot: int) -> int:
        """Return the shard that contains a hash slot, whichever group serves it."""
        return slot * self._shard_count // SLOTS if self.is_sharded else UNSHARDED

    def _find_shard(self, key: bytes) -> int | CommandError:
        """Return the shard of a key, or an error if the client must use another node."""
        slot = slot_of(key)
        shard = slot * self._shard_count // SLOTS
        if self.nodes is not None and (node := self.nodes.redirect(shard)) is not None:
            return CommandError(f"MOVED {slot} {node.host}:{node.port}")
        return shard

    def locate(self, database: int, keys: Sequence[bytes]) -> tuple[int, int]:
        """Return the shard and the hash slot for a command with these keys. Raises CommandError if
        the keys are in different slots (CROSSSLOT), or if the client must use another node (MOVED).
        """
        if not self.is_sharded:
            return UNSHARDED, ANY_SLOT
        if not keys:
            return min(self._own_shards(), default=0), NO_SLOT
        prefix = key_prefix(database)
        slots = {slot_of(prefix + key) for key in keys}
        if len(slots) > 1:
            raise CommandError(CROSS_SLOT)
        shard = self._find_shard(prefix + keys[0])
        if isinstance(shard, CommandError):
            raise shard
        return shard, slots.pop()

    def _own_shards(self) -> Sequence[int]:
        state = self.connections.state
        return list(state.serving) if state is not None else ()

    def part(self, shard: int) -> StorePart:
        part = self._parts.get(shard)
        if part is None:
            buffer = new_request_buffer() if self.is_sharded else self.buffer
            part = StorePart(shard, self.forwarder, buffer, self._on_batch_done, self.clock)
            self._parts[shard] = part
        return part

    def scanned_parts(self) -> Sequence[StorePart]:
        """Return the shards that commands such as SCAN and FLUSHDB cover. Normally these are all
        shards. In Redis Cluster mode, a shard is left out if a reachable node of another group
        serves it, since clients send such commands to each master."""
        nodes, shards = self.nodes, range(self._shard_count) or (UNSHARDED,)
        return [self.part(one) for one in shards if nodes is None or nodes.owner_of(one) is None]

    # --- jobs -------------------------------------------------------------------------------------

    def _sender(self, shard: int) -> TaskSender:
        sender = self._senders.get(shard)
        if sender is None:
            sender = self._senders[shard] = TaskSender(self.part(shard), self._on_results)
        return sender

    @property
    def owes_confirmations(self) -> bool:
        """Return whether this gateway has popped elements whose delivery it has not yet confirmed
        to the leader. If it stopped now, the leader would put them back, although clients may have
        received them."""
        return any(sender.sessions.owes_confirmations for sender in self._senders.values())

    def send_jobs(self, pipeline: Pipeline) -> None:
        """Queue the unsent commands of a connection's pipeline for the leaders of their shards."""
        shares: dict[int, Share] = {}
        job: Job
        for job in pipeline.unsent:
            share: Share | None = shares.get(job.shard)
            if share is None:
                share = shares[job.shard] = Share(pipeline)
            share.jobs.append(job)
            share.size += job.size
            share.is_write |= job.is_write
            if job.timeout is not None and not job.is_hopeful:
                pipeline.wait, self.blocked_count = share, self.blocked_count + 1
        pipeline.unsent, pipeline.in_flight = [], len(shares)
        for shard, share in shares.items():
            self._sender(shard).add(share)

    def end_wait(self, pipeline: Pipeline) -> None:
        """Cancel the blocking command, such as BLPOP, on which a connection's `pipeline` of
        commands is waiting, if there is one."""
        if (share := pipeline.wait) is not None:
            self._sender(share.jobs[0].shard).cancel(share)

    def _on_results(self, share: Share, results: Sequence[Result]) -> None:
        job: Job
        pipeline = share.pipeline
        if pipeline.wait is not None:
            pipeline.wait, self.blocked_count = None, self.blocked_count - 1
        for job, result in zip(share.jobs, results, strict=True):
            outcome = (
                result if type(result) is bytes else self._unless_repeated(pipeline, job, result)
            )
            if job.timeout is not None and outcome is not None:
                outcome = self._unless_waiting(pipeline, job, outcome)
            if outcome is None:
                pipeline.unsent.append(job)
            elif job.on_result is not None:
                # The callback refers to the job. Break the cycle, since the garbage collector runs
                # rarely.
                on_result, job.on_result = job.on_result, None
                on_result(outcome)
            else:
                job.reply = cast("bytes", outcome)
        pipeline.in_flight -= 1
        if not pipeline.in_flight:
            self._on_returned(pipeline)

    def _unless_waiting(self, pipeline: Pipeline, job: Job, result: Result) -> Result:
        """Decide what to do with the `result` of the blocking command `job`: return the reply for
        the client, or None if the command must be sent again to keep waiting.

        It keeps waiting if a first, non-blocking attempt has found nothing. If no leader has
        answered, it also keeps waiting until its own timeout, with two exceptions that return an
        error: the gateway is stopping, or the command may have made a change that, unlike a pop, is
        not undone automatically.
        """
        is_hopeful, job.is_hopeful = job.is_hopeful, False
        pipeline.client.was_served = result not in NULLS and result not in OUTAGES
        if self.is_stopping and not pipeline.client.was_served:
            return CLUSTER_DOWN  # a client that waits without a timeout expects no empty reply
        if result not in OUTAGES:
            return None if is_hopeful and result in NULLS else result
        if result != CLUSTER_DOWN and job.is_write and job.client is None:
            return result
        is_over = job.timeout and self.clock() >= pipeline.started_at + job.timeout * 1_000_000
        return encode_reply(NULL_ARRAY, job.task[1]) if is_over else None

    def _unless_repeated(self, pipeline: Pipeline, job: Job, result: Result) -> Result:
        """Return the result of a command, transaction or script, or None if it must be sent again.
        That happens if the leader has not run it, or if it has used an undeclared key and must go
        to that key's shard. A non-blocking command that has not been run within `WAIT_MAX` gets a
        BUSY error."""
        if isinstance(result, dict):
            try:
                job.shard, slot = self.locate(0, [result["key"]])
            except CommandError as error:
                return encode_error(str(error))
            job.task = job.task[0], job.task[1], slot, job.task[3], job.task[4]
            return None
        is_late = job.timeout is None and self.clock() > pipeline.started_at + WAIT_MAX
        return BUSY if result is None and is_late else result

    def kill_script(self, on_done: Callable[[bool], None]) -> None:
        """Run SCRIPT KILL, and call `on_done` with whether a slow script was killed. In a sharded
        store, only the shards in which this gateway has commands pending are tried."""
        busy = [sender for sender in self._senders.values() if sender.is_busy]
        senders = busy if self.is_sharded else [self._sender(UNSHARDED)]
        _kill_at_next(senders, on_done, self.lua.kill_script())


def _kill_at_next(
    senders: Sequence[TaskSender], on_done: Callable[[bool], None], is_killed: bool
) -> None:
    if is_killed or not senders:
        on_done(is_killed)
    else:
        senders[0].kill_script(partial(_kill_at_next, senders[1:], on_done))
