"""Forwards frames of store requests to the leader until each is answered or times out.

If this replica is the leader, frames go directly to its own request handler; otherwise they go over
a connection to the leader's client endpoint. A frame that was rejected or lost is sent again
unchanged: the sessions in it ensure that each write is applied only once, whichever replica
receives it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import msgpack  # type: ignore[import-untyped]
import zmq

from engine.errors import EngineError
from engine.kernels.resp import CommandBatch, RequestBuffer, response_number
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.messages import READ, WRITE, ClientRequest, ClientResponse, GetTime, Time
from engine.raft.messages import LeaderMissed
from engine.raft.node import NO_NODE
from engine.redis.store.in_flight_frame import NO_LEADER_BACKOFF, RETRY_AFTER, InFlightFrame
from engine.redis.store.store_access import BatchCallback
from engine.replica.batching import AdaptiveBatching
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND, LinkChanged, Nanos, Received, earliest
from engine.wire.endpoint import ReconnectingDialer

if TYPE_CHECKING:
    from engine.replica.replica_process import ReplicaProcess

ENDPOINT_REFRESH_INTERVAL: Nanos = SECOND
"""Minimum time between two reads of the members' endpoints."""


class LeaderForwarder:
    """Leader redirect for store requests: sends the frames of `request_buffer` to the current
    leader.

    `member_endpoints` returns the client endpoint of each member. Each frame has a timeout, and is
    retried when the leader changes, rejects it or does not respond. `on_done` is called once a
    frame is answered or has failed.
    """

    replica: ReplicaProcess

    def __init__(
        self,
        request_buffer: RequestBuffer,
        member_endpoints: Callable[[], Mapping[int, str]],
        token: str | None,
        on_done: BatchCallback,
    ) -> None:
        self.request_buffer = request_buffer
        self._member_endpoints, self._token = member_endpoints, token
        self._on_done = on_done
        self.replicated_time: Nanos = 0
        """Latest replicated time that another member has reported."""
        self.counts = {"frames": 0, "repeated": 0, "late": 0}
        self._in_flight: dict[int, InFlightFrame] = {}
        self._batching = AdaptiveBatching(), AdaptiveBatching()
        self._sent_counts = [0, 0]
        self._local_frames: list[bytes] = []
        self._known_leader = (NO_NODE, 0)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._endpoints_read_at: Nanos = -ENDPOINT_REFRESH_INTERVAL
        self._connections: dict[int, ReconnectingDialer] = {}
        """Connections to the other members."""

    # --- timing -----------------------------------------------------------------------------------

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        connections = self._connections.values()
        return tuple([source for connection in connections for source in connection.pollables()])

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time of the next timeout or retry."""
        times = [connection.wake_at for connection in self._connections.values()]
        times += [min(frame.deadline, frame.retry_at) for frame in self._in_flight.values()]
        for mode in (WRITE, READ):
            if self.request_buffer.pending(mode) and not self._has_in_flight(mode):
                times.append(self._batching[mode].deadline)
        return earliest(*times)

    def is_idle(self, now: Nanos) -> bool:
        """Return whether `send_due` would do nothing."""
        wakeup = self.next_wakeup
        if wakeup is not None and wakeup <= now:
            return False
        if self._in_flight and self._known_leader != self._current_leader():
            return False
        return not any(self._batch_ready(mode, now) for mode in (WRITE, READ))

    def _has_in_flight(self, mode: int) -> bool:
        return any(frame.batch.mode == mode for frame in self._in_flight.values())

    def _batch_ready(self, mode: int, now: Nanos) -> bool:
        pending = self.request_buffer.pending(mode)
        if not pending or self._has_in_flight(mode):
            return False
        return self._batching[mode].should_send(pending, now)

    # --- sending ----------------------------------------------------------------------------------

    def send_due(self, now: Nanos) -> list[bytes]:
        """Send the frames that are due. Returns those for this replica's own request handler."""
        leader = self._current_leader()
        if leader != self._known_leader:
            self._known_leader = leader
            for frame in self._in_flight.values():
                frame.retry(now)
        for mode in (WRITE, READ):
            if self._batch_ready(mode, now):
                batches = [batch for batch in self.request_buffer.take(mode) if len(batch)]
                self._sent_counts[mode] = sum(map(len, batches))
                for batch in batches:
                    self.add_batch(batch, now)
        for frame in self._in_flight.values():
            if now >= frame.retry_at:
                self._send(frame, now)
        local_frames, self._local_frames = self._local_frames, []
        return local_frames

    def add_batch(self, batch: CommandBatch, now: Nanos) -> None:
        """Send these requests in a frame of their own."""
        self._in_flight[batch.number] = InFlightFrame(batch, now)

    def _current_leader(self) -> tuple[int, int]:
        return self.replica.raft.leader, self.replica.raft.term

    def _send(self, frame: InFlightFrame, now: Nanos) -> None:
        leader = self.replica.raft.leader
        request = ClientRequest(frame.batch.mode, frame.frame)
        if leader == self.replica.raft.node_id:
            self._local_frames.append(msgpack.packb(tuple(request)))
        else:
            connection = self._connection_to(leader, now)
            if connection is None or not connection.send(request):
                frame.retry(now + NO_LEADER_BACKOFF)
                return
        self.counts["frames"] += 1
        if frame.unrejected_sends:
            self.counts["repeated"] += 1
            self.replica.post(LeaderMissed())
        frame.target, frame.retry_at = leader, now + RETRY_AFTER
        frame.unrejected_sends += 1

    # --- connections to other members -------------------------------------------------------------

    def connect_all(self, now: Nanos) -> None:
        """Connect to all members in advance, so that a new leader can be used at once."""
        self._endpoints_read_at = now
        endpoints = dict(self._member_endpoints())
        endpoints.pop(self.replica.raft.node_id, None)
        for member, connection in list(self._connections.items()):
            if connection.address != endpoints.get(member):
                del self._connections[member]
                self.replica.sockets.unwatch(connection)
                connection.close()
        for member in endpoints.keys() - self._connections.keys():
            try:
                connection = ReconnectingDialer(
                    endpoints[member], context=self._context, role="client", token=self._token
                )
            except EngineError:
                continue  # the address may be corrected later
            self._connections[member] = connection
            self.replica.sockets.watch(connection)

    def _connection_to(self, member: int, now: Nanos) -> ReconnectingDialer | None:
        refresh_at = self._endpoints_read_at + ENDPOINT_REFRESH_INTERVAL
        connection = self._connections.get(member)
        is_down = connection is None or connection.link is None  # the member may have moved
        if is_down and member != NO_NODE and now >= refresh_at:
            self.connect_all(now)
        return self._connections.get(member)

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, now: Nanos) -> None:
        """Handle what the other members have sent."""
        for member, connection in list(self._connections.items()):
            for event in connection.poll():
                if type(event) is Received:
                    self.handle_message(event.message, now)
                elif type(event) is LinkChanged:
                    self._on_link_change(member, event.up, now)

    def handle_message(self, message: object, now: Nanos) -> None:
        """Handle a response, a rejection or a time report."""
        if type(message) is ClientResponse:
            for frame in message.frames:
                self._on_response(frame, now)
        elif type(message) is Rejected:
            self._on_rejected(message, now)
        elif type(message) is Time:
            self.replicated_time = max(self.replicated_time, message.time)

    def _on_response(self, response: bytes, now: Nanos) -> None:
        number = response_number(response)
        frame = None if number is None else self._in_flight.get(number)
        if frame is None:
            return
        batch = frame.batch
        try:
            owners, calls, truncated = batch.on_response(response)
        except ValueError:
            return  # from an incompatible version: the frame is sent again
        del self._in_flight[batch.number]
        if not self._has_in_flight(batch.mode):
            self._batching[batch.mode].on_replies_sent(
                self._sent_counts[batch.mode], self.request_buffer.pending(batch.mode), now
            )
        self._on_done(owners, calls, truncated, b"")

    def _on_rejected(self, message: Rejected, now: Nanos) -> None:
        has_new_leader = self.replica.raft.leader not in (NO_NODE, message.sender)
        for number in message.numbers:
            frame = self._in_flight.get(number)
            if frame is not None:
                frame.unrejected_sends -= not message.unknown
                if frame.target == message.sender:
                    frame.retry(now if has_new_leader else now + NO_LEADER_BACKOFF)

    def _on_link_change(self, member: int, connected: bool, now: Nanos) -> None:
        if connected:
            self._connections[member].send(GetTime(0))
        for frame in self._in_flight.values():
            if frame.target == (NO_NODE if connected else member):
                frame.retry(now)

    def fail_expired(self, now: Nanos) -> None:
        """Fail the frames whose deadline has passed."""
        for number, frame in list(self._in_flight.items()):
            if now >= frame.deadline:
                del self._in_flight[number]
                self.counts["late"] += 1
                reply = frame.failure_reply
                self._on_done(*frame.batch.fail(reply), reply)

    def close(self) -> None:
        for connection in self._connections.values():
            self.replica.sockets.unwatch(connection)
            connection.close()
        self._context.destroy()
