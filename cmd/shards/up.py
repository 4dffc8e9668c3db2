"""Verbs of `engine shards` that start and stop a sharded store on this machine."""

from __future__ import annotations

import os
from argparse import SUPPRESS, Namespace
from collections.abc import Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING

from engine.errors import EngineError, RefusedError, UsageError
from engine.terminal import next_command, print_lines, quote_path
from engine_cmd import health_flags
from engine_cmd.flags import int_between, print_json, print_result
from engine_cmd.kv import redis_flags
from engine_cmd.kv.quota import quota_arguments, quota_flag
from engine_cmd.shards.flags import (
    GROUPS_MAX,
    REPLICAS,
    SHARDS,
    configuration_json,
    error_json,
    folder_parser,
    replicas_option,
)

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.deployments.store_start import StoreStart

REFUSED_AFTERWARDS = """\
The store in {folder} has keys. Once it is sharded, it refuses
  - transactions whose keys are in different slots: give them a common {{hash tag}}
  - ranges of keys in transactions
  - Redis commands with several keys in different slots, and MULTI over such keys
  - the revision of a single key as the start of a watch of many keys
  - keys of other shards for a lease that has exactly one key now
This cannot be undone. Repeat the command with --yes to go on."""


def up(argv: list[str]) -> int:
    """start a sharded store on this machine"""
    from engine.kv.sharding import SHARDS_MAX

    parser = folder_parser(
        "up",
        "Start the groups and the shard controller in a folder, which is created if missing. An "
        "unsharded store in that folder becomes the first group, without being stopped.",
        names=("--dir",),
    )
    help_text = "number of groups (default: those that exist, or 2)"
    parser.option("--groups", "N", help_text, type=int_between(1, GROUPS_MAX))
    replicas_option(parser)
    help_text = f"number of shards of a new store, which cannot be changed (default: {SHARDS})"
    parser.option("--shards", "N", help_text, type=int_between(1, SHARDS_MAX))
    parser.flag("--detach", "return once all groups serve")
    parser.flag("--yes", "confirm sharding a store that has keys, which cannot be undone")
    quota_flag(parser)
    health_flags.group_flag(parser)
    redis_flags.group_flags(parser)
    parser.hidden_option("--timing")  # for tests
    parser.flag("--supervise", SUPPRESS)  # the background process of --detach
    flags = parser.parse_args(argv)
    if flags.supervise:
        return _supervise_detached(flags.dir)
    from engine.kv.class_folder import refuse_class_folder
    from engine.shards.deployments.store_folders import has_cluster, locate_part

    _check_local(flags.dir, "run `engine shards serve --dir FOLDER` on each host")
    refuse_class_folder(flags.dir)
    folder = os.path.abspath(flags.dir)
    store, part = locate_part(folder) or ("", 1)
    if part != 1:
        raise UsageError(f"{folder} is a part of the store in {store}: name that folder.")
    if not store and has_cluster(folder) and not flags.yes:
        raise RefusedError(REFUSED_AFTERWARDS.format(folder=folder))
    options = ["--timing", flags.timing] if flags.timing else []
    return _run_store(flags, flags.groups, flags.shards, options)


def _check_local(folder: str, advice: str) -> None:
    """Raise RefusedError, with `advice`, if a folder belongs to a store on several hosts rather
    than on this machine."""
    from engine.kv.cluster_config import has_cluster_file

    if os.path.exists(folder) and has_cluster_file(folder):
        raise RefusedError(f"{folder} belongs to a store on several hosts: {advice}.")


def up_instead_of_kv(flags: Namespace, options: Sequence[str]) -> int | None:
    """If `engine kv up` was given the folder of a sharded store, start the whole store instead, and
    return the exit code. `options` are passed on to each group and to the controller. Otherwise
    return None, so that `engine kv up` continues.

    Raises RefusedError if the folder is that of a single group or controller whose data is lost.
    """
    from engine.shards.deployments.store_folders import folder_problem, locate_part

    found = locate_part(flags.dir)
    if found and found[1] == 1 and not flags.only:
        return _run_store(flags, None, None, options)
    if found and (problem := folder_problem(*found)):
        raise RefusedError(problem)
    return None


