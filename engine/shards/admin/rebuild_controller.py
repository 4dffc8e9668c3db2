"""Rebuilding of a lost shard controller from what the groups know.

Each group knows only the configuration that it has adopted last. The history is lost, so a group
that lags behind cannot step through the configurations that it has missed. The new controller
therefore begins with two configurations:

1. The first assigns every shard anew, to the group that serves it, and lists all groups that have
   ever joined. A group may adopt it after any earlier one (`GroupState.can_adopt`), which ends all
   moves in progress. Its number is far higher than those in use. So a move of the old controller
   is never mistaken for a new one, even if only a group that is down knows of that move.
2. The second has the groups and the assignment of the newest configuration that any group has
   adopted, so the interrupted moves begin again.

Shards still change hands only through the normal move protocol, so an outdated report from a group
cannot cause data loss.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown, RefusedError
from engine.kv.cluster_file import HostAddress
from engine.kv.sharding import ShardConfiguration
from engine.kv.store_parts import CONTROLLER
from engine.record import Record
from engine.shards.admin.group_records import (
    WAIT_SECONDS,
    GroupRecords,
    collect_records,
    format_groups,
    has_leader,
    shards_in_state,
)
from engine.shards.admin.part_replacement import Replacement
from engine.shards.admission import configuration_checksum
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.first_snapshots import FIRST_TERM, endpoints_of_new, write_controller
from engine.shards.group_client import enable_sharding
from engine.shards.registry import RESERVED, UNKNOWN, Registry, merge_registries, new_identity
from engine.waiting import Deadline

NUMBER_GAP = 1000
"""Minimal gap between the last known configuration number of the old controller and the first
number of the rebuilt one."""


class RebuiltController(Record):
    """Result of `rebuild_controller`.

    `configuration` is the number of the newest configuration. `groups` were given the new
    controller's endpoints, and `silent` are the groups that did not answer. `former` lists the
    folders to which old files were moved.

    `is_new` is False if the controller had already been rebuilt, and the call only had to connect
    `groups` to it.
    """

    configuration: int
    groups: tuple[int, ...]
    silent: tuple[int, ...]
    former: tuple[str, ...]
    is_up: bool
    is_new: bool = True


def rebuild_controller(
    store: Deployment,
    without: Collection[int] = (),
    addresses: Sequence[HostAddress] = (),
    replica_count: int = 0,
) -> RebuiltController:
    """Replace a lost controller by a new one. All groups of the newest configuration must have a
    leader, except those in `without`. See `Replacement` for the other arguments. Raises
    RefusedError if the controller is healthy, or another EngineError."""
    with Replacement(store, [CONTROLLER], addresses, replica_count) as replacement:
        records = collect_records(store)
        groups = [group for group, report in records.reports.items() if report.shards.leads]
        if not has_leader(store, CONTROLLER):
            replacement.check_is_lost(CONTROLLER)
        elif (current := _own_configuration(store, records)) is not None:
            stranded = _reconnect(store, records, current)
            is_up = replacement.store_was_up or not replacement.is_local
            return RebuiltController(current.number, stranded, (), (), is_up, is_new=False)
        silent = sorted(records.configuration.groups.keys() - set(groups))
        _check_silent(store, records, silent, without)
        old_count = len(records.configuration.controllers)
        with replacement.new_parts({CONTROLLER: old_count}, FIRST_TERM) as parts:
            controllers = endpoints_of_new(parts[CONTROLLER]).peers
            configurations = first_configurations(records, controllers)
            registry = complete_registry(records, store.group_numbers())
            write_controller(parts[CONTROLLER], configurations, registry)
        newest = configurations[-1]
        connect_groups(store, groups, newest, wait=replacement.is_local)
        former, is_up = tuple(replacement.former), replacement.store_was_up
        return RebuiltController(newest.number, tuple(groups), tuple(silent), former, is_up)


def first_configurations(
    records: GroupRecords, controllers: tuple[str, ...]
) -> tuple[ShardConfiguration, ShardConfiguration]:
    """Return the two configurations with which a rebuilt controller begins. The first assigns each
    shard to the group that serves it now, and the second restores the newest known assignment."""
    newest, served = records.configuration, shards_in_state(records.reports, "serving")
    number = (newest.number // NUMBER_GAP + 2) * NUMBER_GAP
    holders = tuple([served.get(shard, owner) for shard, owner in enumerate(newest.owners)])
    since = [
        number if holder == owner else number + 1
        for holder, owner in zip(holders, newest.owners, strict=True)
    ]
    everyone = dict(records.endpoints)
    return (
        ShardConfiguration(number, holders, (number,) * len(holders), everyone, controllers),
        newest._replace(number=number + 1, since=tuple(since), controllers=controllers),
    )


def complete_registry(records: GroupRecords, numbers: Iterable[int]) -> Registry:
    """Return the registry (the record of used group numbers and their groups' identities) for a
    rebuilt shard controller. It is the copy that the groups have, extended by every group that has
    ever joined and by the group numbers in `numbers`. So no group number can be given out twice."""
    used = dict.fromkeys(numbers, RESERVED) | dict.fromkeys(records.endpoints, UNKNOWN)
    known = records.registry or Registry(new_identity(os.urandom), {})
    return merge_registries(known, known._replace(groups=used))


def _own_configuration(store: Deployment, records: GroupRecords) -> ShardConfiguration | None:
    """Return the newest configuration of the running shard controller, if that is the controller
    which the groups in `records` should follow. Return None if it is empty, has been restored from
    outdated data, or belongs to another store."""
    followed = records.configuration
    with store.connect_controller() as controller:
        try:
            newest, own = controller.query(), controller.query(followed.number)
        except NotFoundError:
            return None
        registry = controller.registry()
    if registry is not None and registry.conflict:
        return None
    if records.registry is not None and (not registry or registry.store != records.registry.store):
        return None
    is_rebuilt = own.number > followed.number
    is_same = configuration_checksum(own) == configuration_checksum(followed)
    return newest if is_rebuilt or is_same else None


def _reconnect(
    store: Deployment, records: GroupRecords, newest: ShardConfiguration
) -> tuple[int, ...]:
    """Send the current controller's endpoints to the groups that know only those of an earlier
    controller, and return the numbers of these groups. Raises RefusedError if there is no such
    group."""
    stranded = [
        group
        for group, report in records.reports.items()
        if report.shards.leads and report.configuration is not None
        if not set(report.configuration.controllers) & set(newest.controllers)
    ]
    if not stranded:
        raise RefusedError(
            f"The shard controller of {store.location} is intact and has configuration "
            f"{newest.number}, so it is not rebuilt."
        )
    connect_groups(store, stranded, newest, wait=True)
    return tuple(stranded)


def _check_silent(
    store: Deployment, records: GroupRecords, silent: Iterable[int], without: Collection[int]
) -> None:
    """Raise an EngineError unless each group in `silent`, which have no leader, is among those that
    the operator has chosen to ignore (`without`). Also raise one if `without` names a group that
    the store never had."""
    for group in without:
        if group not in records.endpoints:
            raise NotFoundError(f"The store has never had a group {group}: correct --without.")
    for group in silent:
        if group not in without:
            raise ConnectionFailed(
                f"Group {group} of {store.location} has no leader, and may know a later "
                f"configuration than the others: start it, or add --without {group}."
            )


def connect_groups(
    store: Deployment, groups: Sequence[int], newest: ShardConfiguration, *, wait: bool
) -> None:
    """Send the controller's endpoints to the leader of each group. With `wait`, repeat this until
    every group has adopted the configuration `newest`. Raises ConnectionFailed."""
    deadline = Deadline(WAIT_SECONDS)
    while groups:
        for group in groups:
            with suppress(ConnectionFailed, OutcomeUnknown):  # its next leader is asked
                enable_sharding(store.admin(group), group, len(newest.owners), newest.controllers)
        if not wait:
            return
        is_in_time = deadline.wait()
        answers = store.group_shards(groups).items()
        groups = [n for n, one in answers if one is None or one.configuration < newest.number]
        if groups and not is_in_time:
            raise ConnectionFailed(
                f"The shard controller is rebuilt, but not followed by {format_groups(groups)}: "
                "start all replicas there with this release, and repeat the command."
            )
