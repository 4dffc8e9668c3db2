"""Admission of groups: stores of an earlier release, lagging replicas, and replaced groups."""

from __future__ import annotations

import os
from typing import Any

import pytest
from kv.machine_requests import apply
from shards.memory_groups import (
    RAFT_GROUP,
    adopt,
    apply_command,
    endpoints,
    first_configurations,
    read_values,
)

from engine.kv.format_level import CURRENT_LEVEL, encode_level
from engine.kv.sharding import ShardConfiguration, initial_sharding
from engine.kv.state.state_machine import KvStateMachine
from engine.shards.admission import ControllerStore, configuration_checksum
from engine.shards.configurations import join_groups, leave_groups
from engine.shards.controller import configuration_writes, registry_write
from engine.shards.group import group_answers
from engine.shards.group.group_snapshot import encode_group, read_snapshot
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import RecordIdentities
from engine.shards.messages import (
    CONVERTING,
    EMPTY,
    MEMBER,
    Addressed,
    Admission,
    FetchShard,
    GetAdmission,
    GetTakeovers,
)
from engine.shards.registry import RESERVED, UNKNOWN, Registry, merge_registries

SHARDS = 2
HISTORY = first_configurations(SHARDS, 1, 2)
HISTORY.append(leave_groups(HISTORY[-1], [2]))
TAKEN = "this is not the group that has the number"


class Controller:
    """Store of a controller with these configurations, as an earlier release has left it."""

    def __init__(self, configurations: list[ShardConfiguration] = HISTORY) -> None:
        self.machine = KvStateMachine(RAFT_GROUP)
        self.store = ControllerStore(self.machine, os.urandom)
        for configuration in configurations:
            apply(self.machine, *configuration_writes(configuration))

    def upgrade(self) -> Controller:
        self.machine.apply(encode_level(CURRENT_LEVEL))
        self.store.note_inherited_configurations()
        return self

    def ask(self, request: GetAdmission, *, leads: bool = True) -> Any:
        """Repeat a request until it needs no more changes, and return the answer."""
        while type(answer := self.store.admit(request, leads=leads)) is tuple:
            apply(self.machine, answer)
        return answer


def member(group: int, identity: str, adopted: ShardConfiguration = HISTORY[1]) -> GetAdmission:
    checksum = configuration_checksum(adopted)
    return GetAdmission(group, identity, "", MEMBER, SHARDS, adopted.number, checksum)


def newcomer(group: int, stage: int = EMPTY) -> GetAdmission:
    return GetAdmission(group, "new" if stage == EMPTY else "", "", stage, SHARDS, -1, 0)


def test_controller_records_nothing_before_it_is_upgraded() -> None:
    controller = Controller()
    assert controller.ask(member(1, "a")) is None
    assert not controller.store.admits_groups


@pytest.mark.parametrize("stage", [EMPTY, CONVERTING])
@pytest.mark.parametrize("group", [1, 2], ids=["present", "left"])
def test_numbers_of_an_earlier_release_are_kept_for_their_groups(group: int, stage: int) -> None:
    controller = Controller().upgrade()
    assert TAKEN in controller.ask(newcomer(group, stage)).refusal
    assert controller.ask(member(group, "")).configuration == HISTORY[2]  # half upgraded
    admission = controller.ask(member(group, "a"))
    assert (admission.registry.groups[group], admission.configuration) == ("a", HISTORY[2])
    for other in ("b", ""):
        assert TAKEN in controller.ask(member(group, other)).refusal
    assert controller.ask(newcomer(3)).configuration == HISTORY[0]


def test_groups_may_join_before_they_start_in_a_store_that_an_old_client_creates() -> None:
    controller = Controller([]).upgrade()
    assert controller.ask(newcomer(1)) is None
    for configuration in HISTORY:
        apply(controller.machine, *configuration_writes(configuration))
    assert controller.ask(newcomer(1)).configuration == HISTORY[0]


def test_shards_of_configuration_0_are_kept_for_the_store_that_has_them() -> None:
    first = initial_sharding(SHARDS, (), {1: endpoints(1)})
    controller = Controller([]).upgrade()
    apply(controller.machine, *configuration_writes(first))
    assert TAKEN in controller.ask(newcomer(1)).refusal
    assert TAKEN in controller.ask(newcomer(2, CONVERTING)).refusal
    assert controller.ask(newcomer(1, CONVERTING)) == Admission("")


def test_unknown_group_with_other_configurations_does_not_stop_the_controller() -> None:
    controller = Controller().upgrade()
    other = join_groups(HISTORY[0], {1: endpoints(7)})
    for adopted in (other, other._replace(number=9)):
        assert "old copy" in controller.ask(member(1, "foreign", adopted)).refusal
    assert controller.ask(member(1, "a")).refusal == ""


def test_lagging_replica_concludes_nothing() -> None:
    controller = Controller().upgrade()
    store = controller.ask(member(1, "a")).registry.store
    following = join_groups(HISTORY[2], {3: endpoints(3)})
    ahead = member(1, "a", following)._replace(store=store)
    for request in (ahead, newcomer(1), newcomer(3)):
        assert controller.ask(request, leads=False) is None
    verdict = controller.store.admit(ahead, leads=True)  # of a leader that was deposed
    apply(controller.machine, *configuration_writes(following), verdict)
    assert controller.ask(ahead).refusal == ""


def test_merged_registries_never_go_back() -> None:
    old = Registry("s", {1: "lost", 2: UNKNOWN, 3: RESERVED})
    new = Registry("s", {1: "restored", 2: "b", 3: "c", 4: RESERVED}, "", ("lost",))
    assert merge_registries(old, new) == merge_registries(new, old) == new


def admitted_group(registry: Registry) -> GroupState:
    state = GroupState(RAFT_GROUP, 1, SHARDS)
    apply_command(state, RecordIdentities(0, "early", registry))
    assert state.identity == ""
    state.apply(encode_level(CURRENT_LEVEL))
    apply_command(state, RecordIdentities(0, registry.groups[1], registry))
    adopt(state, HISTORY[:2])
    return state


def test_replaced_group_stops_for_good() -> None:
    state = admitted_group(Registry("s", {1: "lost", 2: "b"}))
    (shard,) = state.serving
    controller = Controller().upgrade()
    apply(controller.machine, registry_write(Registry("s", {1: "restored"}, "", ("lost",))))
    admission = controller.ask(member(1, "lost")._replace(store="s"))
    apply_command(state, RecordIdentities(0, "lost", admission.registry))
    state = read_snapshot(RAFT_GROUP, filter(None, encode_group(state)))
    adopt(state, HISTORY[2:])
    assert (read_values(state, shard), state.configuration) == (None, HISTORY[1])
    assert group_answers.group_details(state, 0, "").refusal == group_answers.RETIRED
    request = Addressed("lost", 2, "b", GetTakeovers(()))
    assert group_answers.accepted_request(state, request) is None


@pytest.mark.parametrize("request_", [FetchShard(1, 2, 0, 1, 0, 0, None), GetTakeovers(())])
def test_groups_answer_only_each_other(request_: Any) -> None:
    state = admitted_group(Registry("s", {1: "a", 2: UNKNOWN}))
    assert group_answers.accepted_request(state, request_) == request_
    apply_command(state, RecordIdentities(0, "a", Registry("s", {2: "b"})))
    assert group_answers.accepted_request(state, Addressed("a", 2, "b", request_)) == request_
    for wrong in (request_, Addressed("x", 2, "b", request_), Addressed("a", 2, "x", request_)):
        assert group_answers.accepted_request(state, wrong) is None