def _run_store(
    flags: Namespace, groups: int | None, shards: int | None, options: Sequence[str] = ()
) -> int:
    """Start a sharded store and supervise it: until it is stopped, or with `--detach` from a
    process in the background. Return the exit code, which is not 0 if a group or the controller
    failed to start."""
    from engine.kv.store_parts import CONTROLLER
    from engine.runtime.health import Health
    from engine.runtime.stderr_log import log_info, log_line
    from engine.runtime.systemd import SystemdNotifier
    from engine.shards.deployments.local_store import has_running_parts, stop_parts
    from engine.shards.deployments.store_start import StoreStart
    from engine.shards.deployments.store_supervisor import StoreSupervisor, start_in_background

    def flags_of(part: int) -> list[str]:
        if part == CONTROLLER:
            return [*options, *health_flags.flags_of_group(flags, None)]
        return [*options, *port_flags(flags, part)]

    folder, parent = os.path.abspath(flags.dir), 0 if flags.detach else os.getpid()
    start = StoreStart(folder, flags.replicas or REPLICAS, flags_of, parent)
    if flags.detach:
        os.environ.pop("NOTIFY_SOCKET", None)  # this process is no service
        configuration = start.run(groups, shards, SHARDS)
        try:
            start_in_background(folder)
        except EngineError as error:  # such as a full disk, on which the store must still serve
            log_line(f"Parts that die are not restarted: {error}")
        return _print_started(flags, folder, start, configuration)
    health, supervisor = Health("starting the groups"), StoreSupervisor(folder, parent)
    with SystemdNotifier(health) as systemd, ExitStack() as stack:
        configuration = start.run(groups, shards, SHARDS)
        foreign = [part for part, process in start.processes.items() if process.was_up]
        stack.callback(start.stop)
        stack.callback(supervisor.stop_children)
        stack.callback(lambda: stop_parts(supervisor.folder, kept=foreign))
        code = 0

        def announce() -> None:
            nonlocal code
            code = _print_started(flags, folder, start, configuration)
            log_info(f"started: sharded store in {folder}, pid {os.getpid()}")
            systemd.ready()

        supervisor.run(health, announce, lambda: has_running_parts(supervisor.folder))
        systemd.stopping()
        log_info(f"stopping: sharded store in {supervisor.folder}")
    return code


def _supervise_detached(folder: str) -> int:
    """Supervise the parts of a running store until they are stopped. A signal stops them too."""
    from engine.runtime.health import Health
    from engine.shards.deployments.local_store import stop_parts
    from engine.shards.deployments.store_supervisor import StoreSupervisor

    supervisor = StoreSupervisor(folder, parent=0)
    if supervisor.run(Health(""), lambda: print_lines("started", flush=True), lambda: False):
        stop_parts(supervisor.folder)
    supervisor.stop_children()
    return 0


def port_flags(flags: Namespace, group: int) -> list[str]:
    """Return the flags of `engine kv up` for the ports and the quota of a group. Raises
    EngineError."""
    ports = [*redis_flags.flags_of_group(flags, group), *health_flags.flags_of_group(flags, group)]
    return [*ports, *quota_arguments(flags)]


def _print_started(
    flags: Namespace, folder: str, start: StoreStart, configuration: ShardConfiguration | None
) -> int:
    """Print the groups that are serving, and the errors of any group or controller that failed to
    start. Return the exit code."""
    from engine.runtime.stderr_log import log_line

    errors = start.errors(configuration)
    code = max([error.exit_code for error in errors], default=0)
    for text in (*start.warnings(configuration), *(() if flags.json else errors)):
        log_line(str(text))
    if not errors and all(process.was_up for process in start.processes.values()):
        log_line(
            f"The store is up already, and keeps its flags: to start it again, first run `engine "
            f"shards down --cluster {quote_path(flags.dir)}`."
        )
    stores = {str(part or "controller"): one for part, one in sorted(start.processes.items())}
    redis, health = [
        {name: found for name, one in stores.items() if (found := one.addresses(kind))}
        for kind in ("redis", "health")
    ]
    if flags.json:
        result: dict[str, object] = {"dir": folder}
        result |= configuration_json(configuration) if configuration else {}
        ports = {key: found for key, found in (("redis", redis), ("health", health)) if found}
        replicas = stores["1"].replicas if "1" in stores else []
        print_json({**result, **ports, "replicas": replicas, **error_json(errors, code)})
        return code
    groups = configuration.groups if configuration else {}
    for group, endpoints in groups.items():
        assert configuration is not None
        count, name = configuration.owners.count(group), str(group)
        suffix = f", Redis clients at {','.join(redis[name])}" if name in redis else ""
        suffix += f", probes at {','.join(health[name])}" if name in health else ""
        if group not in start.problems:
            print_lines(
                f"group {group} with {count} shards at {','.join(endpoints.clients)}{suffix}"
            )
    if "controller" in health:
        print_lines(f"controller with probes at {','.join(health['controller'])}")
    print_lines(next_command(f"engine shards status --cluster {quote_path(flags.dir)}"), flush=True)
    return code


def down(argv: list[str]) -> int:
    """stop a sharded store"""
    description = "Stop all groups and the shard controller of a store; their data is kept."
    flags = folder_parser("down", description).parse_args(argv)
    print_result(flags, {"dir": os.path.abspath(flags.dir), "ended": stop_store(flags.dir)})
    return 0


def stop_store(folder: str, part: int | None = None) -> list[int]:
    """Stop the store in a folder, sharded or not, or only one `part` of it. Return the pids of the
    supervisors of its groups and its controller. Raises EngineError."""
    from engine.shards.deployments.local_store import stop_stores

    if "://" in folder:
        raise UsageError(
            f"{folder} is not a folder: give --cluster with the folder of `engine kv up`."
        )
    _check_local(folder, "stop `serve` on each host")
    return stop_stores(folder, part)


VERBS = (up, down)
