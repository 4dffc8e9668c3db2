"""Request handling of a replica whose store may be one group of a sharded one.

Until the store is sharded, everything is as in `KvRequestHandler`. A client learns from the first
rejected request that the store is sharded; from then on its requests name their shards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands
from engine.kv.messages import (
    FOREIGN_STORE,
    SHARDED_STORE,
    Configuration,
    GetConfiguration,
    GetGroups,
    GetTime,
    GetWatchStatus,
    Time,
    Watch,
    WrongShard,
)
from engine.kv.quota import MOVE_PERCENT
from engine.kv.server.request_handler import NO_LEADER, Frames, frame_number
from engine.kv.sharding import NO_GROUP, UNSHARDED, ShardConfiguration, shard_in
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import NOT_LEADER as NOT_LEADER_REASON
from engine.raft.messages import Appended, Propose, RaftEvent, RequestRefused
from engine.raft.node import NO_NODE
from engine.replica.client_messages import AdminReply, Rejected
from engine.runtime.stderr_log import log_info
from engine.sansio import PEER, Link, Nanos, earliest
from engine.shards.admission import ControllerStore
from engine.shards.controller_handler import ControllerRequestHandler
from engine.shards.group import group_answers
from engine.shards.group.conversion import Conversion, GroupIdentity, sharding_refusal
from engine.shards.group.group_snapshot import encode_group, read_snapshot
from engine.shards.group.group_state import REFUSED, GroupState, split_store
from engine.shards.group.log_commands import (
    AdoptConfiguration,
    EnableSharding,
    LoadShard,
    LogCommand,
    decode_command,
    encode_command,
)
from engine.shards.group.move_log import MoveLog
from engine.shards.group.mover import PART_BYTES, ShardMover
from engine.shards.group.old_locks import OldLockSearch
from engine.shards.group.shard_watchers import ShardWatchers
from engine.shards.messages import (
    NOT_LEADER,
    Addressed,
    Admission,
    FetchShard,
    GetGroupDetails,
    GetShards,
    GetTakeovers,
    GroupShards,
    OldLocks,
    RequestSharding,
    ShardPart,
    TakeoverStates,
)
from engine.shards.registry import new_identity
from engine.storage.entries import COMMAND, Entry

__all__ = ["NO_CONTROLLER", "GroupIdentity", "ShardRequestHandler"]

NO_CONTROLLER = "this group has not found a shard controller yet"
_FRAMES_ENTRY = bytes((commands.ENTRY_VERSION,))


class ShardRequestHandler(ControllerRequestHandler):
    """Request handler of a replica whose store may be one group of a sharded store. It handles
    client requests, and the messages between groups."""

    peer_message_classes = ControllerRequestHandler.peer_message_classes | {
        Addressed,
        Admission,
        Configuration,
        FetchShard,
        GetTakeovers,
        OldLocks,
        ShardPart,
        TakeoverStates,
    }

    _old_locks: OldLockSearch
    part_bytes = PART_BYTES
    """Size of the parts in which shards are copied."""
    log_info = staticmethod(log_info)

    def __init__(
        self,
        state_machine: KvStateMachine,
        quarantine: Callable[[str], None],
        identity: GroupIdentity | None = None,
    ) -> None:
        """Create the handler. With an `identity`, the replica belongs to that group of a sharded
        store from its first start, and serves no client until it has reached the shard controller.
        """
        super().__init__(state_machine, quarantine)
        self._identity = identity
        self._conversion = Conversion(identity, self.send)
        self.group_state: GroupState | None = None
        """State of the group once the store is sharded."""
        self._shard_watchers: ShardWatchers | None = None
        self._mover: ShardMover | None = None
        self._mover_term = 0
        self._move_log: MoveLog | None = None
        self._copied_sizes: dict[int, int] = {}
        """Size of each shard that was copied here from another group, as of the last part that was
        loaded."""
        self._expected_stores: dict[Link, str] = {}
        """For each client connection, the identity of the store that the client expects to reach.
        An entry is removed once this replica has confirmed that it belongs to that store."""
        self.listed_controllers: Callable[[], Iterable[str]] = tuple
        """Returns the endpoints of the controller in the cluster file, if there is one."""

    # --- requests ---------------------------------------------------------------------------------

    def add_requests(self, batch: Iterable[tuple[Link, bytes]]) -> None:
        if not self._expected_stores and (self._identity is None or self.group_state is not None):
            ControllerRequestHandler.add_requests(self, batch)
            return
        for link, body in batch:
            if not (reason := self._rejection(link)):
                ControllerRequestHandler.add_requests(self, [(link, body)])
                continue
            try:
                _, content = msgpack.unpackb(body, use_list=False, max_ext_len=0)
            except ValueError, TypeError:
                self.malformed += 1
                continue
            frames = content if type(content) is tuple else (content,)
            super().reply_rejected([(link, one) for one in frames], reason, NO_NODE, unknown=False)

    def shard_groups(self) -> tuple[int, object]:
        if (state := self.group_state) is None:
            return super().shard_groups()
        return state.configuration.number, state.configuration.groups

    def may_forward(self, link: Link) -> bool:
        return not self._rejection(link)

    def _rejection(self, link: Link) -> str:
        """Return the reason to reject all requests on a client's connection, for example that the
        client expects a different store; "" if there is none."""
        state, expected = self.group_state, self._expected_stores.get(link)
        if state is None and self._identity is not None:
            return NO_CONTROLLER
        if expected is None:
            return ""
        # The store's identity may be in entries that are not applied yet.
        if state is None or state.registry is None:
            return "" if self._is_up_to_date else NO_LEADER
        if state.registry.store != expected:
            return FOREIGN_STORE
        del self._expected_stores[link]
        return ""

    def handle_request(self, link: Link, request: object) -> list[RaftEvent]:
        state = self.group_state
        if isinstance(request, (GetTime, Watch, GetWatchStatus)):
            return self._handle_shard_request(link, request)
        elif type(request) is GetGroups:
            if request.store:
                self._expected_stores[link] = request.store
            if state is not None and not self._rejection(link):
                self.send(link, group_answers.known_groups(state))
        elif type(request) is GetConfiguration:
            if link not in self._expected_stores or not self._rejection(link):
                self._send_configuration(link, request)
        elif type(request) is RequestSharding:
            self._request_sharding(link, request)
        elif type(request) is GetShards:
            self.send(link, self._group_shards(request.number))
        elif type(request) is GetGroupDetails and state is not None:
            refusal = self._mover.follower.refusal if self._mover is not None else ""
            self.send(link, group_answers.group_details(state, request.number, refusal))
        else:
            return super().handle_request(link, request)
        return []

    def _handle_shard_request(
        self, link: Link, request: GetTime | Watch | GetWatchStatus
    ) -> list[RaftEvent]:
        """Handle a request for the replicated time, for a watch or for the status of watches. In a
        sharded store the request's number encodes a shard, and the request is refused unless this
        group serves it."""
        state, node_id = self.group_state, self.replica.raft.node_id
        shard = shard_in(request.number)
        if link in self._expected_stores and (reason := self._rejection(link)):
            self.send(link, Rejected(node_id, (request.number,), reason, NO_NODE, False))
        elif shard == UNSHARDED and (state is None or type(request) is GetTime):
            return super().handle_request(link, request)
        elif state is None or self._shard_watchers is None:
            self.send(link, WrongShard(node_id, (request.number,), NO_GROUP, -1))
        elif shard not in state.serving:
            self._refuse(link, [request.number])
        elif type(request) is GetTime:
            self.send(link, Time(node_id, request.number, state.time_of(shard) or 0))
        else:
            return super().handle_request(link, request)
        return []

    def on_connect(self, link: Link) -> None:
        super().on_connect(link)
        if self._mover is not None and link.role == PEER:
            self._mover.on_connect(self.replica.environment.now(), link.principal)
            self._old_locks.hurry()
        elif link.role == PEER:
            self._conversion.on_connect()

    def on_disconnect(self, link: Link) -> None:
        super().on_disconnect(link)
        self._conversion.on_disconnect(link)
        self._expected_stores.pop(link, None)

    def reply_rejected(self, requests: Frames, reason: str, leader: int, *, unknown: bool) -> None:
        # Tell unaware clients that the store is sharded even if this group has no leader, so that
        # they find the other groups.
        if self.is_sharded and not unknown:
            unsharded = [row for row in requests if shard_of_frame(row[1]) == UNSHARDED]
            super().reply_rejected(unsharded, SHARDED_STORE, NO_NODE, unknown=False)
            requests = [row for row in requests if shard_of_frame(row[1]) != UNSHARDED]
        super().reply_rejected(requests, reason, leader, unknown=unknown)

    def _read_frames(self, frames: Frames, bytes_max: int) -> list[bytes]:
        if self.group_state is None:
            return ControllerRequestHandler._read_frames(self, frames, bytes_max)
        return self.group_state.read_frames(frames, bytes_max)

    def _answer(self, counter: str, frames: Frames, answers: list[bytes]) -> int:
        if self.is_sharded and REFUSED in answers:
            by_client: dict[Link, list[int]] = {}
            for (link, frame), answer in zip(frames, answers, strict=True):
                if answer == REFUSED:
                    number = frame_number(frame)
                    if number is None:
                        self.malformed += 1
                    else:
                        by_client.setdefault(link, []).append(number)
            for link, numbers in by_client.items():
                self._refuse(link, numbers)
            served = [position for position, answer in enumerate(answers) if answer != REFUSED]
            frames = [frames[position] for position in served]
            answers = [answers[position] for position in served]
        return ControllerRequestHandler._answer(self, counter, frames, answers)

    def _refuse(self, link: Link, numbers: Sequence[int]) -> None:
        """Refuse a client's requests with these `numbers`, each of which encodes a shard that this
        group does not serve, and name the group that probably does. A number without a valid shard
        is rejected with the reason that the store is sharded."""
        assert self.group_state is not None
        state, node_id = self.group_state, self.replica.raft.node_id
        by_holder: dict[int, list[int]] = {}
        for number in numbers:
            shard = shard_in(number)
            known = 0 <= shard < state.shard_count
            holder = state.likely_holder(shard) if known else UNSHARDED
            by_holder.setdefault(holder, []).append(number)
        for holder, refused in by_holder.items():
            if holder == UNSHARDED:
                self.send(link, Rejected(node_id, tuple(refused), SHARDED_STORE, NO_NODE, False))
            else:
                refusal = WrongShard(node_id, tuple(refused), holder, state.configuration.number)
                if holder in state.endpoints and holder not in state.configuration.groups:
                    refusal = refusal._replace(endpoints=state.endpoints[holder].clients)
                self.send(link, refusal)

    def _group_shards(self, number: int) -> GroupShards:
        """Return the answer to `GetShards`, which lists the shards that this replica stores.
        `number` is the number of the request."""
        state, raft = self.group_state, self.replica.raft
        head = number, raft.node_id, self._is_leader, raft.term
        if state is None:
            return GroupShards(*head, 0, -1, ())
        figures = group_answers.shard_figures(state)
        return GroupShards(*head, state.group, state.configuration.number, figures)

    def _find_configuration(self, wanted: int) -> ShardConfiguration | None:
        if self.group_state is None:
            return super()._find_configuration(wanted)
        current = self.group_state.configuration
        return current if wanted in (-1, current.number) and current.number >= 0 else None

    # --- growth -----------------------------------------------------------------------------------

    def _request_sharding(self, link: Link, request: RequestSharding) -> None:
        if self.group_state is not None:
            reason = sharding_refusal(self.group_state, request)
            if self._mover is not None and not reason:
                self._mover.follower.other_controllers = request.controllers
            self.send(link, AdminReply(request.number, reason, NO_NODE))
        elif self._is_leader:
            self._conversion.on_request(self.replica.environment.now(), link, request)
        else:
            self.send(link, AdminReply(request.number, NOT_LEADER_REASON, self.replica.raft.leader))

    def _enable_sharding(self, command: EnableSharding) -> None:
        state = split_store(self.state_machine, command)
        if state is not None:
            self._replace_group_state(state)
        self._conversion.finish(state)

    def _replace_group_state(self, state: GroupState) -> None:
        """Replace the group's state by `state`, and serve its shards from now on. Clients have to
        start their watches again."""
        cancelled = self.watchers.cancel_all()
        self.state_machine = KvStateMachine(state.raft_group)  # releases the memory
        self._controller_store = ControllerStore(self.state_machine, self._random_bytes)
        self.store = self.group_state = state
        self.is_sharded = True
        self.watchers = self._shard_watchers = ShardWatchers(state)
        self._old_locks = OldLockSearch(state, self.send)
        self._stop_mover()
        for link, numbers in cancelled:
            self._refuse(link, numbers)

    # --- the state machine ------------------------------------------------------------------------

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        answers = ControllerRequestHandler.apply_entry(self, index, entry)
        if self.group_state is not None:
            self._on_shards_changed(self.group_state)
        elif entry.kind != COMMAND or entry.body[:1] != _FRAMES_ENTRY:
            self._controller_store.note_inherited_configurations()
            command = decode_command(entry.body) if entry.kind == COMMAND else None
            if isinstance(command, EnableSharding):
                self._enable_sharding(command)
        return answers

    def _on_shards_changed(self, state: GroupState) -> None:
        """After log entries were applied, notify the watches of the shards that have changed, and
        pass the applied sharding commands to the shard mover."""
        assert self._shard_watchers is not None
        if state.changed_shards:
            self._shard_watchers.on_changed(state.changed_shards)
            state.changed_shards.clear()
        if state.applied_commands:
            for command in state.applied_commands:
                self._on_command_applied(state, command)
            state.applied_commands.clear()

    def _on_command_applied(self, state: GroupState, command: LogCommand) -> None:
        only: int | None = getattr(command, "shard", None)
        shards = range(state.shard_count) if only is None else [only]
        for shard in shards:
            if isinstance(command, LoadShard) or shard in self._copied_sizes:
                self._count_copy(state, shard, has_grown=isinstance(command, LoadShard))
            if self._shard_watchers is not None and shard not in state.serving:
                self._send_notifications(self._shard_watchers.last_reports(shard))
                for link, numbers in self._shard_watchers.cancel_shard(shard):
                    self._refuse(link, numbers)
        if isinstance(command, AdoptConfiguration):
            self._old_locks.hurry()
        if self._mover is not None and self._move_log is not None:
            for line in self._move_log.lines(shards, self._mover.source_of):
                self.log_info(line)
            self._mover.on_applied(command)

    def _count_copy(self, state: GroupState, shard: int, *, has_grown: bool) -> None:
        """Tell the code that schedules snapshots how many bytes of a shard have been copied from
        another group, so that this growth alone does not trigger a snapshot. `has_grown` is True if
        a part was just loaded. The bytes are subtracted again once the group no longer stores the
        shard."""
        held = state.arriving.get(shard) or state.serving.get(shard) or state.frozen.get(shard)
        if held is None:
            self.replica.taker.add_copied_bytes(-self._copied_sizes.pop(shard, 0))
        elif has_grown:
            size = held.machine.size
            self.replica.taker.add_copied_bytes(size - self._copied_sizes.get(shard, 0))
            self._copied_sizes[shard] = size

    def served_machines(self) -> Mapping[int, KvStateMachine]:
        if self.group_state is None:
            return ControllerRequestHandler.served_machines(self)
        return {shard: served.machine for shard, served in self.group_state.serving.items()}

    def served_shard(self, shard: int) -> tuple[KvStateMachine, Nanos] | None:
        if self.group_state is None:
            return ControllerRequestHandler.served_shard(self, shard)
        served = self.group_state.serving.get(shard)
        return None if served is None else (served.machine, served.offset)

    def moving_machines(self) -> Sequence[KvStateMachine]:
        if (state := self.group_state) is None:
            return ()
        return [one.machine for held in (state.frozen, state.arriving) for one in held.values()]

    def snapshot_chunks(self) -> Iterator[bytes]:
        if self.group_state is not None:
            return encode_group(self.group_state)
        return super().snapshot_chunks()

    def read_snapshot(self, chunks: Iterator[bytes]) -> KvStateMachine | GroupState:  # type: ignore[override]
        return read_snapshot(self.state_machine.group, self.admission.memory.guard_snapshot(chunks))

    def restore(self, state: KvStateMachine | GroupState) -> None:
        if isinstance(state, GroupState):
            self._replace_group_state(state)
            self.on_restored()
        else:
            super().restore(state)

    def figures(self) -> dict[str, int]:
        figures, state = super().figures(), self.group_state
        if state is not None:
            figures["shards"] = len(state.serving)
            figures["frozen_shards"] = len(state.frozen)
            figures["arriving_shards"] = len(state.arriving)
        return figures

    # --- other groups -----------------------------------------------------------------------------

    def on_peer_message(self, link: Link, message: object) -> None:
        state = self.group_state
        if type(message) in ControllerRequestHandler.peer_message_classes:
            super().on_peer_message(link, message)
        elif state is None:
            if isinstance(message, (Admission, Configuration)) and self._is_leader:
                self._conversion.on_message(message)
        elif type(message) is OldLocks:
            self._old_locks.on_message(link, message)
        elif isinstance(message, (Addressed, FetchShard, GetTakeovers)):
            self._on_group_request(state, link, group_answers.accepted_request(state, message))
        elif self._mover is not None:
            self._mover.on_message(self.replica.environment.now(), link, message)
            self._log_refusal(state.group, self._mover.follower.refusal)

    def _on_group_request(
        self, state: GroupState, link: Link, request: FetchShard | GetTakeovers | None
    ) -> None:
        if isinstance(request, GetTakeovers):
            self.send(link, group_answers.takeover_states(state, request))
        elif request is not None and self._mover is not None:
            self._mover.on_message(self.replica.environment.now(), link, request)
        elif request is not None:
            membership, leader = self.replica.raft.membership, self.replica.raft.leader
            address = membership.links[leader].principal if leader in membership.links else ""
            self.send(link, ShardPart(request.number, request.shard, NOT_LEADER, leader=address))

    def periodic_events(self, now: Nanos) -> list[RaftEvent]:
        events = ControllerRequestHandler.periodic_events(self, now)
        if self.group_state is not None:
            events += self._move_shards(self.group_state, now)
        elif self._registry_proposals:
            events += self._registry_proposals
            self._registry_proposals.clear()
        elif self._conversion.is_active and self._is_leader:
            events += map(self._propose_command, self._conversion.step(now))
        elif self._conversion.is_active:
            self._conversion.fail(NOT_LEADER_REASON, self.replica.raft.leader)
        return events

    def _move_shards(self, state: GroupState, now: Nanos) -> Iterable[Propose]:
        raft = self.replica.raft
        may_move = raft.leader == raft.node_id and not state.is_retired
        if not may_move or (self._mover is not None and self._mover_term != raft.term):
            self._stop_mover()
        if not may_move or self.replica.has_backlog:
            return []
        if self._mover is None:
            if not self._is_up_to_date:
                return []
            identity = state.identity or new_identity(self._random_bytes)
            self._mover_term, self._move_log = raft.term, MoveLog(state)
            self._mover = ShardMover(
                state, raft.term, self.send, self.part_bytes, identity, self._count_requests
            )
            self._mover.follower.listed_controllers = self.listed_controllers
            self._mover.has_room = self._has_room
            self._mover.admits_part = self.admission.admits_shard_part
        proposed = self._mover.step(now)
        if now >= self._old_locks.due_at:
            proposed += self._old_locks.step(now)
        return map(self._propose_command, proposed)

    def _has_room(self, size: int) -> bool:
        figures = self.admission.figures()
        return 100 * (figures.quota_used_bytes + size) < MOVE_PERCENT * figures.quota_bytes

    def _count_requests(self) -> int:
        return self.outcomes["write_requests"] + self.outcomes["read_requests"]

    def _stop_mover(self) -> None:
        if self._mover is not None:
            self._mover.stop()
            self._mover = None

    def _propose_command(self, command: LogCommand) -> Propose:
        time = self.replicated_time(self.replica.environment.now())
        body = encode_command(command._replace(time=time))
        return self.make_proposal(body, self._on_command_result, command)

    def _on_command_result(self, answer: Appended | RequestRefused, command: LogCommand) -> None:
        if isinstance(answer, RequestRefused):
            if self._mover is not None:
                self._mover.on_refused(command)
            self._conversion.fail(answer.reason, answer.leader)

    @property
    def next_wakeup(self) -> Nanos | None:
        wakeup = super().next_wakeup
        if self._mover is not None:
            return earliest(wakeup, self._mover.next_wakeup)
        if self._conversion.is_active and self.group_state is None and self._is_leader:
            return earliest(wakeup, self._conversion.poll_at)
        return wakeup
