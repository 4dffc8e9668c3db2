"""Forwarding of a gateway's request frames to the leaders that serve their shards, until each is
answered or times out. An unsharded store is treated as one group with the single shard `UNSHARDED`.

A frame that was refused, rejected or lost is sent again, to the group and the replica that are
known by then. It counts as lost if its connection or its leader has changed, or if a `LossProbe`
shows that. Each write is still applied only once, because it carries a session, and sessions move
with their shard. Frames for shards that this replica leads go directly to its own request handler.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol

import msgpack  # type: ignore[import-untyped]

from engine.kernels.resp import response_number
from engine.kv.messages import (
    EXECUTE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    Configuration,
    GetConfiguration,
    Time,
    WrongShard,
)
from engine.kv.sharding import UNSHARDED, number_for
from engine.raft.messages import DISKS_FULL, LeaderMissed
from engine.raft.node import NO_NODE
from engine.redis.executor.requests import LOW_LEVEL
from engine.redis.replies import LEVEL_TOO_LOW, NO_DISK_SPACE
from engine.redis.store.group_connections import GroupConnections
from engine.redis.store.in_flight_frame import (
    FRAME_TIMEOUT,
    SHORT_FRAME_BYTES,
    InFlightFrame,
    Route,
)
from engine.redis.store.loss_probe import LossProbe
from engine.replica.client_messages import Rejected
from engine.sansio import NEVER, SECOND, LinkChanged, Nanos, Received

if TYPE_CHECKING:
    from engine.replica.replica_process import ReplicaProcess
    from engine.shards.group.group_state import GroupState

NO_LEADER_BACKOFF: Nanos = SECOND // 50
LEVEL_GRACE: Nanos = 3 * SECOND
"""Time for which a frame waits for its group to reach `PREVIOUS_LEVEL`. The level of an old
store rises moments after its start."""
CHECK_PAUSE: Nanos = SECOND // 200
"""Minimal interval between two scans of all unanswered frames for retries and timeouts. A scan is
costly, since thousands of frames may be waiting."""
BUSY_SECONDS_MAX, TRANSFER_SECONDS_MAX = 10, 55
"""Seconds by which a frame's timeout is postponed at most, while a replica is busy with a command,
and while the frame's replica is known to be alive."""
ALIVE_FOR: Nanos = SECOND * 2 // 5
"""Time after the last echo from a replica in which no other leader is searched for."""
CONTROL_LINGER: Nanos = 10 * SECOND
"""Time after the last echo for which the control connections stay open."""
_FIRST_NUMBER = 1 << 40
"""Value from which the forwarder numbers its request messages. It is high enough to avoid the
numbers of the messages for simple commands such as GET, which compiled code assigns separately in
an unsharded store."""


class Sender(Protocol):
    """Source of requests for a `Forwarder`. It collects requests until they are due, and then adds
    them to the forwarder as frames."""

    def due_at(self, now: Nanos) -> Nanos:
        """Return the time at which `send_due` should be called. After returning NEVER, the sender
        is not asked again until it calls `Forwarder.wake`."""

    def send_due(self, now: Nanos) -> None: ...


