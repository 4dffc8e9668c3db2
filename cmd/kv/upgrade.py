"""`engine kv upgrade`: restart the replicas one by one with the installed code."""

from __future__ import annotations

from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, EngineError, NotFoundError, UsageError
from engine.kv.store_parts import CONTROLLER, part_label, part_name
from engine.terminal import print_lines
from engine_cmd.flags import client_flags, fail_with_result, kv_parser, print_json
from engine_cmd.kv.admin_flags import CLUSTER, group_flag, resolve_endpoints, whole_sharded_store

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints

TIMEOUT_SECONDS = 120.0
DOWN_SECONDS = 10.0
"""Time after which a group on other hosts counts as down if none of its replicas has answered."""
DESCRIPTION = """\
Restart the replicas one by one, so that they run the code that is installed now: followers first,
then the leader. In a sharded store, the shard controller is upgraded first, and then each group.
With three or more replicas, the store stays available. An interrupted upgrade can be run again.

Each step waits until all replicas have caught up, at most for --timeout. Unless that flag is given,
the wait is extended for as long as a restarted replica makes progress in loading its data."""
EPILOG = """\
usage: engine kv upgrade [flags] [-- COMMAND …]

By default, each replica checks that the installed code starts, and then restarts itself with the
same pid. If COMMAND is given, it is run instead to restart each replica, with ENGINE_REPLICA_ID,
ENGINE_REPLICA_HOST, ENGINE_REPLICA_PID and ENGINE_REPLICA_MEMBER in its environment:
  engine kv upgrade -- \\
    sh -c 'ssh "$ENGINE_REPLICA_HOST" sudo systemctl restart engine-kv'
"""


def upgrade(argv: list[str]) -> int:
    """restart the replicas one by one with the installed code"""
    parser = kv_parser("upgrade", DESCRIPTION)
    parser.epilog = EPILOG
    group_flag(parser)
    help_text = "with COMMAND: go on although connected Redis clients may be of other accounts"
    parser.flag("--force", help_text)
    end = argv.index("--") if "--" in argv else len(argv)
    client_flags(parser, CLUSTER, TIMEOUT_SECONDS)
    flags, command = parser.parse_args(argv[:end]), argv[end + 1 :]
    if end < len(argv) and not command:
        raise UsageError("A command that restarts a replica must follow `--`.")
    if flags.force and not command:
        raise UsageError("--force is only valid with `-- COMMAND`.")
    from engine.kv.admin.cluster_control import check_releases
    from engine.kv.admin.upgrade import GroupUpgrade

    groups = _groups(flags)
    has_timeout = any(word.partition("=")[0] == "--timeout" for word in argv[:end])
    earlier = {name: one.statuses() for name, one in groups.items()}
    for name, statuses in earlier.items():
        check_releases(statuses, name)
    restarted: list[dict[str, object]] = []
    prefixes, prefix = {name: f"{name}: " if name else "" for name in groups}, ""
    try:
        for name, endpoints in () if flags.force else groups.items():
            prefix = prefixes[name]
            steps = GroupUpgrade(endpoints, command, flags.timeout, partial(_report, prefix))
            steps.check_redis_clients(earlier[name])
        for name, endpoints in groups.items():
            prefix = prefixes[name]
            neighbours = _neighbours(endpoints) if command else {}
            report = partial(_report, prefix)
            steps = GroupUpgrade(
                endpoints, command, flags.timeout, report, neighbours, is_patient=not has_timeout
            )
            # A command that restarts a host restarts the replicas of later groups too.
            for replica in steps.run(earlier[name] if command and name else {}):
                restarted.append({"group": name, **replica._asdict()})
                if not flags.json:
                    took = f"in {replica.seconds:.1f} s" if replica.seconds else "with its host"
                    result = f"restarted {took}, version {replica.version}"
                    print_lines(
                        f"{prefix}replica {replica.id} (pid {replica.pid}): {result}", flush=True
                    )
    except EngineError as error:
        total = sum(len(group.replicas) for group in groups.values())
        summary = f"The upgrade stopped after {len(restarted)} of {total} replicas"
        text = f"{prefix.capitalize()}{str(error).rstrip('.')}. {summary}."
        return fail_with_result(flags, type(error)(text), {"replicas": restarted})
    if flags.json:
        print_json({"replicas": restarted, "error": None})
    return 0


def _groups(flags: Namespace) -> dict[str | None, ClusterEndpoints]:
    """Return the endpoints of the groups to upgrade, by name, with the shard controller first. An
    unsharded store has the single name None. Raises NotFoundError if a local store is not up, and
    ConnectionFailed if no host answers."""
    from engine.kv.admin.cluster_control import supervisor_pid
    from engine.shards.deployments.host_deployment import HostDeployment

    not_up = NotFoundError(f"No store is up in {flags.cluster}; `up` starts the installed code.")
    if (store := whole_sharded_store(flags)) is None:
        endpoints = resolve_endpoints(flags)
        if endpoints.folder and not supervisor_pid(endpoints.folder):
            raise not_up
        return {None if flags.group is None else part_label(flags.group): endpoints}
    parts = [CONTROLLER, *store.group_numbers()]
    running = {part: store.admin(part) for part in parts if not store.known_problem(part)}
    if not running:
        raise not_up
    if isinstance(store, HostDeployment):
        seconds = min(flags.timeout or DOWN_SECONDS, DOWN_SECONDS)
        running = {part: one for part, one in running.items() if one.statuses(seconds)}
        if not running:
            raise ConnectionFailed(f"No replica in {store.file.path} answers: nothing was done.")
    for part in parts:
        if part not in running:
            _report(f"{part_label(part)}: ", "skipped, because it is down")
    return {part_label(part): endpoints for part, endpoints in running.items()}


def _neighbours(endpoints: ClusterEndpoints) -> dict[str, ClusterEndpoints]:
    """Return the endpoints of the other running groups of a sharded store, and of its controller,
    by name. They may share hosts with the group at `endpoints`, so a restart command can affect
    them too. Return {} unless the store is sharded and has a cluster file."""
    from engine.kv.admin.endpoints import file_endpoints

    if (file := endpoints.file) is None or endpoints.part is None:
        return {}
    others = [part for part in (CONTROLLER, *file.groups) if part != endpoints.part]
    parts = {part: file_endpoints(file, part, endpoints.connection_options) for part in others}
    return {part_name(part): one for part, one in parts.items() if one.statuses(DOWN_SECONDS)}


def _report(prefix: str, text: str) -> None:
    from engine.runtime.stderr_log import log_line

    log_line(prefix + text)
