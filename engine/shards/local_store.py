"""Sharded store on this machine: the folders of its groups and of its controller.

    DIR/                group 1: a store of `engine kv up`
      shards/
        controllers/    the store of the shard controller
        2/ 3/ …         the other groups

Each of these folders is a store of its own with its own supervisor. So a store that was not sharded
becomes one without being moved, and clients keep its name.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from engine.errors import ConnectionFailed, NotFoundError, RefusedError
from engine.kv.admin.cluster_control import stop_cluster, supervisor_pid
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.admin.supervisor import replica_environment
from engine.kv.cluster_config import (
    check_copy,
    create_directory,
    further_groups,
    is_marked_as_sharded,
    load_cluster,
    mark_as_sharded,
)
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.shards.controller import ShardController
from engine.shards.deployment import CONTROLLER, Deployment, part_name
from engine.shards.group_client import GroupClient, enable_sharding

if TYPE_CHECKING:
    import subprocess

CONTROLLERS = "controllers"
STATUS_SECONDS = 10.0


def controllers_folder(folder: str) -> str:
    return os.path.join(folder, "shards", CONTROLLERS)


def group_folder(folder: str, group: int) -> str:
    """Return the folder of a group."""
    return folder if group == 1 else os.path.join(folder, "shards", str(group))


def group_numbers(folder: str) -> list[int]:
    """Return the groups that have a folder. Raises NotFoundError if there is none."""
    if not os.path.exists(os.path.join(folder, "cluster.json")):
        raise NotFoundError(
            f"{folder} has no store: create one with `engine shards up --dir {folder}`."
        )
    return [1, *further_groups(folder)]


def whole_store_folder(part: str) -> str | None:
    """Return the folder of the sharded store of which a folder is a group or the controller."""
    if not is_marked_as_sharded(part):
        return None
    return part if is_sharded(part) else os.path.dirname(os.path.dirname(os.path.abspath(part)))


def is_sharded(folder: str) -> bool:
    """Return whether the store in a folder has a shard controller."""
    return os.path.exists(os.path.join(controllers_folder(folder), "cluster.json"))


def endpoints_of(folder: str) -> GroupEndpoints:
    """Return the endpoints of the store in a folder."""
    replicas = load_cluster(folder)
    clients = tuple([replica.client for replica in replicas])
    return GroupEndpoints(clients, tuple([replica.peers for replica in replicas]))


# --- processes ------------------------------------------------------------------------------------


class StoreProcess:
    """`engine kv up` for one of the folders, unless the store is up already. With `parent` the
    store stops when this process exits."""

    def __init__(self, folder: str, replica_count: int, flags: Sequence[str], parent: int) -> None:
        import subprocess

        self.folder, self._is_detached = folder, not parent
        self._process: subprocess.Popen[bytes] | None = None
        self.redis_addresses: list[str] = []
        """Addresses of the replicas for Redis clients, once the store serves."""
        self.health_addresses: list[str] = []
        """Addresses of the replicas for HTTP probes, once the store serves."""
        create_directory(folder)
        if supervisor_pid(folder):
            return
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv", "up", "--json"]
        command += ["--dir", folder, *flags]
        if not os.path.exists(os.path.join(folder, "cluster.json")):
            command += ["--replicas", str(replica_count)]
        command += ["--parent", str(parent)] if parent else ["--detach"]
        with open(os.path.join(folder, "up.log"), "ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                env=replica_environment(),
            )

    def wait_until_serving(self) -> None:
        """Wait until the store serves. Raises ConnectionFailed with the reason if it does not."""
        if self._process is None:
            return
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        result: dict[str, Any] = json.loads(line) if line.strip() else {}
        if "replicas" not in result:
            reason = result.get("error") or f"see {self.folder}/up.log"
            raise ConnectionFailed(f"The store in {self.folder} did not start: {reason}")
        replicas = result["replicas"]
        self.redis_addresses = [replica["redis"] for replica in replicas if "redis" in replica]
        self.health_addresses = [replica["health"] for replica in replicas if "health" in replica]

    @property
    def has_ended(self) -> bool:
        """Whether this process has started the store, and it is down."""
        return self._process is not None and self._process.poll() is not None

    def stop(self) -> None:
        """Stop the store if this process has started it."""
        if self._process is None:
            return
        if not self._is_detached:
            self._process.terminate()
        self._process.wait()  # a detached store can be stopped once it serves
        if self._is_detached and supervisor_pid(self.folder):
            stop_cluster(self.folder)


def start_stores(
    folders: Mapping[str, int], flags: Mapping[str, Sequence[str]] | None = None, parent: int = 0
) -> list[StoreProcess]:
    """Start the stores in these folders, with the number of replicas of new ones, and wait until
    all serve. `flags` has further flags of `engine kv up` by folder. Raises EngineError."""
    for folder in folders:
        check_copy(folder)
    flags = flags or {}
    processes = [
        StoreProcess(folder, count, flags.get(folder, ()), parent)
        for folder, count in folders.items()
    ]
    try:
        for process in processes:
            process.wait_until_serving()
    except BaseException:
        for process in processes:
            process.stop()
        raise
    return processes


def stop_stores(folder: str) -> list[int]:
    """Stop all groups, then the controller. Returns the pids of their supervisors. Raises
    NotFoundError if nothing is up."""
    folders = [group_folder(folder, group) for group in group_numbers(folder)]
    running = [path for path in (*folders, controllers_folder(folder)) if os.path.isdir(path)]
    pids = [stop_cluster(path) for path in running if supervisor_pid(path)]
    if not pids:
        raise NotFoundError(f"No store is up in {folder}.")
    return pids


def stop_groups_after(folder: str, last_group: int) -> None:
    """Stop the groups with higher numbers than `last_group`, which were added to a running
    store."""
    for group in group_numbers(folder):
        path = group_folder(folder, group)
        if group > last_group and supervisor_pid(path):
            stop_cluster(path)


def check_release(folder: str) -> None:
    """Raise RefusedError if a replica runs a release without shards. It would ignore the change to
    a sharded store, and diverge from the others."""
    running = resolve_cluster(folder).statuses(STATUS_SECONDS)
    for replica in load_cluster(folder):
        if replica.id in running:
            with GroupClient([replica.client]) as client:
                if client.shards() is None:
                    raise RefusedError(
                        f"Replica {replica.id} in {folder} runs a release without shards: restart "
                        "the store with this release first."
                    )


def running_groups(folder: str) -> list[str]:
    """Return the folders of the groups that are up."""
    paths = [group_folder(folder, group) for group in group_numbers(folder)]
    return [path for path in paths if supervisor_pid(path)]


def check_running(folder: str) -> None:
    """Raise ConnectionFailed if the shard controller in a folder is down."""
    if not supervisor_pid(controllers_folder(folder)):
        part = "shard controller" if running_groups(folder) else "store"
        raise ConnectionFailed(
            f"The {part} in {folder} is down: start it with `engine shards up --dir {folder}`."
        )


# --- groups ---------------------------------------------------------------------------------------


def set_up_sharding(folder: str, shard_count: int | None, default_count: int) -> ShardConfiguration:
    """Make the stores in a folder the groups of a sharded store, all of which must be up.

    Steps that were done before are left out, so it can be repeated after a failure. Without
    `shard_count`, the number of shards is that of the store, or `default_count` if it is new.
    Returns the newest configuration. Raises EngineError.
    """
    mark_as_sharded(controllers_folder(folder))
    controllers = endpoints_of(controllers_folder(folder))
    with ShardController(controllers.clients) as controller:
        first = {1: endpoints_of(folder)}
        if shard_count is None:
            shard_count = _count_shards(controller) or default_count
        configuration = controller.create(shard_count, controllers.peers, first)
        count = len(configuration.owners)
        for group in group_numbers(folder):
            path = group_folder(folder, group)
            if not is_marked_as_sharded(path):
                store, holds_all = resolve_cluster(path), group == 1
                enable_sharding(store, group, count, controllers.peers, holds_all=holds_all)
                controller.join({group: endpoints_of(path)})
                mark_as_sharded(path)
    return publish_endpoints(folder)


def publish_endpoints(folder: str) -> ShardConfiguration:
    """Write the current endpoints of all replicas to the configuration, and return it once the
    groups that have a leader follow it. Raises EngineError."""
    groups = {group: endpoints_of(group_folder(folder, group)) for group in group_numbers(folder)}
    controllers = endpoints_of(controllers_folder(folder))
    with ShardController(controllers.clients) as controller:
        configuration = controller.set_endpoints(groups, controllers.peers)
    for path in running_groups(folder):
        with GroupClient(endpoints_of(path).clients) as client:
            client.wait_for_configuration(configuration.number)
    return configuration


def _count_shards(controller: ShardController) -> int:
    """Return the number of shards, or 0 if the store is new."""
    try:
        return len(controller.query().owners)
    except NotFoundError:
        return 0


def add_group(folder: str, replica_count: int, flags: Sequence[str] = ()) -> int:
    """Create another group in a folder, start it, and return its number. It owns no shards until it
    joins. Raises EngineError."""
    if not is_sharded(folder):
        raise RefusedError(f"{folder} is not sharded yet: use `engine shards up --groups 2`.")
    check_running(folder)
    group = group_numbers(folder)[-1] + 1
    path = group_folder(folder, group)
    start_stores({path: replica_count}, {path: flags})
    controllers = endpoints_of(controllers_folder(folder))
    with ShardController(controllers.clients) as controller:
        count = len(controller.query().owners)
    enable_sharding(resolve_cluster(path), group, count, controllers.peers)
    mark_as_sharded(path)
    return group


class LocalDeployment(Deployment):
    """Sharded store in a folder of this machine."""

    def __init__(self, folder: str) -> None:
        super().__init__(folder, {})

    def folder_of(self, part: int) -> str:
        """Return the folder of a group or of the controller."""
        if part == CONTROLLER:
            return controllers_folder(self.location)
        return group_folder(self.location, part)

    def group_numbers(self) -> list[int]:
        return group_numbers(self.location)

    def admin(self, part: int) -> ClusterEndpoints:
        return resolve_cluster(self.folder_of(part))

    def endpoints(self, part: int) -> GroupEndpoints:
        return endpoints_of(self.folder_of(part))

    def known_problem(self, part: int) -> str:
        if supervisor_pid(self.folder_of(part)):
            return ""
        name = part_name(part) if running_groups(self.location) else "the store"
        return (
            f"{name.capitalize()} in {self.location} is down: start it with `engine shards up "
            f"--dir {self.location}`."
        )

    def prepare_group(self, group: int) -> None:
        """Do nothing: `add_group` has prepared the group."""

    def remove_group(self, group: int) -> str:
        raise RefusedError(f"Group {group} cannot be removed from a folder.")
