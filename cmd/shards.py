"""`engine shards`: a store that is divided among several groups of replicas."""

from __future__ import annotations

import os
import signal
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine_cmd import health_flags, kv_redis
from engine_cmd.flags import (
    CommandGroup,
    Parser,
    int_between,
    non_negative_int,
    print_json,
    print_result,
)
from engine_cmd.shards_backup import backup, restore

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.controller import ShardController
    from engine.shards.local_store import StoreProcess
    from engine.shards.messages import GroupShards
    from engine.shards.shard_map import ShardPlace

EXAMPLES = """\
examples:
  engine shards up --groups 2 --replicas 3 --dir store     until Ctrl-C; in another terminal:
  engine kv put greeting hello --cluster store             every `engine kv` command works
  engine shards status --dir store
  engine shards join --dir store                           start another group
  engine shards rebalance --dry-run --dir store
  engine shards backup store.backup --dir store

DIR can also be the folder of a store that is up under `engine kv up`: it becomes the first group
and keeps serving.
"""

SHARDS = 16
"""Default number of shards. More allow more groups, but fewer requests share a frame."""
GROUPS_MAX = 100
"""Limit of the groups on one machine."""
REFUSED_AFTERWARDS = """\
The store in {folder} has keys. Once it is sharded, it refuses
  - transactions whose keys are in different slots: give them a common {{hash tag}}
  - ranges of keys in transactions
  - Redis commands with several keys in different slots, and MULTI over such keys
  - the revision of a single key as the start of a watch of many keys
  - clients of releases that do not know shards
This cannot be undone. Repeat the command with --yes to go on."""


def up(argv: list[str]) -> int:
    """start a sharded store on this machine"""
    from engine.kv.sharding import SHARDS_MAX

    parser = _parser(
        "up",
        "Start the groups and the shard controller in a folder, which is created if missing. A "
        "store that exists there becomes the first group, without being stopped.",
    )
    help_text = "number of groups (default: those that exist, or 2)"
    parser.option("--groups", "N", help_text, type=int_between(1, GROUPS_MAX))
    _replicas_option(parser)
    help_text = f"number of shards of a new store, which cannot be changed (default: {SHARDS})"
    parser.option("--shards", "N", help_text, type=int_between(1, SHARDS_MAX))
    parser.flag("--detach", "return once all groups serve")
    parser.flag("--yes", "shard a store that has keys")
    parser.flag("--json", "print one JSON object once all groups serve")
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
    options = {local_store.group_folder(folder, group): _up_flags(flags, group) for group in groups}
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


def _up_flags(flags: Namespace, group: int) -> list[str]:
    """Return the flags of `engine kv up` for the ports of a group. Raises EngineError."""
    return [*kv_redis.flags_of_group(flags, group), *health_flags.flags_of_group(flags, group)]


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
        print_json({"dir": folder, **_configuration_json(configuration), **ports})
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
    flags = _parse("down", "Stop all groups and the controller of a folder; the data stays.", argv)
    from engine.shards.local_store import stop_stores

    pids = stop_stores(flags.dir)
    print_result(flags, {"dir": os.path.abspath(flags.dir), "ended": pids}, "")
    return 0


# --- configurations -------------------------------------------------------------------------------


def join(argv: list[str]) -> int:
    """start another group, or let one join again"""
    parser = _parser("join", "Start another group, or let an existing one join again.")
    parser.add_argument("group", metavar="GROUP", nargs="*", type=int)
    _replicas_option(parser)
    parser.flag("--json", "print one JSON object, also for errors")
    health_flags.group_flag(parser)
    kv_redis.group_flags(parser)
    flags = parser.parse_args(argv)
    from engine.shards import local_store

    groups = flags.group
    if not groups:
        options = _up_flags(flags, local_store.group_numbers(flags.dir)[-1] + 1)
        groups = [local_store.add_group(flags.dir, flags.replicas, options)]
    known = local_store.group_numbers(flags.dir)
    for group in groups:
        if group not in known:
            raise UsageError(f"There is no group {group}: `engine shards join` creates one.")
    endpoints = {
        group: local_store.endpoints_of(local_store.group_folder(flags.dir, group))
        for group in groups
    }
    with _controller(flags) as controller:
        before, after = controller.query(), controller.join(endpoints)
    return _print_change(flags, before, after)


