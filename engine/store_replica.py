"""Assembly of the replica that `engine kv serve` runs.

The replica combines parts of `engine.kv`, `engine.shards`, `engine.replicated` and `engine.redis`,
so this module lies in a layer above all four. Its request handler is a `ShardRequestHandler` even
in an unsharded store, since any store may be sharded later. With `--class` it is a
`ClassRequestHandler`.

The event loop and the handler refer to each other. Each class inherits from the one below it::

    ReplicaProcess            folder, endpoints, status
    ReplicaServer             clients, short iterations
    RaftServer                log payloads, applying entries, snapshots, disk space
    Server                    the loop around a core

    ShardRequestHandler       shards and their moves
    ControllerRequestHandler  the shard controller's responses
    KvRequestHandler          frames, reads, watches
    RequestHandler            batches and proposals
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, cast

from engine.kv.server.disk_watch import measure_share
from engine.kv.server.peer_releases import check_peer_releases
from engine.kv.server.process import Quarantine, serve
from engine.kv.server.restart import RestartHandler
from engine.record import Record
from engine.runtime.self_restart import RestartRequested, replace_process
from engine.shards.deployments.neighbours import local_neighbours
from engine.shards.group.request_handler import ShardRequestHandler
from engine.storage.member_dir import relative_to_cwd

if TYPE_CHECKING:
    from engine.kv.cluster_file import ClusterFile, HostReplica
    from engine.kv.server.replicated_store import CommandExecutor
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.kv.state.state_machine import KvStateMachine
    from engine.replica.config import ReplicaConfig
    from engine.replica.replica_process import Gateway, ReplicaProcess


class RestartCommands(Record):
    """Pair of functions that build the command lines for restarting a replica during an upgrade.
    `check` returns a command that only tests whether the installed code can start. `start` returns
    the command that runs the replica again, at the addresses that it has announced."""

    check: Callable[[], Sequence[str]]
    start: Callable[[Mapping[str, object]], Sequence[str]]


class ServeOptions(Record):
    """Options of `engine kv serve` that are not part of `ReplicaConfig`. `restart` is None if the
    process cannot restart itself."""

    quota: int
    class_name: str
    accepts_replay: bool
    only_checks: bool
    gateway_factory: Callable[[], Gateway] | None
    restart: RestartCommands | None


def serve_replica(
    config: ReplicaConfig,
    options: ServeOptions,
    controllers: Callable[[], Sequence[str]] = tuple,
    neighbours: Callable[[str], Sequence[str]] = local_neighbours,
) -> None:
    """Run a store replica until it is stopped. If an operator requests a restart, replace this
    process by a new one.

    With `options.only_checks`, just load the code and the keys, and return. `neighbours(folder)`
    returns the folders of other replicas that may be on the same disk. Raises EngineError.
    """
    served_class, restart, folder = None, options.restart, relative_to_cwd(config.folder)
    if options.class_name:
        from engine.replicated.definition import load_class
        from engine.replicated.request_handler import ServedClass

        served_class = ServedClass(load_class(options.class_name), folder)
    check_peer_releases(config)
    if options.only_checks:
        _load_remaining_parts(config, has_gateway=options.gateway_factory is not None)
        return

    def create_handler(state: KvStateMachine, quarantine: Quarantine) -> KvRequestHandler:
        handler: KvRequestHandler
        if served_class is not None:
            handler = served_class.create_handler(state.group, quarantine, options.accepts_replay)
        else:
            handler = ShardRequestHandler(state, quarantine)
            handler.listed_controllers = controllers
        handler.create_executor = lambda handler: executors.enter_context(_executor_of(handler))
        if restart is not None:
            handler.maintenance.restarts = RestartHandler(
                restart.check, lambda: cast("ReplicaProcess", handler.replica).request_restart()
            )
        return handler

    # A replicated class has no quota, so its disk is not measured.
    measure_disk = None if served_class else lambda: measure_share(folder, neighbours(folder))
    try:
        with ExitStack() as executors:
            serve(config, options.gateway_factory, create_handler, options.quota, measure_disk)
    except RestartRequested as request:
        assert restart is not None
        replace_process(restart.start(request.addresses))


def _executor_of(handler: KvRequestHandler) -> closing[CommandExecutor]:
    """Create the executor that runs Redis commands on the leader. A replica needs it even if it has
    no Redis port itself, since other replicas forward their commands to the leader."""
    from engine.redis.executor.executor import Executor

    return closing(Executor(handler))


def serve_host_replica(
    cluster: ClusterFile, replica: HostReplica, config: ReplicaConfig, options: ServeOptions
) -> None:
    """Run one of the replicas listed in a cluster file, with `serve_replica`. At its very first
    start, wait for the other replicas first."""
    from engine.kv.hosts.replica import follow_cluster_file, prepare_start

    current_file = (lambda: cluster) if options.only_checks else follow_cluster_file(cluster)
    witness = None
    controllers: Callable[[], Sequence[str]] = tuple
    neighbours: Callable[[str], Sequence[str]] = local_neighbours
    if replica.group is not None:
        from engine.kv.store_parts import part_label
        from engine.runtime.stderr_log import set_log_name
        from engine.shards.deployments.host_replica import (
            find_witness,
            host_neighbours,
            listed_controllers,
        )

        set_log_name(part_label(replica.group))
        witness = find_witness(current_file, replica)
        controllers = partial(listed_controllers, current_file)
        neighbours = partial(host_neighbours, current_file)
    if options.only_checks or prepare_start(current_file, replica, config, witness):
        serve_replica(config, options, controllers, neighbours)


def _load_remaining_parts(config: ReplicaConfig, *, has_gateway: bool) -> None:
    """Import the modules and read the keys that a replica otherwise loads only when it opens its
    sockets, so that the check before an upgrade covers them too."""
    from engine.wire.keyring import Keyring
    from engine.wire.token_auth import is_keyring_path

    import_module("engine.wire.listening_socket")
    if has_gateway:
        import_module("engine.redis.gateway")
    uses_tcp = any(one.startswith("tcp://") for one in (config.peers, config.clients, config.admin))
    if uses_tcp and config.token and is_keyring_path(config.token):
        import_module("engine.wire.curve_server")
        Keyring(config.token)
