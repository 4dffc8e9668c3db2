"""`engine kv serve`: runs one replica of the store, or all replicas on one host of a sharded
store."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, UsageError
from engine.kv.store_parts import CONTROLLER
from engine_cmd.flags import Parser, connection_flags, kv_parser, non_negative_int
from engine_cmd.kv import redis_flags, restart
from engine_cmd.kv.hosts import init
from engine_cmd.kv.quota import quota_flag
from engine_cmd.replica_flags import add_replica_flags, replica_config

if TYPE_CHECKING:
    from engine.replica.config import ReplicaConfig
    from engine.store_replica import ServeOptions


SNAPSHOT_BYTES = 64 << 20
"""Default of `--snapshot-bytes`, the size of the log between two snapshots. With this default, the
size grows with the data; any other value is used as it is."""
SNAPSHOT_PAUSE = 1
"""Length of the pause after each part of a large snapshot, as a multiple of the time that the part
took to write."""
CACHE_BYTES = 16 << 20
"""Size of the in-memory cache of recent log entries, which serves followers that lag a little.
Entries for followers that lag more are read from disk."""
DESCRIPTION = """\
Run the replica in the folder --dir until it is stopped. If that folder belongs to a host of a
sharded store, run and supervise all replicas of that host. --redis and --health then name the port
of group 1, as with `engine shards up`."""


def serve(argv: list[str]) -> int:
    """run one replica until it is stopped"""
    parser = kv_parser("serve", DESCRIPTION)
    add_replica_flags(parser)
    help_text = "on a host of a sharded store: run only this replica, without a supervisor"
    parser.option("--replica", "ID", help_text, type=non_negative_int, default=0)
    store_flags(parser)
    help_text = "replicate this class instead of keys, as `engine raft up` does: FILE.py:Class"
    parser.option("--class", "CLASS", help_text, dest="class_name", default="")
    help_text = "with --class: start even if replaying the log gives other results than before"
    parser.flag("--accept-replay", help_text)
    parent_flag(parser)
    help_text = "only check that the code loads and that flags and keys are valid, then exit"
    parser.flag("--check", help_text)
    parser.flag("--json", "print one JSON object once it serves")
    connection_flags(parser, "; created if missing")
    redis_flags.serve_flags(parser)
    flags = parser.parse_args(argv)
    if flags.parent and not flags.check:
        exit_with_parent(flags.parent)
    if flags.class_name and (flags.redis or flags.force_new_cluster):
        parser.error("--redis and --force-new-cluster are not valid with --class")
    from engine.kv.class_data import not_a_store
    from engine.kv.class_folder import has_class_file

    if not flags.class_name and has_class_file(flags.dir):
        raise not_a_store(flags.dir)
    from engine.kv.cluster_config import has_cluster_file
    from engine.replica.config import ServerLimits

    limits = ServerLimits(0, flags.snapshot_bytes, snapshot_pause=SNAPSHOT_PAUSE)
    if flags.snapshot_bytes == SNAPSHOT_BYTES:
        limits = limits._replace(snapshot_bytes_max=sys.maxsize)
    config = replica_config(flags, limits, cache_bytes=CACHE_BYTES)
    if has_cluster_file(flags.dir):
        _serve_host(flags, argv, config)
    else:
        if flags.replica:
            raise UsageError(f"--replica is not valid with {flags.dir}, which has no cluster file.")
        if flags.force_new_cluster and not flags.check:
            from engine.kv.admin.force_new_cluster import force_new_store

            force_new_store(config)
        if flags.check:  # a host's folder that has lost its cluster file would not start either
            from engine.storage.member_dir import read_member_id

            read_member_id(flags.dir)
        from engine.store_replica import serve_replica

        serve_replica(config, _options(flags, argv, config, allows_redis=True))
    return 0


def _serve_host(flags: Namespace, argv: list[str], given: ReplicaConfig) -> None:
    """Run `engine kv serve` in a folder that has a cluster file. That starts this host's replica
    or, for a sharded store without `--replica`, all of this host's replicas."""
    from engine.kv.class_data import not_a_class
    from engine.kv.hosts import replica as host

    if given.initial_members or any(given.advertised):
        raise UsageError(
            f"--initial and --advertise are not valid with {flags.dir}: its cluster file has the "
            "addresses of all replicas."
        )
    if flags.force_new_cluster and not flags.check:
        from engine.kv.hosts.force_new_cluster import force_new_host

        force_new_host(given)
    cluster = host.read_host_folder(flags.dir)
    if cluster.is_sharded and flags.class_name:
        raise not_a_class(flags.dir)
    if cluster.is_sharded and not flags.replica:
        from engine_cmd.shards.serve import supervise

        supervise(flags, argv, cluster)
        return
    replica = host.host_replica(cluster, flags.replica)
    config = host.host_config(cluster, replica, given)
    flags.token = config.token  # the Redis gateway uses the same keys, and the users beside them
    from engine.store_replica import serve_host_replica

    options = _options(flags, argv, config, allows_redis=replica.group != CONTROLLER)
    serve_host_replica(cluster, replica, config, options)


def _options(
    flags: Namespace, argv: list[str], config: ReplicaConfig, *, allows_redis: bool
) -> ServeOptions:
    from engine.store_replica import ServeOptions

    gateway = redis_flags.gateway_factory(flags) if allows_redis else None
    if flags.check and allows_redis:
        others = config.peers, config.clients, config.admin, str(flags.health)
        redis_flags.check_connected_clients(flags, others)
    commands = restart.restart_commands(flags, argv, config.folder)
    return ServeOptions(
        flags.quota, flags.class_name, flags.accept_replay, flags.check, gateway, commands
    )


def store_flags(parser: Parser) -> None:
    help_text = (
        "take a snapshot after this many bytes of log, or with 0 never (default: 64 MiB, or more "
        "for a large store)"
    )
    parser.option("--snapshot-bytes", "N", help_text, type=non_negative_int, default=SNAPSHOT_BYTES)
    quota_flag(parser)


def parent_flag(parser: Parser) -> None:
    help_text = "stop when this parent process exits"
    parser.option("--parent", "PID", help_text, type=non_negative_int, default=0)


def exit_with_parent(parent: int) -> None:
    import signal

    from engine.runtime.system import parent_death_signal

    parent_death_signal(signal.SIGTERM)
    if os.getppid() != parent:
        raise ConnectionFailed(f"Process {parent} is not the parent of this process.")


VERBS = (init, serve)