def leave(argv: list[str]) -> int:
    """let groups leave"""
    parser = _parser(
        "leave",
        "Move the shards of groups to the others. Stop a group once `engine shards status` shows "
        "that it has none left.",
    )
    parser.add_argument("group", metavar="GROUP", nargs="+", type=int)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    with _controller(flags) as controller:
        before = controller.query()
        if not before.groups.keys() - set(flags.group):
            raise UsageError("At least one group must stay: it holds all keys.")
        after = controller.leave(flags.group)
    return _print_change(flags, before, after)


def move(argv: list[str]) -> int:
    """move a shard to a group"""
    parser = _parser("move", "Move a shard to a group.")
    parser.add_argument("shard", metavar="SHARD", type=int)
    parser.add_argument("group", metavar="GROUP", type=int)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    with _controller(flags) as controller:
        before, after = controller.query(), controller.move(flags.shard, flags.group)
    return _print_change(flags, before, after)


def rebalance(argv: list[str]) -> int:
    """distribute the shards evenly"""
    parser = _parser("rebalance", "Distribute the shards evenly over the groups.")
    parser.flag("--dry-run", "only print what would move")
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    from engine.shards.configurations import rebalance_shards

    with _controller(flags) as controller:
        before = controller.query()
        after = rebalance_shards(before) if flags.dry_run else controller.rebalance()
    return _print_change(flags, before, after)


def query(argv: list[str]) -> int:
    """print a configuration"""
    parser = _parser("query", "Print a configuration: the newest, or the one with this number.")
    parser.add_argument("number", metavar="NUMBER", nargs="?", type=non_negative_int, default=-1)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    with _controller(flags) as controller:
        configuration = controller.query(flags.number)
    if flags.json:
        print_json({**_configuration_json(configuration), "error": None})
        return 0
    print(f"configuration {configuration.number}")
    for group in configuration.groups:
        owned = [shard for shard, owner in enumerate(configuration.owners) if owner == group]
        print(f"group {group}: {_ranges(owned)}")
    return 0


def _print_change(flags: Namespace, before: ShardConfiguration, after: ShardConfiguration) -> int:
    """Print the shards that move from one configuration to the next."""
    moves = [
        {"shard": shard, "from": old, "to": new}
        for shard, (old, new) in enumerate(zip(before.owners, after.owners, strict=True))
        if old != new
    ]
    if flags.json:
        print_json({"configuration": after.number, "moves": moves, "error": None})
        return 0
    for move_ in moves:
        print(f"shard {move_['shard']}: group {move_['from']} to {move_['to']}")
    if not moves:
        print("no shard moves")
    return 0


# --- status ---------------------------------------------------------------------------------------


def status(argv: list[str]) -> int:
    """show the owner, the size and the state of each shard"""
    flags = _parse("status", "Show the owner, the size and the state of each shard.", argv)
    from engine.shards.group_client import GroupClient
    from engine.shards.shard_map import locate_shards

    configuration, controller_answers = _current_configuration(flags)
    groups: dict[int, GroupShards | None] = {}
    for group, clients in _known_groups(flags.dir, configuration).items():
        with GroupClient(clients, timeout=2.0) as client:
            groups[group] = client.shards()
    places = locate_shards(configuration, groups)
    if flags.json:
        known = [
            {"group": group, "answers": answer is not None, "member": group in configuration.groups}
            for group, answer in groups.items()
        ]
        rows = [place._asdict() for place in places]
        result = {"configuration": configuration.number, "groups": known, "shards": rows}
        print_json({**result, "controller_answers": controller_answers, "error": None})
        return 0
    if not controller_answers:
        print("the shard controller does not answer: groups serve, but cannot be changed")
    _print_status(configuration, groups, places)
    return 0


def _current_configuration(flags: Namespace) -> tuple[ShardConfiguration, bool]:
    """Return the newest configuration, and whether it comes from the controller; otherwise it is
    the one that the groups follow. Raises EngineError."""
    from engine.shards.local_store import adopted_configuration

    try:
        with _controller(flags) as controller:
            return controller.query(), True
    except ConnectionFailed:
        configuration = adopted_configuration(flags.dir)
        if configuration is None:
            raise
        return configuration, False


