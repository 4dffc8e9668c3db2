"""Polling of the shard controller by a group's leader, which asks for admission to the store and
for the next configuration. It does no I/O.

A controller with the data of release 0.2 has no group identities until its format level has risen.
So a group that was never admitted also sends `GetConfiguration` with the request number
`WITHOUT_ADMISSION`, which only such a controller answers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.kv.format_level import FIRST_LEVEL
from engine.kv.messages import Configuration, GetConfiguration
from engine.sansio import SECOND, Link, Nanos, peer
from engine.shards.admission import configuration_checksum
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import AdoptConfiguration, LogCommand, RecordIdentities
from engine.shards.messages import EMPTY, MEMBER, WITHOUT_ADMISSION, Admission, GetAdmission
from engine.shards.registry import merge_registries

POLL_INTERVAL: Nanos = SECOND // 10
"""Interval at which a group's leader asks the controller for the next configuration, and asks the
new owner of a shard whether it has stored the shard."""

Send = Callable[[Link, object], None]


class ControllerFollower:
    """Polls the replicas of the shard controller in turn, and proposes each new configuration to
    the group's log. `identity` becomes the group's identity if it has none yet."""

    def __init__(
        self, state: GroupState, identity: str, send: Send, propose: Callable[[LogCommand], None]
    ) -> None:
        self._state, self._identity, self._send, self._propose = state, identity, send, propose
        self.poll_at: Nanos = 0
        self.other_controllers: tuple[str, ...] = ()
        """Endpoints of the controller that an operator has supplied, for example after rebuilding
        it. They are polled in addition to those in the configuration."""
        self.listed_controllers: Callable[[], Iterable[str]] = tuple
        """Returns the endpoints of the controller in the cluster file, if there is one."""
        self.refusal = ""
        """Reason that the controller gave in its last answer for refusing this group; "" if it did
        not refuse."""
        self._turn = 0
        self._checksum = state.configuration, configuration_checksum(state.configuration)

    @property
    def controllers(self) -> tuple[str, ...]:
        """Return the endpoints of the shard controller's replicas, which are polled in turn."""
        known = self._state.configuration.controllers
        return tuple(dict.fromkeys((*known, *self.other_controllers, *self.listed_controllers())))

    def poll(self, now: Nanos) -> None:
        """Ask the shard controller for admission and for the next configuration, if `POLL_INTERVAL`
        has passed. Also propose an identity for the group if it has none and its format level
        allows one."""
        if now < self.poll_at:
            return
        self.poll_at = now + POLL_INTERVAL
        state, controllers = self._state, self.controllers
        if not state.identity and state.format_level > FIRST_LEVEL:
            self._propose(RecordIdentities(0, self._identity, None))
        if not controllers:
            return
        self._turn += 1
        link = peer(controllers[self._turn % len(controllers)])
        if state.identity and state.registry is None:  # only the controller's leader records it
            for controller in controllers:
                self._send(peer(controller), self._request())
        elif not state.is_empty or state.identity:
            self._send(link, self._request())
        if state.registry is None and link.principal in state.configuration.controllers:
            self._send(link, GetConfiguration(WITHOUT_ADMISSION, state.configuration.number + 1))

    def _request(self) -> GetAdmission:
        state = self._state
        if self._checksum[0] is not state.configuration:
            self._checksum = state.configuration, configuration_checksum(state.configuration)
        return GetAdmission(
            state.group,
            state.identity,
            state.registry.store if state.registry else "",
            EMPTY if state.is_empty else MEMBER,
            state.shard_count,
            state.configuration.number,
            self._checksum[1],
        )

    def on_message(self, message: Admission | Configuration) -> None:
        """Handle an answer of the controller: if it contains new group identities or the next
        configuration, propose them to the group's log."""
        state = self._state
        if isinstance(message, Admission):
            if message.identity != state.identity:
                return  # the group has got its identity since the request
            self.refusal, registry = message.refusal, message.registry
            if registry is not None and state.identity:
                merged = merge_registries(state.registry or registry, registry)
                if merged != state.registry:
                    self._propose(RecordIdentities(0, state.identity, merged))
        elif state.registry is not None:
            return
        if message.configuration is not None and state.can_adopt(message.configuration):
            self._propose(AdoptConfiguration(0, message.configuration))
