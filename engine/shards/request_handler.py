"""Request handling of a replica whose store may be one group of a sharded one.

Until the store is sharded, everything is as in `KvRequestHandler`. A client learns from the first
rejected request that the store is sharded; from then on its requests name their shards. Replicas
of the shard controller, which is an unsharded store, serve the configurations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv.messages import (
    SHARDED_STORE,
    ClientRequests,
    Configuration,
    GetConfiguration,
    GetTime,
    GetWatchStatus,
    Time,
    Watch,
    WrongShard,
)
from engine.kv.server.request_handler import Frames, KvRequestHandler, frame_number
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    UNSHARDED,
    ShardConfiguration,
    configuration_key,
    decode_sharding,
    shard_in,
)
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import Appended, RequestRefused
from engine.raft.node import NO_NODE
from engine.raft.role import NOT_LEADER as NOT_LEADER_REASON
from engine.record import Record
from engine.replica.client_messages import AdminReply, Rejected
from engine.sansio import PEER, Link, Nanos, earliest, peer
from engine.shards.group_snapshot import encode_group, read_snapshot
from engine.shards.group_state import REFUSED, GroupState, split_store
from engine.shards.log_commands import (
    COMMAND_VERSION,
    SNAPSHOT_CHUNK,
    EnableSharding,
    LogCommand,
    decode_command,
    encode_command,
)
from engine.shards.messages import (
    NOT_LEADER,
    FetchShard,
    GetRedisAddress,
    GetShards,
    GetTakeovers,
    GroupShards,
    RedisAddress,
    RequestSharding,
    ShardFigures,
    ShardPart,
    TakeoverStates,
)
from engine.shards.mover import PART_BYTES, POLL_INTERVAL, ShardMover
from engine.shards.shard_watchers import ShardWatchers
from engine.storage.entries import COMMAND, Entry
from engine.wire.codec import DecodeError

NO_CONTROLLER = "this group has not found a shard controller yet"


class GroupIdentity(Record):
    """Number of a group, and the endpoints of the controllers for replicas."""

    group: int
    controllers: tuple[str, ...]


class ShardRequestHandler(KvRequestHandler):
    """Client requests of a store that may be sharded, and the messages between its groups."""

    peer_message_classes = KvRequestHandler.peer_message_classes | {
        Configuration,
        FetchShard,
        GetConfiguration,
        GetTakeovers,
        ShardPart,
        TakeoverStates,
    }
    reader_message_classes = KvRequestHandler.reader_message_classes | {
        GetConfiguration,
        GetShards,
    }

    part_bytes = PART_BYTES
    """Size of the parts in which shards are copied."""

    def __init__(
        self,
        state_machine: KvStateMachine,
        quarantine: Callable[[str], None],
        identity: GroupIdentity | None = None,
    ) -> None:
        """Create the handler. With an `identity` the store belongs to a sharded one from its
        beginning, and serves no client before it has found the controllers."""
        super().__init__(state_machine, quarantine)
        self._identity = identity
        self._controller = 0
        self._controller_asked_at: Nanos = 0
        self.group_state: GroupState | None = None
        """State of the group once the store is sharded."""
        self._shard_watchers: ShardWatchers | None = None
        self._mover: ShardMover | None = None
        self._mover_term = 0
        self._sharding_requests: list[tuple[Link, int]] = []
        """Operators who wait until the store is sharded."""
        self._unproposed_commands: list[LogCommand] = []
        self.redis_address = ""
        """Address for Redis clients, if the replica has one; its gateway sets it."""

    # --- requests ---------------------------------------------------------------------------------

    def add_requests(self, batch: Iterable[tuple[Link, bytes]]) -> None:
        if self._identity is None or self.group_state is not None:
            super().add_requests(batch)
            return
        for link, body in batch:
            try:
                _, frame = msgpack.unpackb(body, use_list=False, max_ext_len=0)
            except (ValueError, TypeError):
                self.malformed += 1
                continue
            self.reply_rejected([(link, frame)], NO_CONTROLLER, NO_NODE, unknown=False)

    def handle_request(self, link: Link, request: Any) -> list[Any]:
        state, kind, node_id = self.group_state, type(request), self.replica.raft.node_id
        if kind is ClientRequests:
            pack = msgpack.Packer().pack
            self.add_requests([(link, pack((request.mode, frame))) for frame in request.frames])
            return []
        if kind is GetConfiguration:
            self._send_configuration(link, request)
            return []
        if kind is RequestSharding and link.role == "admin":
            return self._request_sharding(link, request)
        if kind is GetShards:
            self.send(link, self._group_shards(request.number))
            return []
        if kind is GetRedisAddress:
            self.send(link, RedisAddress(node_id, self._is_leader, self.redis_address))
            return []
        if state is None or self._shard_watchers is None:
            return super().handle_request(link, request)
        if kind not in (GetTime, Watch, GetWatchStatus):
            return super().handle_request(link, request)
        shard = shard_in(request.number)
        if kind is GetTime and shard == UNSHARDED:
            self.send(link, Time(node_id, request.number, state.time))
        elif shard not in state.serving:
            self._refuse(link, [request.number])
        elif kind is GetTime:
            self.send(link, Time(node_id, request.number, state.time_of(shard) or 0))
        else:
            return super().handle_request(link, request)
        return []

    def on_connect(self, link: Link) -> None:
        super().on_connect(link)
        if self._mover is not None and link.role == PEER:
            self._mover.on_connect(self.replica.environment.now(), link.principal)

    def on_disconnect(self, link: Link) -> None:
        super().on_disconnect(link)
        self._sharding_requests = [row for row in self._sharding_requests if row[0] != link]

    def _answer(self, counter: str, frames: Frames, answers: list[bytes]) -> None:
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
        super()._answer(counter, frames, answers)

    def _refuse(self, link: Link, numbers: Sequence[int]) -> None:
        """Refuse requests and watches of shards that this group does not serve, and those of
        clients that do not know that the store is sharded."""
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
        """Return the shards that this replica has stored."""
        state, raft = self.group_state, self.replica.raft
        leads = raft.leader == raft.node_id
        if state is None:
            return GroupShards(number, raft.node_id, leads, raft.term, 0, -1, ())
        rows = [(shard, "serving", 0, one.machine) for shard, one in state.serving.items()]
        rows += [(shard, "frozen", one.group, one.machine) for shard, one in state.frozen.items()]
        rows += [
            (shard, "arriving", state.likely_holder(shard), one.machine)
            for shard, one in state.arriving.items()
        ]
        figures = [
            ShardFigures(
                shard, name, group, len(machine.key_table.records), machine.size, machine.revision
            )
            for shard, name, group, machine in sorted(rows, key=lambda row: row[:2])
        ]
        adopted = state.configuration.number
        return GroupShards(
            number, raft.node_id, leads, raft.term, state.group, adopted, tuple(figures)
        )

    # --- configurations ---------------------------------------------------------------------------

    def _send_configuration(self, link: Link, request: GetConfiguration) -> None:
        configuration = self._find_configuration(request.wanted)
        node_id = self.replica.raft.node_id
        self.send(link, Configuration(node_id, request.number, configuration))

    def _find_configuration(self, wanted: int) -> ShardConfiguration | None:
        """Return a configuration that this replica knows: a group knows the current one, a
        controller all. With -1 it is the newest."""
        if self.group_state is not None:
            current = self.group_state.configuration
            return current if wanted in (-1, current.number) and current.number >= 0 else None
        if wanted < 0:
            return self._stored_configuration(NEWEST_CONFIGURATION)
        found = self._stored_configuration(configuration_key(wanted))
        newest = found and self._stored_configuration(NEWEST_CONFIGURATION)
        # A group that catches up must not turn to replicas of the controller that were replaced.
        return found._replace(controllers=newest.controllers) if found and newest else None

    def _stored_configuration(self, key: bytes) -> ShardConfiguration | None:
        body = self.state_machine.key_table.value(key)
        try:
            return None if body is None else decode_sharding(body)
        except DecodeError:  # not the store of a controller
            return None

    # --- growth -----------------------------------------------------------------------------------

    def _request_sharding(self, link: Link, request: RequestSharding) -> list[Any]:
        if self.group_state is not None:
            self._answer_sharding_request(link, request.number)
            return []
        if not self._is_leader:
            leader = self.replica.raft.leader
            self.send(link, AdminReply(request.number, NOT_LEADER_REASON, leader))
            return []
        if (link, request.number) in self._sharding_requests:
            return []  # a retry of a pending request
        self._sharding_requests.append((link, request.number))
        return [self._propose_command(EnableSharding(0, *request[1:]))]

    def _answer_sharding_request(self, link: Link, number: int) -> None:
        reason = ""
        if self.group_state is None:
            reason = "the store has keys, so it can only be the first group of a sharded store"
        self.send(link, AdminReply(number, reason, NO_NODE))

    def _find_controllers(self, identity: GroupIdentity, now: Nanos) -> None:
        """Ask a controller for the first configuration, which has the number of shards."""
        if self._is_leader and now >= self._controller_asked_at + POLL_INTERVAL:
            self._controller_asked_at = now
            self._controller = (self._controller + 1) % len(identity.controllers)
            self.send(peer(identity.controllers[self._controller]), GetConfiguration(0, 0))

    def _on_first_configuration(self, configuration: ShardConfiguration | None) -> None:
        identity = self._identity
        if identity is not None and configuration is not None and self._is_leader:
            count = len(configuration.owners)
            command = EnableSharding(0, identity.group, count, identity.controllers, False)
            self._unproposed_commands.append(command)

    def _enable_sharding(self, command: EnableSharding) -> None:
        state = split_store(self.state_machine, command)
        if state is not None:
            self._replace_group_state(state)
        for link, number in self._sharding_requests:
            self._answer_sharding_request(link, number)
        self._sharding_requests.clear()

    def _replace_group_state(self, state: GroupState) -> None:
        """Serve the shards of this state from now on. Clients start their watches again."""
        cancelled = self.watchers.cancel_all()
        self.state_machine = KvStateMachine(state.raft_group)  # releases the memory
        self.store = self.group_state = state
        self.is_sharded = True
        self.watchers = self._shard_watchers = ShardWatchers(state)
        self._stop_mover()
        for link, numbers in cancelled:
            self._refuse(link, numbers)

    # --- the state machine ------------------------------------------------------------------------

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        answers = super().apply_entry(index, entry)
        if self.group_state is not None:
            self._on_shards_changed(self.group_state)
        elif entry.kind == COMMAND and entry.body[:1] == bytes((COMMAND_VERSION,)):
            command = decode_command(entry.body)
            if isinstance(command, EnableSharding):
                self._enable_sharding(command)
        return answers

    def _on_shards_changed(self, state: GroupState) -> None:
        """Notify watches and the mover of what was applied."""
        assert self._shard_watchers is not None
        if state.changed_shards:
            self._shard_watchers.on_changed(state.changed_shards)
            state.changed_shards.clear()
        if state.applied_commands:
            for command in state.applied_commands:
                self._on_command_applied(state, command)
            state.applied_commands.clear()

    def _on_command_applied(self, state: GroupState, command: LogCommand) -> None:
        shard = getattr(command, "shard", UNSHARDED)
        if self._shard_watchers is not None and shard not in state.serving:
            self._send_notifications(self._shard_watchers.last_reports(shard))
            for link, numbers in self._shard_watchers.cancel_shard(shard):
                self._refuse(link, numbers)
        if self._mover is not None:
            self._mover.on_applied(command)

    def served_machines(self) -> Mapping[int, KvStateMachine]:
        if self.group_state is None:
            return super().served_machines()
        return {shard: served.machine for shard, served in self.group_state.serving.items()}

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
            self.admission.memory.is_reading_snapshot = False
            self.fail_pending()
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

    def on_peer_message(self, link: Link, message: Any) -> None:
        kind, state = type(message), self.group_state
        if kind is GetConfiguration:
            self._send_configuration(link, message)
        elif kind in KvRequestHandler.peer_message_classes:
            super().on_peer_message(link, message)
        elif state is None:
            if kind is Configuration:
                self._on_first_configuration(message.configuration)
        elif kind is GetTakeovers:
            rows = [
                (shard, since, state.takeover_state(shard, since)) for shard, since in message.moves
            ]
            self.send(link, TakeoverStates(tuple(rows)))
        elif self._mover is not None:
            if kind is not ShardPart or self._has_room_for(message):
                self._mover.on_message(self.replica.environment.now(), link, message)
        elif kind is FetchShard:
            membership, leader = self.replica.raft.membership, self.replica.raft.leader
            address = membership.links[leader].principal if leader in membership.links else ""
            part = ShardPart(message.number, message.shard, NOT_LEADER, leader=address)
            self.send(link, part)

    def _has_room_for(self, part: ShardPart) -> bool:
        """Return whether to accept a part of a shard; if not, it is requested again like a lost
        one. What follows the snapshot is always accepted, since the shard may be frozen by then."""
        has_snapshot = any(time == SNAPSHOT_CHUNK for time, _ in part.items)
        return (
            not has_snapshot
            or part.digest is not None
            or self.admission.admits_shard_part(part.shard)
        )

    def periodic_events(self, now: Nanos) -> list[Any]:
        events = super().periodic_events(now)
        if self.group_state is not None:
            events += self._move_shards(self.group_state, now)
        elif self._identity is not None:
            self._find_controllers(self._identity, now)
            events += map(self._propose_command, self._unproposed_commands)
            self._unproposed_commands.clear()
        return events

    def _move_shards(self, state: GroupState, now: Nanos) -> Iterable[Any]:
        raft = self.replica.raft
        if not self._is_leader or (self._mover is not None and self._mover_term != raft.term):
            self._stop_mover()
        if not self._is_leader or self.replica.has_backlog:
            return []
        if self._mover is None:
            self._mover_term = raft.term
            self._mover = ShardMover(state, raft.term, self.send, self.part_bytes)
        return [self._propose_command(command) for command in self._mover.step(now)]

    def _stop_mover(self) -> None:
        if self._mover is not None:
            self._mover.stop()
            self._mover = None

    def _propose_command(self, command: LogCommand) -> Any:
        time = self.replicated_time(self.replica.environment.now())
        body = encode_command(command._replace(time=time))
        return self.make_proposal(body, self._on_command_result, command)

    def _on_command_result(self, answer: Appended | RequestRefused, command: LogCommand) -> None:
        if not isinstance(answer, RequestRefused):
            return
        if self._mover is not None:
            self._mover.on_refused(command)
        for link, number in self._sharding_requests:
            self.send(link, AdminReply(number, answer.reason, answer.leader))
        self._sharding_requests.clear()

    @property
    def next_wakeup(self) -> Nanos | None:
        wakeup = super().next_wakeup
        if self._mover is not None:
            return earliest(wakeup, self._mover.next_wakeup)
        if self._identity is not None and self.group_state is None and self._is_leader:
            return earliest(wakeup, self._controller_asked_at + POLL_INTERVAL)
        return wakeup
