"""Start parameters of the replica in the folder of a host."""

from __future__ import annotations

import ipaddress
import os
import socket
from collections import deque
from collections.abc import Callable
from functools import partial

from engine.errors import EngineError, RefusedError, UsageError
from engine.kv.cluster_file import ClusterFile, HostAddress, HostReplica, read_cluster_file
from engine.kv.hosts.data import Witness, check_data, needs_first_start, run_first_start
from engine.kv.hosts.folders import data_folder, replica_key
from engine.kv.hosts.keys import REPLICA, host_keys, key_folder, key_name, update_allowed
from engine.replica.config import ReplicaConfig
from engine.replica.reporting import reporting
from engine.runtime.health import start_thread
from engine.runtime.stderr_log import log_info, log_warning
from engine.runtime.termination import Termination
from engine.terminal import quote
from engine.waiting import Deadline
from engine.wire.keyring import file_fingerprint

RELOAD_SECONDS = 0.25


def read_host_folder(folder: str) -> ClusterFile:
    """Read the cluster file in a host's folder, and update the list of allowed keys to match it.
    Raises EngineError."""
    cluster = read_cluster_file(folder)
    if not host_keys(cluster.folder):
        raise UsageError(
            f"{folder} is not the folder of a host: `engine "
            f"{quote('shards' if cluster.is_sharded else 'kv')} init` has created one for each "
            "host, with its name, inside the cluster's folder."
        )
    update_allowed(cluster)
    return cluster


def host_replica(cluster: ClusterFile, number: int = 0) -> HostReplica:
    """Return the replica that runs in the host folder of this cluster file. A host of a sharded
    store has several, so `number` selects one by id. Raises EngineError."""
    if number and not cluster.is_sharded:
        raise UsageError(f"{cluster.folder} has a single replica: start it without --replica.")
    return replica_of_key(cluster, f"{REPLICA}-{number}" if number else REPLICA)


def replica_of_key(cluster: ClusterFile, name: str) -> HostReplica:
    """Return the replica in the cluster file whose public key matches the key file `name` in the
    host's folder. Raises EngineError."""
    if name in host_keys(cluster.folder):
        key = replica_key(cluster.folder, name)
        for replica in cluster.replicas:
            if (replica.key, key_name(replica)) == (key, name):
                return replica
    where = key_folder(cluster) + ("" if name == REPLICA else f"/{name}.secret")
    raise RefusedError(
        f"{cluster.path} has no replica with the key in {where}: the replica was removed, or the "
        "file is outdated or belongs to another cluster."
    )


def host_config(cluster: ClusterFile, replica: HostReplica, given: ReplicaConfig) -> ReplicaConfig:
    """Complete the start parameters `given` with the data folder, addresses and keys that the
    cluster file defines for `replica`. Listening addresses that are set in `given` are kept."""
    peers, clients, admin = listen_address(replica).endpoints
    return given._replace(
        folder=data_folder(cluster.folder, replica),
        peers=given.peers or peers,
        clients=given.clients or clients,
        admin=given.admin or admin,
        advertised=(replica.peers, replica.client, replica.admin),
        initial_members={one.member: one.peers for one in cluster.replicas_of(replica.group)},
        token=os.path.join(key_folder(cluster), key_name(replica)),
        has_log=True,
    )


def follow_cluster_file(cluster: ClusterFile) -> Callable[[], ClusterFile]:
    """Start a thread that reloads the cluster file whenever it changes. Return a function that
    returns its latest content."""
    versions = deque([cluster], maxlen=1)
    path = os.path.abspath(cluster.path)
    start_thread("cluster file", partial(_follow_cluster_file, path, versions.append))
    return lambda: versions[0]


def prepare_start(
    current_file: Callable[[], ClusterFile],
    replica: HostReplica,
    config: ReplicaConfig,
    witness: Witness | None = None,
) -> bool:
    """If the replica has never run, wait until the other replicas confirm that, and create its log.
    Return whether it may start: False if a signal has ended the wait. Raises EngineError."""
    if replica.group is not None:
        check_data(current_file(), replica)
    if not needs_first_start(config, replica):
        return True
    try:
        with Termination(), reporting(config, "first start") as reports:
            reports.systemd.ready()  # or `systemctl start` would wait for the other hosts
            report = partial(reports.health.report, False)
            run_first_start(current_file, replica.member, config, report, witness)
    except KeyboardInterrupt:
        return False
    return True


def listen_address(replica: HostReplica) -> HostAddress:
    """Return the address on which a replica listens.

    If the cluster file gives a host name, the replica listens on every interface. The name may not
    resolve yet, its address may change, and many systems resolve their own name to a loopback
    address.
    """
    address = replica.address
    if replica.listen is not None or address.host == "localhost":
        return replica.listen or address
    try:
        ipaddress.ip_address(address.host)
    except ValueError:
        return address._replace(host="::" if socket.has_dualstack_ipv6() else "0.0.0.0")
    return address


def _follow_cluster_file(path: str, on_loaded: Callable[[ClusterFile], None]) -> None:
    """Update the allowed keys whenever the cluster file changes, so that a running replica accepts
    replicas that were added or moved."""
    loaded: tuple[int, ...] = ()
    previous, problem, unlimited = loaded, "", Deadline(None, RELOAD_SECONDS)
    while unlimited.wait():
        before, previous = previous, file_fingerprint(path)
        # A file that is being copied may end after any replica, so it must have stopped changing.
        if previous != before or previous == loaded:
            continue
        try:
            if update_allowed(cluster := read_cluster_file(path)):
                log_info(f"cluster file reloaded: {path}")
            on_loaded(cluster)
            loaded, problem = previous, ""
        except EngineError as error:
            if problem != str(error):
                problem = str(error)
                log_warning(f"cluster file not reloaded: {problem}")
