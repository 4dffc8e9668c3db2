"""`engine kv upgrade`: restart the replicas one by one with the installed code."""

from __future__ import annotations

from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING, Any

from engine.errors import EngineError, NotFoundError, UsageError
from engine_cmd.flags import kv_parser, print_json
from engine_cmd.kv_operator import parse_flags, resolve_endpoints

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints

TIMEOUT_SECONDS = 120.0
DESCRIPTION = """\
Restart the replicas one by one, so that they run the code that is installed now: followers first,
then the leader. Each step waits until all replicas have caught up, at most for --timeout. With
three or more replicas, clients continue. An interrupted upgrade can be run again."""
EPILOG = """\
usage: engine kv upgrade [flags] [-- COMMAND …]

A replica checks that the installed code starts, and then restarts itself with the same pid. With
COMMAND, that is run instead for each replica, with ENGINE_REPLICA_ID, ENGINE_REPLICA_HOST,
ENGINE_REPLICA_PID and ENGINE_REPLICA_MEMBER in its environment:
  engine kv upgrade -- sh -c 'ssh "$ENGINE_REPLICA_HOST" sudo systemctl restart engine-kv'
"""


def upgrade(argv: list[str]) -> int:
    """restart the replicas one by one with the installed code"""
    parser = kv_parser("upgrade", DESCRIPTION)
    parser.epilog = EPILOG
    end = argv.index("--") if "--" in argv else len(argv)
    flags, command = parse_flags(parser, argv[:end], timeout=TIMEOUT_SECONDS), argv[end + 1 :]
    if end < len(argv) and not command:
        raise UsageError("A command that restarts a replica must follow `--`.")
    from engine.kv.admin.upgrade import GroupUpgrade

    groups = _groups(resolve_endpoints(flags))
    restarted: list[dict[str, Any]] = []
    for name, endpoints in groups.items():
        prefix = f"{name}: " if name else ""
        steps = GroupUpgrade(endpoints, command, flags.timeout, partial(_report, prefix)).run()
        try:
            for replica in steps:
                restarted.append({"group": name, **replica._asdict()})
                if not flags.json:
                    version = f"version {replica.version or 'unknown'}"
                    result = f"restarted in {replica.seconds:.1f} s, {version}"
                    print(f"{prefix}replica {replica.id} (pid {replica.pid}): {result}", flush=True)
        except EngineError as error:
            total = sum(len(group.replicas) for group in groups.values())
            summary = f"The upgrade stopped after {len(restarted)} of {total} replicas"
            text = f"{prefix.capitalize()}{str(error).rstrip('.')}. {summary}."
            return _fail(flags, type(error)(text), restarted)
    if flags.json:
        print_json({"replicas": restarted, "error": None})
    return 0


def _groups(endpoints: ClusterEndpoints) -> dict[str | None, ClusterEndpoints]:
    """Return the groups to upgrade by name; the name is None unless the store is sharded. Raises
    NotFoundError if a folder is not up."""
    folder = endpoints.folder
    if not folder:
        return {None: endpoints}
    from engine.kv.admin.cluster_control import supervisor_pid
    from engine.kv.admin.endpoints import resolve_cluster
    from engine.shards import local_store

    folders: dict[str | None, str] = {None: folder}
    if local_store.is_sharded(folder):
        folders = {"controller": local_store.controllers_folder(folder)}
        for group in local_store.group_numbers(folder):
            folders[f"group {group}"] = local_store.group_folder(folder, group)
    running = {name: path for name, path in folders.items() if supervisor_pid(path)}
    if not running:
        raise NotFoundError(f"No cluster is up in {folder}; `up` starts the installed code.")
    for name in folders:
        if name not in running:
            _report(f"{name}: ", "skipped, because it is down")
    return {name: resolve_cluster(path) for name, path in running.items()}


def _report(prefix: str, text: str) -> None:
    from engine.runtime.stderr_log import log_line

    log_line(prefix + text)


def _fail(flags: Namespace, error: EngineError, restarted: list[dict[str, Any]]) -> int:
    """Raise an error, or print it with the replicas that were restarted."""
    if not flags.json:
        raise error from None
    code = error.exit_code
    print_json({"replicas": restarted, "error": str(error), "exit_code": code, "detail": ""})
    return code
