"""Sharded store on this machine: adding, removing and stopping its groups.
`engine.shards.deployments.store_folders` describes its folders.

While it is set up, each group and the controller passes through the states of
`engine.kv.part_list`. Each step can be repeated, so after a crash the next `engine shards up`
continues the set-up.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from engine.errors import ConnectionFailed, EngineError, NotFoundError, RefusedError
from engine.kv.admin.cluster_control import (
    check_releases,
    stop_cluster,
    stop_clusters,
    supervisor_pid,
)
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.admin.supervisor_record import STOPPED
from engine.kv.cluster_config import has_log, load_cluster, mark_as_sharded
from engine.kv.part_list import (
    JOINING,
    NEW,
    READY,
    REMOVED,
    UNVERIFIED,
    Part,
    edit_parts,
    read_part_list,
)
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.shards.admin.outages import supervisor_outage
from engine.shards.controller import ShardController
from engine.shards.deployments.deployment import CONTROLLER, Deployment, part_name
from engine.shards.deployments.store_folders import (
    controllers_folder,
    folder_problem,
    group_folder,
    group_numbers,
    is_sharded,
    list_parts,
    locate_part,
    part_folder,
    record_part,
    remedy,
    restart_set_up,
    supervisor_folder,
    verify_parts,
)
from engine.shards.deployments.store_process import is_running, start_stores
from engine.shards.group_client import WAIT_SECONDS, GroupClient, enable_sharding
from engine.terminal import quote_path
from engine.waiting import wait_until

__all__ = ["controllers_folder", "group_folder", "group_numbers", "is_sharded", "start_stores"]

STATUS_SECONDS = 10.0

FlagsOf = Callable[[int], Sequence[str]]
"""Function that returns the additional `engine kv up` flags for a group or the controller, given
its number. It raises EngineError if the flags are invalid."""


class LocalDeployment(Deployment):
    """Sharded store in a folder of this machine."""

    def __init__(self, folder: str) -> None:
        super().__init__(folder, {})

    def folder_of(self, part: int) -> str:
        """Return the folder of a group or of the controller."""
        return part_folder(self.location, part)

    def group_numbers(self) -> list[int]:
        return group_numbers(self.location)

    def admin(self, part: int) -> ClusterEndpoints:
        if problem := folder_problem(self.location, part):
            raise RefusedError(problem)
        return resolve_cluster(self.folder_of(part))

    def endpoints(self, part: int) -> GroupEndpoints:
        if problem := folder_problem(self.location, part):
            raise RefusedError(problem)
        return endpoints_of(self.folder_of(part))

    def known_problem(self, part: int) -> str:
        if (problem := folder_problem(self.location, part)) or is_running(self.folder_of(part)):
            return problem
        outage = supervisor_outage(self.folder_of(part))
        if outage is not None and outage.state != STOPPED:
            what, details, advice = outage.problem
            return f"{what.replace('{}', part_name(part))} ({details}): {advice}."
        name = part_name(part) if has_running_parts(self.location) else "the store"
        return (
            f"{name.capitalize()} in {self.location} is down: start it with `engine shards up "
            f"--dir {quote_path(self.location)}`."
        )

    def prepare_group(self, group: int, timeout: float | None) -> None:
        if list_parts(self.location)[group].state in (NEW, JOINING):
            if problem := self.known_problem(group):
                raise ConnectionFailed(problem)
            with self.connect_controller() as controller:
                _prepare_group(self.location, group, len(controller.query().owners))

    def on_joined(self, group: int) -> None:
        record_part(self.location, group)

    def remove_group(self, group: int) -> str:
        path, is_own = self.folder_of(group), not folder_problem(self.location, group)
        with edit_parts(self.location) as parts:
            parts[group] = parts.get(group, Part(NEW))._replace(state=REMOVED)
        if not is_own:
            return f"Group {group} is removed."
        if is_running(path):
            stop_cluster(path)
        if group > 1:
            return f"Group {group} is removed and stopped: you may delete {path}."
        return (
            f"Group 1 is removed and stopped: you may delete the numbered folders in {path}, but "
            "`shards` in it has the other groups."
        )


def endpoints_of(folder: str) -> GroupEndpoints:
    """Return the endpoints of the store in a folder."""
    replicas = load_cluster(folder)
    clients = tuple([replica.client for replica in replicas])
    return GroupEndpoints(clients, tuple([replica.peers for replica in replicas]))


def whole_store_folder(part: str) -> str | None:
    """Given the folder of a group or of a shard controller, return the folder of the whole sharded
    store; None if it belongs to none."""
    found = locate_part(part)
    return found[0] if found else None


# --- processes ------------------------------------------------------------------------------------


def has_running_parts(folder: str) -> bool:
    """Return whether a group or the controller runs, even a group that was removed."""
    return any(is_running(part_folder(folder, part)) for part in list_parts(folder))


def stop_stores(folder: str, part: int | None = None) -> list[int]:
    """Stop the store in a folder: all groups and the controller, or only `part`. Return the pids
    of their supervisors. Raises NotFoundError if nothing is up."""
    if not os.path.isdir(folder):
        raise NotFoundError(f"The folder {folder} does not exist.")
    if part is not None:
        return [stop_cluster(part_folder(folder, part))]
    numbers = [number for number in list_parts(folder) if number != CONTROLLER]
    *groups, controller = [part_folder(folder, n) for n in (*numbers, CONTROLLER)]
    pids = [supervisor_pid(path) for path in (*groups, controller) if is_running(path)]
    # The store's supervisor goes first, so that it restarts nothing. It stops its own parts.
    stopped = [
        stop_clusters(paths) for paths in ([supervisor_folder(folder)], groups, [controller])
    ]
    pids = list(filter(None, pids)) or stopped[0]
    if not pids:
        raise NotFoundError(f"No store is up in {folder}.")
    return pids


def stop_parts(folder: str, kept: Collection[int] = ()) -> None:
    """Stop the groups and the controller all at once, except those in `kept`."""
    stop_clusters([part_folder(folder, n) for n in list_parts(folder) if n not in kept])


def check_running(folder: str) -> None:
    """Raise ConnectionFailed if the shard controller in a folder is down."""
    if problem := LocalDeployment(folder).known_problem(CONTROLLER):
        raise ConnectionFailed(problem)


def check_running_releases(folder: str) -> None:
    """Raise RefusedError if a running replica of the store in `folder`, sharded or not, has an
    unsupported release."""
    for part in list_parts(folder) if is_sharded(folder) else (1,):
        if is_running(path := part_folder(folder, part)):
            check_releases(resolve_cluster(path).statuses(STATUS_SECONDS), part_name(part))


# --- set-up ---------------------------------------------------------------------------------------


def verify_folders(folder: str) -> None:
    """Complete the store's list of groups (`parts.json`) from the records of the shard controller,
    which must be running. Folders that are missing from the list are checked against those records,
    and groups that only the controller knows are added. Raises EngineError."""
    if list_parts(folder)[CONTROLLER].state in (NEW, JOINING):
        return
    with LocalDeployment(folder).connect_controller() as controller:
        try:
            newest, known = controller.query(), controller.all_groups()
        except NotFoundError:
            is_own = restart_set_up(folder)
        else:
            is_own = verify_parts(folder, known, newest.number)
    if not is_own:
        raise RefusedError(
            f"The shard controller in {controllers_folder(folder)} knows none of the groups in "
            f"{folder}: {remedy(folder, CONTROLLER)}."
        )


def reserve_group(folder: str, replica_count: int, flags_of: FlagsOf) -> int:
    """Add a new group to the store's list of groups (`parts.json`), and return its number, which
    was never used before. The controller must be running, unless it has not been set up yet either.
    Raises EngineError."""
    with edit_parts(folder) as parts:
        listed = list_parts(folder)
        group = max(listed) + 1
        if listed[CONTROLLER].state == READY:
            with LocalDeployment(folder).connect_controller() as controller:
                group = controller.next_group_number(at_least=group)
        flags_of(group)  # raises for invalid flags, so that no later `up` creates the group
        parts[group] = Part(NEW, replicas=replica_count)
    return group


def add_group(folder: str, replica_count: int, flags_of: FlagsOf) -> int:
    """Start the replicas of a new group, and return its number. If the creation of an earlier group
    was interrupted, continue with that group instead. Raises EngineError."""
    verify_folders(folder)
    unfinished = [group for group in unfinished_groups(folder) if not folder_problem(folder, group)]
    group = unfinished[0] if unfinished else reserve_group(folder, replica_count, flags_of)
    start_stores([group_folder(folder, group)], replica_count, flags_of(group))
    return group


def unfinished_groups(folder: str) -> list[int]:
    """Return the groups whose creation was begun, but that may not have joined the configuration
    yet."""
    parts = list_parts(folder).items()
    return [group for group, part in parts if group != CONTROLLER and part.state in (NEW, JOINING)]


def has_unverified_parts(folder: str) -> bool:
    return any(part.state == UNVERIFIED for part in list_parts(folder).values())


def set_up_sharding(folder: str, shard_count: int | None, default_count: int) -> ShardConfiguration:
    """Create the first configuration unless it exists, let each new group that is running join, and
    return the newest configuration.

    If `shard_count` is None, an existing store keeps its number of shards, and a new one gets
    `default_count`. Raises EngineError.
    """
    store = LocalDeployment(folder)
    if list_parts(folder)[CONTROLLER].state != READY:
        _create_configuration(folder, shard_count or read_part_list(folder).shards or default_count)
    with store.connect_controller() as controller:
        count = len(controller.query().owners)
        if shard_count not in (None, count):
            raise RefusedError(
                f"The store has {count:,} shards already, and their number cannot be changed."
            )
        for group in unfinished_groups(folder):
            if not store.known_problem(group):
                _prepare_group(folder, group, count)
                controller.join({group: store.endpoints(group)})
                record_part(folder, group)
    return publish_endpoints(folder)


def _create_configuration(folder: str, shard_count: int) -> None:
    """Write configuration 0, in which group 1 has all shards."""
    with edit_parts(folder) as parts:
        parts |= list_parts(folder)  # once a part is marked, unlisted ones no longer count as new
    for part in (CONTROLLER, 1):
        _record_new_folder(folder, part)
    mark_as_sharded(controllers_folder(folder))
    controllers = endpoints_of(controllers_folder(folder))
    with ShardController(controllers.clients) as controller:
        controller.create(shard_count, controllers.peers, {1: endpoints_of(folder)})
    record_part(folder, CONTROLLER)


def _prepare_group(folder: str, group: int, shard_count: int) -> None:
    """Convert the still unsharded store in a new group's folder into group number `group` of the
    sharded store. Group 1 keeps its keys and starts with all shards."""
    path, controllers = group_folder(folder, group), endpoints_of(controllers_folder(folder)).peers
    _record_new_folder(folder, group)
    replicas = resolve_cluster(path)._replace(leader_timeout=WAIT_SECONDS)
    enable_sharding(replicas, group, shard_count, controllers, holds_all=group == 1)
    mark_as_sharded(path)


def _record_new_folder(folder: str, part: int) -> None:
    """Wait up to `WAIT_SECONDS` until every replica of a new group or controller has written its
    log, then record its folder in `parts.json`, the store's list of groups.

    The wait is needed because, once the folder is recorded, an empty log counts as lost data. The
    replicas may still be starting if an earlier command was interrupted.
    """
    path = part_folder(folder, part)

    def is_recorded() -> bool:
        if list_parts(folder)[part].state != NEW:
            return True
        with suppress(EngineError):
            if all(map(has_log, load_cluster(path))):
                record_part(folder, part, JOINING)
                return True
        return False

    if not wait_until(is_recorded, WAIT_SECONDS):
        load_cluster(path)  # raises the reason if the folder is unusable
        record_part(folder, part, JOINING)


def publish_endpoints(folder: str) -> ShardConfiguration:
    """Write the current endpoints of all replicas to the configuration. Wait until each group that
    has a leader has adopted it, and return it. Raises EngineError."""
    store = LocalDeployment(folder)
    verify_folders(folder)
    intact = [group for group in group_numbers(folder) if group not in unfinished_groups(folder)]
    groups = {n: store.endpoints(n) for n in intact if not folder_problem(folder, n)}
    controllers = store.endpoints(CONTROLLER).peers
    with store.connect_controller() as controller:
        newest = controller.set_endpoints(groups, controllers)
    # A group that was down while the controller was rebuilt does not know where it is.
    for group, adopted in store.ask_groups(GroupClient.configuration, groups).items():
        if adopted is not None and not set(adopted.controllers) & set(controllers):
            enable_sharding(store.admin(group), group, len(newest.owners), controllers)
    store.ask_groups(lambda client: client.wait_for_configuration(newest.number), groups)
    return newest
