"""Conversion of an unsharded store into a group of a sharded one, without I/O."""

from __future__ import annotations

from engine.kv.messages import Configuration, GetConfiguration
from engine.raft.node import NO_NODE
from engine.record import Record
from engine.replica.client_messages import AdminReply
from engine.sansio import SECOND, Link, Nanos, peer
from engine.shards.group.follower import POLL_INTERVAL, Send
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import EnableSharding
from engine.shards.messages import (
    CONVERTING,
    WITHOUT_ADMISSION,
    Admission,
    GetAdmission,
    RequestSharding,
)

CONSENT_TIMEOUT: Nanos = 5 * SECOND
HAS_KEYS = "the store has keys, so it can only be the first group of a sharded store"
NO_CONSENT = "the shard controller does not answer, or has no configuration yet"


class GroupIdentity(Record):
    """Role in a sharded store with which a replica is started: its group number, and the peer
    endpoints of the shard controller."""

    group: int
    controllers: tuple[str, ...]


def sharding_refusal(state: GroupState | None, request: RequestSharding) -> str:
    """Return the reason why a store has not become the group that an operator's request asks for;
    "" if it has. `state` is None if the store is still unsharded."""
    if state is None:
        return HAS_KEYS
    if (state.group, state.shard_count) != (request.group, request.shard_count):
        return f"it is group {state.group} of a store with {state.shard_count} shards already"
    return ""


class Conversion:
    """Conversion of an unsharded store into a group of a sharded store, as run by the leader. It
    appends `EnableSharding` at an operator's request, or by itself if the replica was started with
    an `identity`.

    A store that keeps its keys serves all shards as soon as it is converted, so it needs the shard
    controller's consent first. Otherwise an empty store that was started in place of a group with
    lost data would serve those shards as empty.
    """

    def __init__(self, identity: GroupIdentity | None, send: Send) -> None:
        self._identity, self._send = identity, send
        self.is_active = identity is not None
        """True while the leader must keep calling `step`, because a conversion is pending."""
        self.poll_at: Nanos = 0
        self._operators: dict[tuple[Link, int], RequestSharding] = {}
        self._unconfirmed: RequestSharding | None = None
        self._deadline: Nanos = 0
        self._commands: list[EnableSharding] = []

    def on_request(self, now: Nanos, link: Link, request: RequestSharding) -> None:
        """Begin the conversion that an operator requests, unless the request is a retry."""
        if (link, request.number) in self._operators:
            return
        self._operators[link, request.number] = request
        self.is_active, self.poll_at = True, now
        if request.holds_all:
            self._unconfirmed, self._deadline = request, now + CONSENT_TIMEOUT
        else:
            self._commands.append(EnableSharding(0, *request[1:]))

    def on_connect(self) -> None:
        """Handle a new connection by polling the shard controller again at once, since requests
        that were sent before it was open are lost."""
        self.poll_at = 0

    def on_disconnect(self, link: Link) -> None:
        """Drop the pending requests of an operator whose connection has closed."""
        self._operators = {key: one for key, one in self._operators.items() if key[0] != link}

    def step(self, now: Nanos) -> list[EnableSharding]:
        """Poll the shard controller if the conversion is waiting for its answer, and return any
        `EnableSharding` commands to append to the log."""
        request = self._unconfirmed
        if request is not None and now >= self._deadline:
            self.fail(NO_CONSENT)
        elif now >= self.poll_at:
            self.poll_at = now + POLL_INTERVAL
            if request is not None:
                claim = GetAdmission(request.group, "", "", CONVERTING, request.shard_count, -1, 0)
                self._ask(request.controllers, claim, GetConfiguration(WITHOUT_ADMISSION, 0))
            elif self._identity is not None:  # any configuration has the number of shards
                self._ask(self._identity.controllers, GetConfiguration(0, 0))
        self.is_active = self._identity is not None or self._unconfirmed is not None
        commands, self._commands = self._commands, []
        return commands

    def _ask(self, controllers: tuple[str, ...], *requests: object) -> None:
        for controller in controllers:
            for request in requests:
                self._send(peer(controller), request)

    def on_message(self, message: Admission | Configuration) -> None:
        """Handle the shard controller's answer during a conversion. If it consents, queue the
        `EnableSharding` command; if it refuses, reject the operators' requests."""
        request, identity = self._unconfirmed, self._identity
        if isinstance(message, Admission) and message.refusal:
            self.fail(message.refusal)
        elif isinstance(message, Admission) or message.configuration is not None:
            if request is not None:
                self._unconfirmed = None
                self._commands.append(EnableSharding(0, *request[1:]))
            elif identity is not None and message.configuration is not None:
                count = len(message.configuration.owners)
                group, controllers = identity
                self._commands = [EnableSharding(0, group, count, controllers, False)]

    def finish(self, state: GroupState | None) -> None:
        """Reply to the operators who requested the conversion, once `EnableSharding` has been
        applied. `state` is the new group's state, or None if the store could not be converted."""
        for (link, number), request in self._operators.items():
            self._send(link, AdminReply(number, sharding_refusal(state, request), NO_NODE))
        self._operators, self._unconfirmed = {}, None

    def fail(self, reason: str, leader: int = NO_NODE) -> None:
        """Reject all pending requests of operators to convert this store, giving `reason`."""
        for link, number in self._operators:
            self._send(link, AdminReply(number, reason, leader))
        self._operators, self._unconfirmed, self._commands = {}, None, []
        self.is_active = self._identity is not None
