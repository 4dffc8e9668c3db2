"""Simulated gateway: the production forwarder, task senders and message feeds, without sockets.

A real gateway runs inside a replica and reads that replica's state directly. The simulated one is a
separate process, so that all its requests cross the faulty network. It reads the state of some
running replica of its group instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, partialmethod
from types import SimpleNamespace
from typing import Any, cast

from engine.kv.messages import ClientRequest, ClientRequests, GetTime
from engine.kv.server.request_handler import KvRequestHandler
from engine.redis.executor.requests import Result
from engine.redis.lua.process import LuaProcess
from engine.redis.replies import OUTAGES, EncodedReply
from engine.redis.store import group_connections, request_buffers, task_sessions
from engine.redis.store.group_connections import GroupConnections, MemberConnections
from engine.redis.store.jobs import Job, Pipeline, Share
from engine.redis.store.store_access import StoreAccess
from engine.redis.store.task_frames import TaskFrame
from engine.redis.store.task_sender import TaskSender
from engine.sansio import NEVER, Event, Link, LinkChanged, Nanos, Ready, Send, control, peer
from engine.testing.simulations.kv.simulated_replica import KvNode, StoreGroup
from engine.testing.simulator.mutation import Patch, apply_patches


class _Dialer:
    """Replacement for `ReconnectingDialer` that uses the simulated network. All dialers of a
    gateway share one list of events, which the first `poll` returns."""

    wake_at = None

    def __init__(self, gateway: SimulatedGateway, link: Link) -> None:
        self._gateway, self._link = gateway, link

    def send(self, message: object) -> bool:
        messages = [message]
        if type(message) is ClientRequests and not self._gateway.store.is_sharded:
            messages = [ClientRequest(message.mode, frame) for frame in message.frames]
        self._gateway.sends += [Send(self._link, one) for one in messages]
        return self._link.principal in self._gateway.connected

    def poll(self) -> list[Event]:
        events, self._gateway.events = self._gateway.events, []
        return events

    def close(self) -> None:
        """Leave the connection open: a simulated process cannot close one."""


class SimulatedGateway:
    """Simulated process that forwards Redis commands to the store. It also plays the role of the
    replica for its `StoreAccess`.

    `on_returned` is called with each pipeline whose commands are no longer in flight. A client's
    `on_attempt_failed` is called for each attempt of a blocking command that gets no answer.
    """

    sockets = SimpleNamespace(
        watch=lambda dialer: None, unwatch=lambda dialer: None, needs_poll=lambda dialer: True
    )
    busy_at = -NEVER

    def __init__(
        self, name: str, group: StoreGroup, home: KvNode, on_returned: Callable[[Pipeline], None]
    ) -> None:
        self.clients, self._group, self._home = name, group, home
        self.environment = SimpleNamespace(now=lambda: group.queue.now)
        self.events: list[Event] = []
        self.sends: list[Send] = []
        self.dialed: list[str] = []
        self.connected: set[str] = set()
        self._actions: list[Callable[[], None]] = []
        # Patch the name `os` in single modules, and not `os.urandom` itself. Finalizers call that
        # function at unpredictable times, which would make the run irreproducible.
        random_os = SimpleNamespace(urandom=group.queue.rng.randbytes)
        self._patches = (
            Patch(cast("type", request_buffers), "os", lambda _: random_os),
            Patch(cast("type", task_sessions), "os", lambda _: random_os),
            # Without renewals, a client that does not read looks to the leader like a dead gateway.
            Patch(cast("type", task_sessions), "RENEW_AFTER", lambda _: NEVER),
            Patch(cast("type", group_connections), "ReconnectingDialer", lambda _: self._dial),
            Patch(cast("type", group_connections), "ControlDialer", lambda _: self._dial_control),
            Patch(TaskSender, "_on_wait_done", lambda old: partialmethod(_observe_cancel, old)),
        )
        replica: Any = self
        if home.handler.is_sharded:
            connections = GroupConnections(replica, None)
        else:
            connections = MemberConnections(replica, None, self._member_endpoints)
        connections.close()  # only its ZeroMQ context
        with apply_patches(self._patches):
            self.store = StoreAccess(replica, connections, LuaProcess(), _on_batch, on_returned)
            connections.on_client_connected(group.queue.now)
        self.store._unless_waiting = partial(_observe, self.store._unless_waiting)  # type: ignore[method-assign]
        self.process = group.start(name, "client", self)

    def call(self, action: Callable[[], None]) -> None:
        """Run `action` in the gateway's next loop iteration, where it may send requests to the
        store."""
        self._actions.append(action)
        self.process.wake()

    # --- the replica ------------------------------------------------------------------------------

    @property
    def raft(self) -> SimpleNamespace:
        return SimpleNamespace(node_id=-1, leader=self._home.raft.leader, term=self._home.raft.term)

    @property
    def request_handler(self) -> KvRequestHandler:
        return self._home.handler

    def post(self, event: object) -> None:
        """Ignore an event for the replica's Raft core, such as a hint that the leader is silent.
        The simulated gateway has no such core."""

    def _member_endpoints(self) -> dict[int, str]:
        return {member: name for name, member in self._group.member_ids.items()}

    def _dial(self, server: str, **_: object) -> _Dialer:
        self.dialed.append(server)
        return _Dialer(self, peer(server))

    def _dial_control(self, server: str, **_: object) -> _Dialer:
        return _Dialer(self, control(server))

    # --- the core ---------------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        if not (self._home.alive and self._home.raft.leader):
            leader = cast("KvNode | None", self._group.leader())
            if leader is not None and leader.handler.is_sharded == self.store.is_sharded:
                self._home = leader
        for event in events:
            if isinstance(event, LinkChanged):
                if event.up:
                    self.connected.add(event.link.principal)
                else:
                    self.connected.discard(event.link.principal)
        self.events += events
        with apply_patches(self._patches):
            self.store.receive(now)
            while self._actions:
                self._actions.pop(0)()
            self.store.send_due(now)
        while self.dialed:
            self.dialed.remove(server := min(self.dialed))
            if server in self.connected:
                self.process.deliver(LinkChanged(peer(server), True))
            else:
                self.sends.append(Send(peer(server), GetTime(0)))  # connects; the message is lost

    def ready(self) -> Ready:
        sends, self.sends = sorted(self.sends, key=lambda send: send.link.principal), []
        wake_at = self.store.next_wakeup(self._group.queue.now)
        return Ready(sends=tuple(sends), wake_at=None if wake_at == NEVER else wake_at)

    def check(self) -> None:
        """Check invariants, as every `Core` does: here there are none."""


def _observe(original: Any, pipeline: Pipeline, job: Job, result: Result) -> Any:
    if result in OUTAGES:
        pipeline.client.on_attempt_failed()
    return original(pipeline, job, result)


def _observe_cancel(
    sender: TaskSender, original: Any, share: Share, frame: TaskFrame, *outcome: Any
) -> None:
    """Report a cancelled command whose outcome is unknown. Its client gets nil, but it may have
    popped an element, which the leader then puts back."""
    if not frame.tasks and frame.results is None:
        cast("Any", share.pipeline.client).on_attempt_failed()
    original(sender, share, frame, *outcome)


def _on_batch(owners: list[Any], calls: list[Any], truncated: list[Any], error: bytes) -> None:
    """Pass the store's responses to the Redis commands that wait for them. `calls` has (receiver,
    response) pairs, and a receiver without a response gets `error`. `truncated` is ignored, because
    the simulation's responses are too short to be cut off."""
    for receiver, response in calls:
        if response is None:
            receiver.on_error(EncodedReply(error))
        else:
            receiver.on_response(response)
