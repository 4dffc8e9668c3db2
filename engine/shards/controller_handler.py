"""Request handling on the replicas of the shard controller.

The controller is an ordinary unsharded store whose keys hold the configurations. So every replica
has this handler, which admits groups and sends them configurations if its store contains any.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from engine.kv import commands
from engine.kv.messages import Configuration, GetConfiguration
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.sharding import NEWEST_CONFIGURATION, ShardConfiguration
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import Propose
from engine.raft.node import NO_NODE
from engine.runtime.stderr_log import log_error
from engine.sansio import SECOND, Link, Nanos
from engine.shards.admission import ControllerStore
from engine.shards.messages import WITHOUT_ADMISSION, Admission, GetAdmission

REFUSAL_LOG_INTERVAL: Nanos = 600 * SECOND
"""Interval at which the shard controller logs again that it refuses the same group for the same
reason."""
LOGGED_REFUSALS_MAX = 64


class ControllerRequestHandler(KvRequestHandler):
    """Request handler that adds the shard controller's work to a key/value replica: it checks that
    a group belongs to the store, and sends it configurations. It is the base class of
    `ShardRequestHandler`."""

    peer_message_classes = KvRequestHandler.peer_message_classes | {GetAdmission, GetConfiguration}
    log_error = staticmethod(log_error)

    def __init__(self, state_machine: KvStateMachine, quarantine: Callable[[str], None]) -> None:
        super().__init__(state_machine, quarantine)
        self._controller_store = ControllerStore(state_machine, self._random_bytes)
        self._registry_proposals: list[Propose] = []
        """Changes to the registry of group identities, which the next iteration of the event loop
        proposes to Raft."""
        self._logged_refusals: deque[tuple[str, int]] = deque(maxlen=LOGGED_REFUSALS_MAX)

    def is_controller(self) -> bool:
        return (
            NEWEST_CONFIGURATION in self.state_machine.key_table.records
            and self._controller_store.configuration(-1) is not None
        )

    @property
    def _is_up_to_date(self) -> bool:
        """Return whether this replica knows a leader, and has applied an entry of the current term
        and so all entries of earlier terms."""
        raft = self.replica.raft
        return raft.leader != NO_NODE and raft.log.term(self.replica.applied_index) == raft.term

    def _random_bytes(self, count: int) -> bytes:
        return self.replica.raft.rng.randbytes(count)

    def on_peer_message(self, link: Link, message: object) -> None:
        if type(message) is GetAdmission:
            self._admit(link, message)
        elif type(message) is not GetConfiguration:
            super().on_peer_message(link, message)
        elif message.number != WITHOUT_ADMISSION or self._needs_no_admission:
            self._send_configuration(link, message)

    @property
    def _needs_no_admission(self) -> bool:
        """Return whether this replica may send its configurations to any group that asks, without
        checking that the group belongs to the store, as a shard controller does during an upgrade.

        It is False on a controller that checks identities, on a replica of a group, and on a
        replica that has not applied its log yet and so cannot know what it is.
        """
        may_be_controller = self._is_up_to_date and not self.is_sharded
        return may_be_controller and not self._controller_store.admits_groups

    def _send_configuration(self, link: Link, request: GetConfiguration) -> None:
        found = self._find_configuration(request.wanted)
        self.send(link, Configuration(self.replica.raft.node_id, request.number, found))

    def _find_configuration(self, wanted: int) -> ShardConfiguration | None:
        """Return configuration number `wanted`, or the newest for -1; None if this replica does not
        have it. A controller has all configurations, a group only its current one."""
        return self._controller_store.configuration(wanted)

    def _admit(self, link: Link, request: GetAdmission) -> None:
        leads = self._is_leader and self._is_up_to_date and not self.replica.has_backlog
        answer = self._controller_store.admit(request, leads=leads)
        if isinstance(answer, Admission):
            self.send(link, answer)
            self._log_refusal(request.group, answer.refusal)
        elif answer is not None:  # the group repeats its request, whatever the result is
            frame = commands.pack_frame(0, commands.request(b"", 1, answer))
            time = self.replicated_time(self.replica.environment.now())
            body = commands.pack_entry(self.replica.group, time, [(0, frame)])
            self._registry_proposals.append(self.make_proposal(body, lambda *_: None, None))

    def _log_refusal(self, group: int, reason: str) -> None:
        """Log why a group was refused, unless `reason` is empty. Groups poll constantly, so the
        same line is logged only once per `REFUSAL_LOG_INTERVAL`."""
        if reason:
            line = f"group {group} is not admitted: {reason}"
            logged = line, self.replica.environment.now() // REFUSAL_LOG_INTERVAL
            if logged not in self._logged_refusals:
                self._logged_refusals.append(logged)
                self.log_error(line)
