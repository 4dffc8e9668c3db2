"""Answers to queries about a group, such as which shards it stores. Any replica of the group can
give them from its local state."""

from __future__ import annotations

from engine.kv.format_level import FIRST_LEVEL, refusal
from engine.kv.messages import Groups
from engine.shards.group.group_state import GroupState
from engine.shards.messages import (
    Addressed,
    FetchShard,
    GetTakeovers,
    GroupDetails,
    ShardFigures,
    TakeoverStates,
)

RETIRED = "the group was taken for lost, and a restored one has its number: stop it"


def shard_figures(state: GroupState) -> tuple[ShardFigures, ...]:
    """Return the state, the number of keys, the size and the revision of each shard that a group
    stores, including those that it is handing over or still copying from another group."""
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
    return tuple(figures)


def group_details(state: GroupState, number: int, controller_refusal: str) -> GroupDetails:
    """Return the answer to `GetGroupDetails`: the group's identity, what it knows about the other
    groups, and the reason why it cannot take part in the store, if there is one."""
    reason = RETIRED if state.is_retired else controller_refusal
    if state.is_empty and state.format_level == FIRST_LEVEL:
        reason = refusal("joining a sharded store")
    history = tuple(state.owner_history)
    return GroupDetails(
        number, state.identity, state.registry, dict(state.endpoints), history, reason
    )


def known_groups(state: GroupState) -> Groups:
    """Return the identity of the store and the client endpoints of all its groups."""
    endpoints = {group: one.clients for group, one in state.endpoints.items()}
    return Groups(state.registry.store if state.registry else "", endpoints)


def accepted_request(
    state: GroupState, message: Addressed | FetchShard | GetTakeovers
) -> FetchShard | GetTakeovers | None:
    """Return the request in a `message` from another group if this group should answer it, and
    otherwise None. An `Addressed` message is unwrapped.

    It is not answered if its sender or receiver identity is wrong, if it lacks identities although
    this group knows the sender to have one, or if this group has been replaced by a restored one.
    """
    if state.is_retired:
        return None
    if isinstance(message, FetchShard):
        return None if state.identity_of(message.group) else message
    if isinstance(message, GetTakeovers):
        return None if state.registry and all(map(state.identity_of, state.endpoints)) else message
    is_sender = state.identity_of(message.group) in ("", message.sender_identity)
    if not is_sender or message.receiver != state.identity:
        return None
    return message.request if isinstance(message.request, FetchShard | GetTakeovers) else None


def takeover_states(state: GroupState, request: GetTakeovers) -> TakeoverStates:
    """Return the answer to `GetTakeovers`: for each listed move, whether this group has taken the
    shard over, may still do so, or never will."""
    return TakeoverStates(tuple([(*move, state.takeover_state(*move)) for move in request.moves]))
