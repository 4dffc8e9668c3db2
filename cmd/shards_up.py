"""Verbs of `engine shards` that start and stop a sharded store on this machine."""

from __future__ import annotations

import os
import signal
from argparse import Namespace
from collections.abc import Sequence
from typing import TYPE_CHECKING

from engine.errors import RefusedError, UsageError
from engine_cmd import health_flags, kv_redis
from engine_cmd.flags import int_between, print_json, print_result
from engine_cmd.kv_quota import quota_arguments, quota_flag
from engine_cmd.shards_flags import SHARDS, configuration_json, folder_parser, replicas_option

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.local_store import StoreProcess

GROUPS_MAX = 100
"""Limit of the groups on one machine."""
REFUSED_AFTERWARDS = """\
The store in {folder} has keys. Once it is sharded, it refuses
  - transactions whose keys are in different slots: give them a common {{hash tag}}
  - ranges of keys in transactions
  - Redis commands with several keys in different slots, and MULTI over such keys
  - the revision of a single key as the start of a watch of many keys
  - keys of other shards for a lease that has exactly one key now
  - clients of releases that do not know shards
This cannot be undone. Repeat the command with --yes to go on."""


def up(argv: list[str]) -> int:
    """start a sharded store on this machine"""
    from engine.kv.sharding import SHARDS_MAX

    parser = folder_parser(
        "up",
        "Start the groups and the shard controller in a folder, which is created if missing. A "
        "store that exists there becomes the first group, without being stopped.",
    )
    help_text = "number of groups (default: those that exist, or 2)"
    parser.option("--groups", "N", help_text, type=int_between(1, GROUPS_MAX))
    replicas_option(parser)
    help_text = f"number of shards of a new store, which cannot be changed (default: {SHARDS})"
    parser.option("--shards", "N", help_text, type=int_between(1, SHARDS_MAX))
    parser.flag("--detach", "return once all groups serve")
    parser.flag("--yes", "shard a store that has keys")
    quota_flag(parser)
    health_flags.group_flag(parser)
    kv_redis.group_flags(parser)
    flags = parser.parse_args(argv)
    from engine.runtime.health import Health
    from engine.runtime.stderr_log import log_info
    from engine.runtime.systemd import SystemdNotifier
    from engine.shards import local_store

    folder = os.path.abspath(flags.dir)
    groups = _choose_groups(folder, flags)
    parent = 0 if flags.detach else os.getpid()
    paths = {local_store.group_folder(folder, group): flags.replicas for group in groups}
    options = {
        local_store.group_folder(folder, group): port_flags(flags, group) for group in groups
    }
    paths[local_store.controllers_folder(folder)] = min(flags.replicas, 3)
    options[local_store.controllers_folder(folder)] = health_flags.flags_of_group(flags, None)
    if flags.detach:
        os.environ.pop("NOTIFY_SOCKET", None)  # this process is no service
    health = Health("starting the groups")
    with _TerminationSignals() as signals, SystemdNotifier(health) as systemd:
        processes = local_store.start_stores(paths, options, parent)
        try:
            configuration = local_store.set_up_sharding(folder, flags.shards, SHARDS)
            _print_started(flags, folder, configuration, processes)
            if not flags.detach:
                health.suspend(f"{len(groups)} groups are up")
                log_info(f"started: sharded store in {folder}, pid {os.getpid()}")
                systemd.ready()
                signals.wait(processes)
                systemd.stopping()
                log_info(f"stopping: sharded store in {folder}")
        finally:
            if not flags.detach:
                for process in processes:
                    process.stop()
                local_store.stop_groups_after(folder, groups[-1])
    return 0


def port_flags(flags: Namespace, group: int) -> list[str]:
    """Return the flags of `engine kv up` for the ports and the quota of a group. Raises
    EngineError."""
    ports = [*kv_redis.flags_of_group(flags, group), *health_flags.flags_of_group(flags, group)]
    return ports + quota_arguments(flags)


def _choose_groups(folder: str, flags: Namespace) -> list[int]:
    """Return the numbers of the groups to start. Raises UsageError or RefusedError."""
    from engine.errors import NotFoundError
    from engine.shards import local_store

    try:
        existing = local_store.group_numbers(folder)
    except NotFoundError:
        return [*range(1, (flags.groups or 2) + 1)]
    count = flags.groups or len(existing)
    if count < len(existing):
        raise UsageError(
            f"{folder} has {len(existing)} groups: let one leave with `engine shards leave`."
        )
    if not local_store.is_sharded(folder) and not flags.yes:
        raise RefusedError(REFUSED_AFTERWARDS.format(folder=folder))
    if not local_store.is_sharded(folder) and local_store.running_groups(folder):
        local_store.check_release(folder)
    return [*existing, *range(existing[-1] + 1, existing[-1] + 1 + count - len(existing))]


class _TerminationSignals:
    """Waits for SIGINT or SIGTERM while the block runs."""

    _numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)

    def __enter__(self) -> _TerminationSignals:
        self._old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        return self

    def __exit__(self, *error: object) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._old_mask)

    def wait(self, processes: Sequence[StoreProcess]) -> None:
        """Wait for a signal, or until `engine shards down` has stopped all of `processes`."""
        signal.pthread_sigmask(signal.SIG_BLOCK, self._numbers)
        while not all(process.has_ended for process in processes):
            if signal.sigwait(self._numbers) != signal.SIGCHLD:
                return


def _print_started(
    flags: Namespace,
    folder: str,
    configuration: ShardConfiguration,
    processes: Sequence[StoreProcess],
) -> None:
    from engine.shards.local_store import controllers_folder, group_folder

    names = {group_folder(folder, group): str(group) for group in configuration.groups}
    names[controllers_folder(folder)] = "controller"
    stores = {names[process.folder]: process for process in processes if process.folder in names}
    redis = {name: one.redis_addresses for name, one in stores.items() if one.redis_addresses}
    health = {name: one.health_addresses for name, one in stores.items() if one.health_addresses}
    if flags.json:
        ports = {key: found for key, found in (("redis", redis), ("health", health)) if found}
        print_json({"dir": folder, **configuration_json(configuration), **ports})
        return
    for group, endpoints in configuration.groups.items():
        count, name = configuration.owners.count(group), str(group)
        suffix = f", Redis clients at {','.join(redis[name])}" if name in redis else ""
        suffix += f", probes at {','.join(health[name])}" if name in health else ""
        print(f"group {group} with {count} shards at {','.join(endpoints.clients)}{suffix}")
    if "controller" in health:
        print(f"controller with probes at {','.join(health['controller'])}")
    print(f"engine shards status --dir {flags.dir}", flush=True)


def down(argv: list[str]) -> int:
    """stop a sharded store"""
    description = "Stop all groups and the controller of a folder; the data stays."
    flags = folder_parser("down", description).parse_args(argv)
    from engine.shards.local_store import stop_stores

    pids = stop_stores(flags.dir)
    print_result(flags, {"dir": os.path.abspath(flags.dir), "ended": pids}, "")
    return 0


VERBS = (up, down)
