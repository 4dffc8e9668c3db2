"""Sends requests of the gateway to the groups that serve their shards, until each is answered or
times out.

Each shard has a request buffer of its own, whose frames name the shard. A frame that was refused,
rejected or lost is sent again unchanged, to the group and the replica that are known by then: the
sessions in it, which move with the shard, ensure that each write is applied only once. Frames for
shards that this replica leads go directly to its own request handler.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.resp import CommandBatch, response_number
from engine.kv import commands
from engine.kv.messages import (
    READ,
    WRITE,
    ClientRequest,
    ClientResponse,
    Configuration,
    GetConfiguration,
    Groups,
    Time,
    WrongShard,
)
from engine.kv.sharding import number_for
from engine.raft.node import NO_NODE
from engine.redis.commands.pending_command import PendingCommand, ResponseReceiver
from engine.redis.replies import EncodedReply
from engine.redis.store.group_connections import GroupConnections
from engine.redis.store.in_flight_frame import NO_LEADER_BACKOFF, RETRY_AFTER, InFlightFrame
from engine.redis.store.request_buffers import SESSION_IDLE_SECONDS, new_request_buffer
from engine.redis.store.store_access import BatchCallback
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND, LinkChanged, Nanos, Received, earliest

if TYPE_CHECKING:
    from engine.replica.replica_process import ReplicaProcess
    from engine.shards.group.group_state import GroupState
    from engine.shards.group.request_handler import ShardRequestHandler

REFUSAL_BACKOFF: Nanos = SECOND // 500
"""Delay after a second refusal in a row, which doubles with each further one: the shard is
moving."""
DOUBLINGS_MAX = 4
_KNOWN_KINDS = ClientResponse, Rejected, WrongShard, Time, Configuration, Groups


class ShardQueue:
    """Requests to one shard, which `group` probably serves."""

    def __init__(self, shard: int, group: int) -> None:
        self.shard, self.group = shard, group
        self.buffer, self.frame_count = new_request_buffer(), 0
        self.refusals = 0
        """Refusals since the last response."""
        self.attempts = 0
        """Number of times that another group was tried because one could not answer."""
        self.sessions_valid_until: Nanos = 0
        """Time until which new sessions can begin with the known replicated time of the shard."""
        self.postponed_writes: list[tuple[ResponseReceiver, list[bytes]]] = []
        """Writes that wait for the replicated time."""

    def backoff(self) -> Nanos:
        """Return the delay before requests are sent again after another refusal."""
        self.refusals += 1
        return 0 if self.refusals == 1 else REFUSAL_BACKOFF << min(self.refusals, DOUBLINGS_MAX)


class ShardFrame(InFlightFrame):
    """Frame of requests to the shard of `queue`, whose `number` names the shard."""

    def __init__(self, queue: ShardQueue, batch: CommandBatch, now: Nanos) -> None:
        super().__init__(batch, now)
        queue.frame_count += 1
        self.group = queue.group
        """Group to which the frame was last sent."""
        self.queue, self.number = queue, number_for(queue.frame_count, queue.shard)
        frame, begin = self.frame, 4 if self.frame[0] == 0xDC else 2  # behind the array's header
        self.frame = frame[:begin] + self.number.to_bytes(8, "big") + frame[begin + 8 :]


class ShardForwarder:
    """Sends requests to shards. `on_done` is called once a frame is answered or has failed."""

    def __init__(
        self, replica: ReplicaProcess, connections: GroupConnections, on_done: BatchCallback
    ) -> None:
        self._replica, self._connections, self._on_done = replica, connections, on_done
        self.counts = {"frames": 0, "repeated": 0, "late": 0}
        self._queues: dict[int, ShardQueue] = {}
        self._unsent: set[int] = set()
        """Shards with requests that are in no frame yet."""
        self._in_flight: dict[int, ShardFrame] = {}
        self._check_at: Nanos = 0
        """Time at which the next frame has to be sent again, or fails."""
        self._local_frames: list[bytes] = []
        self._configuration = -1
        """Number of the configuration whose groups are connected."""

    @property
    def _state(self) -> GroupState:
        handler: ShardRequestHandler = self._replica.request_handler  # type: ignore[assignment]
        assert handler.group_state is not None
        return handler.group_state

    # --- requests ---------------------------------------------------------------------------------

    def submit(self, shard: int, mode: int, owner: ResponseReceiver, packed: list[bytes]) -> None:
        """Add requests to one frame for a shard: see `RequestBuffer.submit`."""
        queue, now = self._queue(shard), self._replica.environment.now()
        queue.buffer.now = now / SECOND
        self._unsent.add(shard)
        if mode == WRITE and now >= queue.sessions_valid_until:
            queue.postponed_writes.append((owner, packed))
            if len(queue.postponed_writes) == 1:
                self._request_time(queue)
        else:
            queue.buffer.submit(mode, owner, packed)

    def _queue(self, shard: int) -> ShardQueue:
        queue = self._queues.get(shard)
        if queue is None:
            queue = self._queues[shard] = ShardQueue(shard, self._probable_group(shard))
        return queue

    def _request_time(self, queue: ShardQueue) -> None:
        """Read the replicated time of a shard, with which new sessions begin, and its limits."""

        def on_responses(responses: list[Any] | EncodedReply) -> None:
            postponed, queue.postponed_writes = queue.postponed_writes, []
            if isinstance(responses, EncodedReply):
                for owner, _ in postponed:
                    owner.on_error(responses)
                return
            (_, _, time, *_), (_, _, limits) = responses
            idle_max = min(SESSION_IDLE_SECONDS, limits[-1] / SECOND / 4)
            queue.buffer.session_created_at, queue.buffer.session_idle_max = time, idle_max
            queue.sessions_valid_until = self._replica.environment.now() + int(idle_max * SECOND)
            for owner, packed in postponed:
                queue.buffer.submit(WRITE, owner, packed)
            self._unsent.add(queue.shard)

        requests = [msgpack.packb(commands.get_info()), msgpack.packb(commands.get_limits())]
        queue.buffer.submit(READ, PendingCommand(len(requests), on_responses), requests)

    def _probable_group(self, shard: int) -> int:
        """Return the group that serves a shard as far as this replica knows."""
        state = self._state
        if shard in state.serving:
            return state.group
        return state.likely_holder(shard) or state.configuration.owners[shard]

    def _try_other_group(self, frame: ShardFrame) -> None:
        """Turn to the next group that may hold the shard of a frame that a group could not answer:
        an earlier owner serves it until the new one has taken it over."""
        state, queue = self._state, frame.queue
        if frame.group != queue.group:
            return  # another frame has failed first
        others = [group for group in state.owner_history[queue.shard] if group != state.group]
        queue.attempts += 1
        if queue.shard in state.serving or not others:
            queue.group = self._probable_group(queue.shard)
        else:
            queue.group = others[queue.attempts % len(others)]

    # --- timing -----------------------------------------------------------------------------------

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time of the next timeout or retry, 0 if there are unsent requests."""
        if self._unsent:
            return 0
        return earliest(self._check_at if self._in_flight else None, self._connections.next_wakeup)

    def _check_frames(self, now: Nanos) -> None:
        """Send frames again that are due, and fail those whose deadline has passed."""
        self._check_at = now + SECOND
        for frame in list(self._in_flight.values()):
            if now >= frame.deadline:
                del self._in_flight[frame.number]
                self.counts["late"] += 1
                reply = frame.failure_reply
                self._on_done(*frame.batch.fail(reply), reply)
            elif now >= frame.retry_at:
                if frame.target != NO_NODE:  # it did not respond
                    self._connections.follow_redirect(str(frame.target), NO_NODE)
                    self._try_other_group(frame)
                self._send(frame, now)
            self._check_at = min(self._check_at, frame.deadline, frame.retry_at)

    # --- sending ----------------------------------------------------------------------------------

    def send_due(self, now: Nanos) -> list[bytes]:
        """Send what is due. Returns the frames for this replica's own request handler."""
        if (registry := self._state.registry) is not None and not self._connections.store:
            self._connections.expect_store(registry.store)
        if self._state.configuration.number != self._configuration:
            self._configuration = self._state.configuration.number
            endpoints = self._state.endpoints
            self._connections.update({group: one.clients for group, one in endpoints.items()})
        unsent, self._unsent = self._unsent, set()
        for shard in unsent:
            queue = self._queues[shard]
            for mode in (WRITE, READ):
                for batch in queue.buffer.take(mode):
                    if len(batch):
                        frame = ShardFrame(queue, batch, now)
                        self._in_flight[frame.number] = frame
                        self._send(frame, now)
        if self._in_flight and now >= self._check_at:
            self._check_frames(now)
        local_frames, self._local_frames = self._local_frames, []
        return local_frames

    def _send(self, frame: ShardFrame, now: Nanos) -> None:
        frame.group = frame.queue.group
        server = self._connections.leader_of(frame.group, self._state.group)
        mode = frame.batch.mode
        if server == self._replica.clients:
            self._local_frames.append(msgpack.packb((mode, frame.frame)))
        elif not self._connections.send(server, ClientRequest(mode, frame.frame)):
            self._try_other_group(frame)
            self._retry(frame, now + NO_LEADER_BACKOFF)
            return
        self.counts["frames"] += 1
        self.counts["repeated"] += frame.unrejected_sends > 0
        frame.target, frame.retry_at = server, now + RETRY_AFTER
        self._check_at = min(self._check_at, frame.retry_at)
        frame.unrejected_sends += 1

    def _retry(self, frame: ShardFrame, at: Nanos) -> None:
        frame.retry(at)
        self._check_at = min(self._check_at, at)

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, now: Nanos) -> list[Received]:
        """Handle what other replicas have sent. Returns the messages of kinds that are unknown
        here."""
        unknown = []
        for event in self._connections.receive():
            if isinstance(event, LinkChanged):
                for frame in self._in_flight.values():
                    if frame.target == (NO_NODE if event.up else event.link.principal):
                        self._retry(frame, now)
            elif isinstance(event, Received) and not self.handle_message(
                event.link.principal, event.message, now
            ):
                unknown.append(event)
        return unknown

    def handle_message(self, server: str, message: object, now: Nanos) -> bool:
        """Handle a message of a replica. Returns False if it is of no kind that is known here."""
        if type(message) is ClientResponse:
            for response in message.frames:
                self._on_response(response)
        elif type(message) is Rejected:
            self._connections.on_sender_known(message.sender, server)
            leader_known = self._connections.follow_redirect(server, message.leader)
            for frame in self._rejected_frames(message.numbers):
                frame.unrejected_sends -= not message.unknown
                if frame.target == server:
                    if message.leader == NO_NODE:
                        self._try_other_group(frame)
                    self._retry(frame, now if leader_known else now + NO_LEADER_BACKOFF)
        elif type(message) is WrongShard:
            self._on_wrong_shard(server, message, now)
        elif type(message) is Time:
            self._connections.on_sender_known(message.sender, server)
        elif type(message) is Configuration:
            configuration = message.configuration
            if configuration is not None and configuration.number > self._configuration:
                groups = configuration.groups
                self._connections.update({group: one.clients for group, one in groups.items()})
        return type(message) in _KNOWN_KINDS

    def _rejected_frames(self, numbers: Iterable[int]) -> list[ShardFrame]:
        return [self._in_flight[number] for number in numbers if number in self._in_flight]

    def _on_wrong_shard(self, server: str, message: WrongShard, now: Nanos) -> None:
        """Send refused requests to the group that probably serves their shard."""
        frames = self._rejected_frames(message.numbers)
        delays = {queue: queue.backoff() for queue in {frame.queue for frame in frames}}
        for frame in frames:
            frame.unrejected_sends -= 1
            if message.holder:
                frame.queue.group = message.holder
            else:
                self._try_other_group(frame)
            if frame.target == server:
                self._retry(frame, now + delays[frame.queue])
        if message.holder not in self._connections.groups:
            self._connections.send(server, GetConfiguration(0, -1))

    def _on_response(self, response: bytes) -> None:
        number = response_number(response)
        frame = None if number is None else self._in_flight.get(number)
        if frame is None:
            return
        try:
            owners, calls, truncated = frame.batch.on_response(response)
        except ValueError:
            return  # from an incompatible version: the frame is sent again
        del self._in_flight[frame.number]
        frame.queue.refusals, frame.queue.group = 0, frame.group
        self._on_done(owners, calls, truncated, b"")
