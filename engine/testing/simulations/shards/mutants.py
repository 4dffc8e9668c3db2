"""Mutants for the sharded store: the classic mistakes of shard moves, each as a small patch."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from engine.kernels.request_frames import group_by_shard, shard_of_frame
from engine.kv.client.group_directory import GroupDirectory
from engine.kv.client.shard_core import ShardCore
from engine.kv.client.watches.store_watch import StoreWatch
from engine.kv.sharding import ShardConfiguration
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import EXPIRE_KEYS_MAX
from engine.sansio import SECOND, Link, Nanos
from engine.shards.admission import ControllerStore
from engine.shards.group import group_answers
from engine.shards.group.conversion import Conversion
from engine.shards.group.follower import ControllerFollower
from engine.shards.group.group_state import GroupState
from engine.shards.group.held_shards import FrozenShard, ServedShard, apply_to_shard
from engine.shards.group.log_commands import LoadShard
from engine.shards.group.mover import ShardMover
from engine.shards.group.request_handler import ShardRequestHandler
from engine.shards.group.shard_copy import ShardCopy
from engine.shards.group.shard_fetch import ShardFetch
from engine.shards.group.shard_watchers import ShardWatchers
from engine.shards.messages import (
    ABANDONED,
    PENDING,
    TAKEN_OVER,
    WAIT,
    Addressed,
    Admission,
    FetchShard,
)
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable()
LATE: Nanos = SECOND // 20

# --- sessions ------------------------------------------------------------------------------------


@MUTANTS.patch(GroupState, "_serve")
def duplicate_requests_lost_in_move(
    original: Any, self: GroupState, shard: int, machine: KvStateMachine, since: int
) -> None:
    """Forget the duplicate-request table of a shard when another group takes it over."""
    if shard in self.arriving:
        machine.sessions.restore(())
    original(self, shard, machine, since)


@MUTANTS.patch(ShardCore, "on_refused")
def refused_request_gets_new_session(original: Any, self: ShardCore, *arguments: Any) -> None:
    """Send a request in a new session when it goes to another group."""
    original(self, *arguments)
    for request in self._unsent:
        if request.session_key is not None:
            request.session_key = [b"", 0]


# --- ownership -----------------------------------------------------------------------------------


@MUTANTS.patch(GroupState, "_apply_frames")
def ownership_checked_on_arrival(original: Any, self: GroupState, frames: list[bytes]) -> Any:
    """Apply requests to a shard that is frozen for a move, if they arrived before the freeze."""
    answers = original(self, frames)
    for shard, (positions, batch) in group_by_shard(frames).items():
        if shard in self.frozen:
            results = apply_to_shard(self.frozen[shard].machine, self.time, batch)
            for position, answer in zip(positions, results, strict=True):
                answers[position] = answer
    return answers


@MUTANTS.patch(GroupState, "read")
def frozen_shard_answers_reads(original: Any, self: GroupState, frame: bytes) -> Any:
    """Answer reads from the copy of a shard that another group has taken over."""
    frozen = self.frozen.get(shard_of_frame(frame))
    return original(self, frame) if frozen is None else frozen.machine.read(frame)


@MUTANTS.patch(GroupState, "read")
def keys_of_other_groups_missing(original: Any, self: GroupState, frame: bytes) -> Any:
    """Report the keys of a shard that this group does not serve as missing."""
    shard = shard_of_frame(frame)
    return original(self, frame) if shard in self.serving else self.new_machine(shard).read(frame)


@MUTANTS.patch(GroupState, "_adopt")
def lost_shard_dropped(original: Any, self: GroupState, following: ShardConfiguration) -> None:
    """Drop a shard as soon as another group owns it."""
    original(self, following)
    for shard, owner in enumerate(self.configuration.owners):
        if owner != self.group:
            self.serving.pop(shard, None)
            self._deadlines.pop(shard, None)


@MUTANTS.patch(GroupState, "_gain")
def shard_served_before_it_arrives(original: Any, self: GroupState, shard: int, since: int) -> None:
    """Serve a shard, empty, as soon as this group owns it."""
    if shard in self.serving:
        original(self, shard, since)
    else:
        self._serve(shard, self.new_machine(shard), since)


@MUTANTS.patch(GroupState, "_adopt")
def configuration_skipped(original: Any, self: GroupState, following: ShardConfiguration) -> None:
    """Adopt a later configuration without the ones before it."""
    if following.number > self.configuration.number:
        self.configuration = self.configuration._replace(number=following.number - 1)
    original(self, following)


@MUTANTS.patch(GroupState, "can_adopt", "configuration_skipped")
def _accept_later(original: Any, self: GroupState, following: ShardConfiguration) -> bool:
    return following.number > self.configuration.number


@MUTANTS.patch(ControllerStore, "configuration", "configuration_skipped")
def _send_later(original: Any, self: ControllerStore, wanted: int) -> Any:
    """Send the configuration after the wanted one, if there is one."""
    return original(self, wanted + 1) or original(self, wanted)


# --- identities ----------------------------------------------------------------------------------


@MUTANTS.patch(ControllerStore, "_may_have_number")
def number_used_twice(original: Any, *arguments: Any) -> bool:
    """Admit a new group under the number of another one."""
    return True


@MUTANTS.patch(Conversion, "on_request")
def first_group_without_consent(original: Any, self: Conversion, *arguments: Any) -> None:
    """Let any store become the first group and take all shards, without asking the controller."""
    original(self, *arguments)
    self.on_message(Admission(""))


@MUTANTS.patch(ControllerStore, "_has_configuration_of")
def old_controller_followed(original: Any, *arguments: Any) -> bool:
    """Let the controller send a group the next configuration without checking that the group's
    current one matches its own."""
    return True


@MUTANTS.patch(ControllerFollower, "_request")
def foreign_controller_followed(original: Any, self: ControllerFollower) -> Any:
    """Ask the controller for admission without naming the store, so that the controller of another
    store can answer."""
    return original(self)._replace(store="")


@MUTANTS.patch(group_answers, "accepted_request")  # type: ignore[arg-type]
def foreign_group_answers(original: Any, state: GroupState, message: object) -> Any:
    """Answer requests that are meant for another group."""
    return message.request if isinstance(message, Addressed) else message


@MUTANTS.patch(ShardRequestHandler, "read_snapshot")
def snapshot_without_identities(original: Any, *arguments: Any) -> Any:
    """When a snapshot is loaded, forget the group's own identity, and its list of the groups that
    the controller has admitted."""
    state = original(*arguments)
    state.identity, state.registry = "", None
    return state


# --- groups that are down ------------------------------------------------------------------------


@MUTANTS.patch(GroupState, "_gain")
def called_off_after_handover(original: Any, self: GroupState, shard: int, since: int) -> None:
    """Let a shard's old owner serve its outdated copy as soon as the move is cancelled, although
    the new owner may already serve the shard."""
    if shard in self.frozen:
        self._serve(shard, self.frozen[shard].machine, since)
    else:
        original(self, shard, since)


@MUTANTS.patch(GroupDirectory, "search")
def client_asks_only_the_owner(original: Any, *arguments: Any) -> None:
    """Make clients wait for the configured owner of a shard, even while another group still serves
    it."""


@MUTANTS.patch(ShardFetch, "try_next_server")
def fetch_waits_for_stopped_group(original: Any, self: ShardFetch) -> None:
    """Keep asking a shard's previous owner for it, even though that group is down and never
    received the shard."""
    original(self)
    self.failures = 0


# --- copies --------------------------------------------------------------------------------------


@MUTANTS.patch(GroupState, "takeover_state")
def deleted_before_stored(original: Any, *arguments: Any) -> Any:
    """Tell a shard's old owner that the move is complete while the shard is still being copied, so
    that it deletes its data too early."""
    state = original(*arguments)
    return TAKEN_OVER if state == PENDING else state


@MUTANTS.patch(GroupState, "takeover_state")
def resumed_while_copied(original: Any, *arguments: Any) -> Any:
    """Tell a shard's old owner that the move was abandoned while the shard is still being copied,
    so that it serves the shard again."""
    state = original(*arguments)
    return ABANDONED if state == PENDING else state


@MUTANTS.patch(GroupState, "_load")
def late_install(original: Any, self: GroupState, command: LoadShard) -> None:
    """When the last part of a shard's copy arrives twice, install that copy again, which undoes the
    writes in between."""
    shard, copies = command.shard, vars(self).setdefault("installed", {})
    if command.digest is not None and shard in self.serving and shard in copies:
        machine = self.new_machine(shard)
        machine.restore(iter(copies[shard]))
        self._serve(shard, machine, command.since)
        return
    original(self, command)
    if command.digest is not None and shard in self.serving:
        copies[shard] = list(self.serving[shard].machine.export_chunks())


@MUTANTS.patch(ShardMover, "step", "late_install")
def _repeat_last_part(original: Any, self: ShardMover, now: Nanos) -> Any:
    """When a group receives a shard, append the last part of the shard's data to its log a second
    time, some time later."""
    late: list[tuple[Nanos, LoadShard]] = vars(self).setdefault("late", [])
    commands = original(self, now)
    if late and now >= late[0][0]:
        commands.append(late.pop(0)[1])
    late += [
        (now + LATE, command)
        for command in commands
        if isinstance(command, LoadShard) and command.digest is not None
    ]
    return commands


@MUTANTS.patch(ShardCopy, "read")
def last_entries_not_copied(original: Any, self: ShardCopy, size: int) -> Any:
    """When a shard is copied to another group, leave out the log entries that followed its
    snapshot."""
    self.tap.clear()
    return original(self, size)


@MUTANTS.patch(GroupState, "_load", "last_entries_not_copied")
def _digest_ignored(original: Any, self: GroupState, command: LoadShard) -> None:
    """Serve a shard that was copied from another group without comparing its checksum with that of
    the original."""
    arriving = self.arriving.get(command.shard)
    if command.digest is not None and arriving is not None and arriving.since == command.since:
        original(self, command._replace(digest=None))
        arriving = self.arriving[command.shard]
        original(
            self,
            command._replace(digest=arriving.machine.digest, position=arriving.position, items=()),
        )
        return
    original(self, command)


@MUTANTS.patch(ShardMover, "_on_fetch")
def groups_wait_for_each_other(
    original: Any, self: ShardMover, link: Link, request: FetchShard
) -> None:
    """Refuse to hand over any shard while this group is still receiving one, so that two groups can
    deadlock."""
    if self._state.arriving:
        self._refuse(link, request, WAIT)
    else:
        original(self, link, request)


# --- time and revisions --------------------------------------------------------------------------


@MUTANTS.patch(ServedShard, "__init__")
def lease_time_of_other_group(
    original: Any, self: ServedShard, machine: KvStateMachine, offset: int
) -> None:
    """Use the clock of the new group for the leases of a shard, so that locks end early."""
    original(self, machine, max(0, offset))


@MUTANTS.patch(GroupState, "_serve")
def lock_with_two_holders(
    original: Any, self: GroupState, shard: int, machine: KvStateMachine, since: int
) -> None:
    """End the leases of a shard when it moves, so that locks are free while they are held."""
    while shard in self.arriving and (lease := machine.leases.next_to_expire()) is not None:
        machine.end_lease(lease, EXPIRE_KEYS_MAX)
    original(self, shard, machine, since)


@MUTANTS.patch(GroupState, "new_machine")
def lease_ids_repeated(original: Any, self: GroupState, shard: int) -> Any:
    """Let each shard choose lease ids from 1 on."""
    machine = original(self, shard)
    machine.leases.id_step, machine.leases.id_residue = 1, 0
    return machine


@MUTANTS.patch(GroupState, "_serve")
def revision_starts_again(
    original: Any, self: GroupState, shard: int, machine: KvStateMachine, since: int
) -> None:
    """Lower the revision of a shard when another group takes it over."""
    if shard in self.arriving and machine.revision > 1:
        machine.revision -= 1
    original(self, shard, machine, since)


@MUTANTS.patch(GroupState, "_on_shard_changed")
def leases_of_idle_shards_stay(original: Any, self: GroupState, shard: int, served: Any) -> None:
    """Let the leases of a shard expire only when the shard gets its next request."""
    original(self, shard, served)
    self._deadlines.clear()


# --- snapshots -----------------------------------------------------------------------------------


@MUTANTS.patch(ShardRequestHandler, "snapshot_chunks")
def snapshot_without_frozen_shards(original: Any, self: ShardRequestHandler) -> Iterator[bytes]:
    """Omit frozen shards from the snapshots of a group."""
    state = self.group_state
    frozen: dict[int, FrozenShard] = {}
    if state is not None:
        frozen, state.frozen = state.frozen, {}
    chunks: Iterator[bytes] = original(self)
    if state is not None:
        state.frozen = frozen
    return chunks


@MUTANTS.patch(GroupState, "add_served")
def snapshot_without_shard_time(
    original: Any, self: GroupState, shard: int, machine: KvStateMachine, offset: int
) -> None:
    """When a snapshot is loaded, compute the offset between each shard's clock and its group's
    anew, instead of using the saved one."""
    original(self, shard, machine, machine.time - self.time)


# --- watches -------------------------------------------------------------------------------------


@MUTANTS.patch(StoreWatch, "_start_parts")
def watch_restarts_when_store_is_sharded(
    original: Any, self: StoreWatch, core: Any, after: int
) -> None:
    """Start the watches of all shards from the beginning."""
    original(self, core, 0)


@MUTANTS.patch(ShardWatchers, "notifications")
def watch_misses_changes(original: Any, self: ShardWatchers) -> Any:
    """Notify the watches of the first shard only."""
    self._active &= {0}
    return original(self)