class Forwarder:
    """Sends request frames to the leaders of their shards, and resends them until they are answered
    or time out. It also polls the `Sender`s that have further requests."""

    def __init__(self, replica: ReplicaProcess, connections: GroupConnections) -> None:
        self._replica, self._connections = replica, connections
        self.counts = {"frames": 0, "repeated": 0, "late": 0}
        self.replicated_time: Nanos = 0
        """Latest value of the store's replicated clock that another replica has reported."""
        self.echoes: dict[int, LossProbe] = {}
        """Probes in flight, by the numbers of their echoes."""
        self._senders: dict[Sender, None] = {}
        self._in_flight: dict[int, InFlightFrame] = {}
        self._unsent: list[InFlightFrame] = []
        self._check_at: Nanos = NEVER
        """Earliest time at which an unanswered frame has to be resent or times out."""
        self._close_control_at: Nanos = NEVER
        self._last_number = _FIRST_NUMBER
        self._known_leader = (NO_NODE, 0)

    # --- for senders ------------------------------------------------------------------------------

    def route_to(self, shard: int) -> Route:
        """Return a new `Route` that sends requests for a shard to the group that probably serves
        it."""
        state = self._connections.state
        return Route(shard, self._connections.own_group if state is None else _holder(state, shard))

    def route_to_group(self, group: int) -> Route:
        """Return a route to the leader of a group, whichever shards it serves."""
        return Route(UNSHARDED if self._connections.state is None else 0, group, is_fixed=True)

    def next_number(self, route: Route) -> int:
        """Return an unused number for a request message, by which its response is matched to it. In
        a sharded store, the number also encodes the shard of `route`."""
        self._last_number += 1
        is_plain = route.shard == UNSHARDED
        return self._last_number if is_plain else number_for(self._last_number, route.shard)

    def wake(self, sender: Sender) -> None:
        """Register a sender that has requests, so that its `send_due` is called when they are
        due."""
        self._senders[sender] = None

    def add(self, frame: InFlightFrame, now: Nanos) -> None:
        """Queue a new request message for sending, and start its timeout."""
        frame.deadline = frame.first_deadline(now)
        self._in_flight[frame.number] = frame
        self._unsent.append(frame)

    def retry(self, frame: InFlightFrame, at: Nanos) -> None:
        """Stop waiting for the replica to which a frame was last sent, and send the frame again at
        the time `at`."""
        frame.target, frame.retry_at = "", at
        self._check_at = min(self._check_at, at)

    def probe_later(self, frame: InFlightFrame, now: Nanos) -> None:
        """Keep waiting for the replica to which a frame was sent, and schedule the next probe."""
        frame.probe, frame.retry_at = 0, frame.next_probe_at(now)
        self._check_at = min(self._check_at, frame.retry_at)

    def frames_of(self, numbers: Iterable[int]) -> list[InFlightFrame]:
        """Return those of the frames with these numbers that are in flight."""
        return [self._in_flight[number] for number in numbers if number in self._in_flight]

    def wait_for_level(self, frame: InFlightFrame, now: Nanos) -> None:
        """Retry a frame whose group has too low a format level. After `LEVEL_GRACE`, fail it
        instead, unless it is a write that may have been executed."""
        frame.low_level_since = min(frame.low_level_since, now)
        is_in_doubt = frame.is_write and frame.unrejected_sends
        if now >= frame.low_level_since + LEVEL_GRACE and not is_in_doubt:
            del self._in_flight[frame.number]
            frame.finish(LEVEL_TOO_LOW, now)
        elif frame.retry_at:
            self.retry(frame, now + NO_LEADER_BACKOFF)

    # --- sending ----------------------------------------------------------------------------------

    def next_wakeup(self, now: Nanos) -> Nanos:
        """Return the time for the next `send_due`."""
        if self._unsent:
            return 0
        wake_at = min(self._connections.next_wakeup, self._close_control_at)
        if self._in_flight:
            raft = self._replica.raft
            is_known = self._known_leader == (raft.leader, raft.term)
            wake_at = min(wake_at, self._check_at if is_known else 0)
        for sender in self._senders:
            wake_at = min(wake_at, sender.due_at(now))
        return wake_at

    def send_due(self, now: Nanos) -> list[bytes]:
        """Send the frames that are new or due for a retry, and fail those that have timed out.
        Return the frames that are meant for this replica's own request handler."""
        raft, connections = self._replica.raft, self._connections
        connections.refresh(now)
        if self._known_leader != (raft.leader, raft.term):
            self._known_leader = raft.leader, raft.term
            for frame in self._in_flight.values():
                if frame.group == connections.own_group and frame.retry_at:
                    self.retry(frame, now)
        if now >= self._check_at:
            self._check_frames(now)
        if now >= self._close_control_at:
            self._close_control_at = NEVER
            connections.close_control()
        for sender in list(self._senders):
            if (due_at := sender.due_at(now)) <= now:
                sender.send_due(now)
                due_at = sender.due_at(now)
            if due_at == NEVER:
                del self._senders[sender]
        return self._send_frames(now) if self._unsent else []

    def _check_frames(self, now: Nanos) -> None:
        """Go through the unanswered requests: probe or queue those that are due, and fail those
        whose deadline has passed."""
        check_at = self._check_at = NEVER
        silent: dict[tuple[str, Route, int], list[InFlightFrame]] = {}
        for frame in list(self._in_flight.values()):
            if not frame.retry_at:  # it is queued
                continue
            if now >= frame.deadline and not self._extend(frame, now):
                del self._in_flight[frame.number]
                self.counts["late"] += 1
                frame.finish(frame.failure_reply, now)
            elif now < frame.retry_at:
                check_at = min(check_at, frame.deadline, frame.retry_at)
            elif frame.is_obsolete:
                del self._in_flight[frame.number]
                frame.finish(b"", now)
            elif frame.target and now < frame.resend_at:
                silent.setdefault((frame.target, frame.route, frame.mode), []).append(frame)
                frame.retry_at = frame.resend_at
                check_at = min(check_at, frame.deadline, frame.retry_at)
            else:
                if frame.target and not frame.may_wait and now > frame.heard_at + ALIVE_FOR:
                    self._on_silence(frame)
                frame.retry_at = 0
                self._unsent.append(frame)
        self._check_at = min(self._check_at, max(check_at, now + CHECK_PAUSE))
        for frames in silent.values():
            probe = LossProbe(self, frames)
            self.echoes[probe.echo_number] = probe
            self.add(probe, now)

    def _extend(self, frame: InFlightFrame, now: Nanos) -> bool:
        """Postpone the timeout of a sent frame by a second if its replica has recently been alive,
        or if a long-running command has kept a replica busy. Return whether it was postponed.
        Failing the frame would only make its client send that command again."""
        is_alive = now < frame.heard_at + 2 * SECOND and frame.extensions < TRANSFER_SECONDS_MAX
        is_busy = now < self._replica.busy_at + 2 * SECOND and frame.extensions < BUSY_SECONDS_MAX
        if not (is_alive or (is_busy and frame.target)):
            return False
        frame.deadline, frame.extensions = now + SECOND, frame.extensions + 1
        return True

    def _on_silence(self, frame: InFlightFrame) -> None:
        if frame.group == self._connections.own_group:
            self._replica.post(LeaderMissed())
        self._connections.follow_redirect(frame.target, NO_NODE)
        self._try_other_group(frame)

    def _send_frames(self, now: Nanos) -> list[bytes]:
        frames, self._unsent, connections = self._unsent, [], self._connections
        local: list[bytes] = []
        shared: dict[str, list[bytes]] = {}
        for frame in frames:
            if frame.number not in self._in_flight:
                continue
            frame.group, retry_at = frame.route.group, frame.refresh(now)
            if isinstance(frame, LossProbe):
                self._send_echo(frame, local, now)
            else:
                frame.probe = 0
            server = connections.leader_of(frame.group, now)
            if not server and frame.ends_request:
                server = connections.guess_leader(now)
            if server == connections.own_endpoint:
                local.append(msgpack.packb((frame.mode, frame.frame)))
            elif server and frame.mode == EXECUTE and len(frame.frame) <= SHORT_FRAME_BYTES:
                if len(waiting := shared.setdefault(server, [])) == 1000:
                    connections.send(server, ClientRequests(EXECUTE, tuple(waiting)))
                    waiting.clear()
                waiting.append(frame.frame)
            elif not connections.send(server, ClientRequest(frame.mode, frame.frame)):
                self._try_other_group(frame)
                self._back_off(frame, now)
                continue
            if not isinstance(frame, LossProbe):
                self.counts["frames"] += 1
                if frame.unrejected_sends > 0:
                    self.counts["repeated"] += 1
            frame.target, frame.retry_at = server, retry_at
            frame.unrejected_sends += 1
            self._check_at = min(self._check_at, retry_at)
        for server, waiting in shared.items():
            connections.send(server, ClientRequests(EXECUTE, tuple(waiting)))
        return local

    def _send_echo(self, probe: LossProbe, local: list[bytes], now: Nanos) -> None:
        if (echo := probe.take_echo()) is None:
            return
        if probe.server == self._connections.own_endpoint:
            local.append(msgpack.packb(tuple(echo)))
        else:
            self._connections.send_control(probe.server, echo)
            self._close_control_at = now + CONTROL_LINGER

    def _back_off(self, frame: InFlightFrame, now: Nanos) -> None:
        """Retry a frame after a short pause, because no leader is known. Frames with a distant
        deadline, such as blocking commands, pause longer, since there may be thousands of them."""
        frame.on_unreachable(now)
        may_wait_long = frame.deadline - now > FRAME_TIMEOUT + SECOND
        self.retry(frame, now + NO_LEADER_BACKOFF * (5 if may_wait_long else 1))

    def _try_other_group(self, frame: InFlightFrame) -> None:
        """Route a frame to the next group that may hold its shard, after the current group could
        not answer. Earlier owners are candidates, since they serve a shard until the new owner has
        taken it over."""
        state, route = self._connections.state, frame.route
        if state is None or route.is_fixed or frame.group != route.group:
            return  # if the groups differ, another frame has already changed the route
        is_current = self._replica.raft.leader != NO_NODE  # only a leader learns of new owners
        groups = state.owner_history[route.shard] if is_current else state.endpoints
        others = [group for group in groups if group != state.group]
        route.attempts += 1
        if route.shard in state.serving or not others:
            route.group = _holder(state, route.shard)
        else:
            route.group = others[route.attempts % len(others)]

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, now: Nanos) -> list[Received]:
        """Handle the messages that other replicas have sent, such as responses and redirects.
        Return the messages of other kinds, for the caller to handle."""
        unknown = []
        for event in self._connections.receive():
            if isinstance(event, LinkChanged):
                for frame in self._in_flight.values():
                    if frame.retry_at and frame.target == (
                        "" if event.up else event.link.principal
                    ):
                        self.retry(frame, now)
            elif isinstance(event, Received) and not self.handle_message(
                event.link.principal, event.message, now
            ):
                unknown.append(event)
        return unknown

    def handle_message(self, server: str, message: object, now: Nanos) -> bool:
        """Handle a message from the replica at `server`. Return False if the forwarder does not
        handle this kind of message."""
        if type(message) is ClientResponse:
            for response in message.frames:
                self._on_response(server, response, now)
        elif type(message) is Rejected:
            self._on_rejected(server, message, now)
        elif type(message) is WrongShard:
            self._on_wrong_shard(server, message, now)
        elif type(message) is Time:
            self._connections.on_sender_known(message.sender, server)
            self.replicated_time = max(self.replicated_time, message.time)
        elif type(message) is Configuration and message.configuration is not None:
            self._connections.on_configuration(message.configuration)
        else:
            return False
        return True

    def _on_response(self, server: str, response: bytes, now: Nanos) -> None:
        number = response_number(response) or 0
        frame = self._in_flight.get(number)
        try:
            if frame is None:
                if number in self.echoes:
                    self.echoes[number].on_echo(response, now)
                return
            frame.responder = server
            if not frame.on_response(response, now):
                return
        except ValueError:
            return  # from an incompatible version: the frame is sent again
        del self._in_flight[frame.number]
        frame.route.refusals, frame.route.group = 0, frame.group
        frame.finish(b"", now)

    def _on_rejected(self, server: str, message: Rejected, now: Nanos) -> None:
        connections = self._connections
        connections.on_sender_known(message.sender, server)
        is_known = connections.follow_redirect(server, message.leader)
        for frame in self.frames_of(message.numbers):
            if not message.unknown:
                frame.unrejected_sends -= 1
            if message.reason == DISKS_FULL and frame.is_write and not frame.unrejected_sends:
                del self._in_flight[frame.number]
                frame.finish(NO_DISK_SPACE, now)
            elif message.reason == LOW_LEVEL:
                self.wait_for_level(frame, now)
            elif frame.target == server and frame.retry_at:
                if message.leader == NO_NODE:
                    self._try_other_group(frame)
                if is_known and connections.leader_of(frame.group, now) not in ("", server):
                    self.retry(frame, now)
                else:
                    self._back_off(frame, now)

    def _on_wrong_shard(self, server: str, message: WrongShard, now: Nanos) -> None:
        """Send refused requests to the group that probably serves their shard."""
        frames = self.frames_of(message.numbers)
        delays = {route: route.backoff() for route in {frame.route for frame in frames}}
        for frame in frames:
            frame.unrejected_sends -= 1
            if message.holder and not frame.route.is_fixed:
                frame.route.group = message.holder
            else:
                self._try_other_group(frame)
            if frame.target == server and frame.retry_at:
                self.retry(frame, now + delays[frame.route])
        if message.holder not in self._connections.groups:
            self._connections.send(server, GetConfiguration(0, -1))


def _holder(state: GroupState, shard: int) -> int:
    """Return the group that serves a shard as far as this replica knows."""
    if shard in state.serving:
        return state.group
    return state.likely_holder(shard) or state.configuration.owners[shard]