def _known_groups(folder: str, configuration: ShardConfiguration) -> dict[int, tuple[str, ...]]:
    """Return the client endpoints of all groups, also of those that have left."""
    from engine.shards import local_store

    groups = {number: endpoints.clients for number, endpoints in configuration.groups.items()}
    for group in local_store.group_numbers(folder):
        path = local_store.group_folder(folder, group)
        groups.setdefault(group, local_store.endpoints_of(path).clients)
    return groups


def _print_status(
    configuration: ShardConfiguration,
    groups: dict[int, GroupShards | None],
    places: list[ShardPlace],
) -> None:
    print(f"configuration {configuration.number}, {len(places)} shards")
    owned = Counter(configuration.owners)
    for group, answer in groups.items():
        if answer is None:
            print(f"group {group}: no replica answers")
            continue
        served = [one for one in answer.shards if one.state == "serving"]
        moving = len(answer.shards) - len(served)
        keys, size = sum(one.keys for one in served), sum(one.size for one in served)
        text = f"group {group}: owns {owned[group]} shards, serves {len(served)}, {keys:,} keys, "
        text += f"{size:,} bytes" + (f", {moving} moving" if moving else "")
        print(text + ("" if group in configuration.groups else "; has left"))
    print(f"{'shard':>5}  {'slots':<11}  {'group':>5}  {'keys':>10}  {'bytes':>13}  state")
    for place in places:
        first, last = place.slots
        key_count = "" if place.keys is None else f"{place.keys:,}"
        size_text = "" if place.bytes is None else f"{place.bytes:,}"
        is_moving = place.state == "moving" and place.holder not in (0, place.owner)
        state = f"moving from group {place.holder}" if is_moving else place.state
        print(
            f"{place.shard:>5}  {f'{first}-{last}':<11}  {place.owner:>5}  {key_count:>10}  "
            f"{size_text:>13}  {state}"
        )


# --- flags and output -----------------------------------------------------------------------------


def _parser(verb: str, description: str) -> Parser:
    parser = Parser(prog=f"engine shards {verb}", description=description)
    folder = os.environ.get("ENGINE_CLUSTER")
    help_text = "folder of the store (default: $ENGINE_CLUSTER)"
    parser.option("--dir", "DIR", help_text, default=folder, required=not folder)
    return parser


def _replicas_option(parser: Parser) -> None:
    help_text = "replicas of a new group, 1 to 9 (default: 3)"
    parser.option("--replicas", "N", help_text, type=int_between(1, 9), default=3)


def _parse(verb: str, description: str, argv: list[str]) -> Namespace:
    parser = _parser(verb, description)
    parser.flag("--json", "print one JSON object, also for errors")
    flags: Namespace = parser.parse_args(argv)
    return flags


def _controller(flags: Namespace) -> ShardController:
    """Connect to the shard controller of a folder. Raises RefusedError if there is none."""
    from engine.shards import local_store
    from engine.shards.controller import ShardController

    local_store.group_numbers(flags.dir)
    if not local_store.is_sharded(flags.dir):
        raise RefusedError(
            f"{flags.dir} is a store of one group, which is not sharded: `engine shards up "
            "--groups 2` adds groups."
        )
    local_store.check_running(flags.dir)
    return ShardController(
        local_store.endpoints_of(local_store.controllers_folder(flags.dir)).clients
    )


def _configuration_json(configuration: ShardConfiguration) -> dict[str, Any]:
    groups = {
        str(group): {"clients": endpoints.clients, "peers": endpoints.peers}
        for group, endpoints in configuration.groups.items()
    }
    return {
        "configuration": configuration.number,
        "shards": configuration.owners,
        "groups": groups,
    }


def _ranges(numbers: list[int]) -> str:
    """Return sorted numbers as ranges: 0-3, 7."""
    parts: list[list[int]] = []
    for number in numbers:
        if parts and number == parts[-1][1] + 1:
            parts[-1][1] = number
        else:
            parts.append([number, number])
    texts = [f"{first}-{last}" if first < last else str(first) for first, last in parts]
    return "shards " + ", ".join(texts) if texts else "no shards"


SHARDS_COMMANDS = CommandGroup(
    "shards", EXAMPLES, (up, down, status, join, leave, move, rebalance, query, backup, restore)
)
main = SHARDS_COMMANDS.main
