"""Commands for a sharded store on several hosts: `engine shards init`, `serve` and `upgrade`, and
the creation of further groups."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.terminal import quote_path
from engine_cmd.flags import Parser, int_between
from engine_cmd.kv import serve as kv_serve
from engine_cmd.kv import upgrade as kv_upgrade
from engine_cmd.kv.hosts import print_new_cluster, print_steps
from engine_cmd.shards.flags import GROUPS_MAX, SHARDS

if TYPE_CHECKING:
    from engine.shards.deployments.deployment import Deployment

GROUPS = 2


def init(argv: list[str]) -> int:
    """create the cluster file, keys and folders for several hosts"""
    from engine.kv.sharding import SHARDS_MAX

    description = "Create the cluster file, keys, and a folder to copy to each host."
    parser = Parser(prog="engine shards init", description=description)
    parser.positional("dir", "DIR", "a new folder")
    hosts_flag(parser, required=True)
    help_text = f"number of groups (default: {GROUPS})"
    parser.option("--groups", "N", help_text, type=int_between(1, GROUPS_MAX), default=GROUPS)
    help_text = "replicas of each group, 1 to 9 (default: 3, or the number of hosts if fewer)"
    parser.option("--replicas", "N", help_text, type=int_between(1, 9), default=0)
    help_text = f"number of shards, which cannot be changed (default: {SHARDS})"
    parser.option("--shards", "N", help_text, type=int_between(1, SHARDS_MAX), default=SHARDS)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    if flags.groups > flags.shards:
        parser.error(f"{flags.groups} groups need at least as many --shards, not {flags.shards}")
    from engine.kv.cluster_file import parse_hosts
    from engine.shards.deployments.host_store import create_store

    hosts = parse_hosts(flags.hosts, is_one_group=False)
    cluster = create_store(flags.dir, hosts, flags.groups, flags.replicas, flags.shards)
    print_new_cluster(flags, cluster)
    return 0


def serve(argv: list[str]) -> int:
    """run the replicas of a host until they are stopped; the same as `engine kv serve`"""
    return kv_serve.serve(argv)


def upgrade(argv: list[str]) -> int:
    """restart the replicas of all groups one by one; the same as `engine kv upgrade`"""
    return kv_upgrade.upgrade(argv)


def hosts_flag(parser: Parser, *, required: bool = False) -> None:
    help_text = (
        "name, IPv4 or [IPv6] address of each host; each replica on a host uses three ports, "
        "starting at PORT (default: 7000)"
    )
    parser.option("--hosts", "HOST[:PORT],…", help_text, required=required)


def create_group(flags: Namespace, store: Deployment) -> bool:
    """Handle `engine shards join --hosts` for a store on several hosts: create the folders of a new
    group, print the operator's remaining steps, and return True.

    Return False if the store is local, or if existing groups were named; the caller then lets the
    groups join. Raises EngineError.
    """
    from engine.kv.cluster_file import parse_hosts
    from engine.shards.deployments.host_deployment import HostDeployment

    if not isinstance(store, HostDeployment):
        if "://" in store.location and (flags.hosts or not flags.group):
            raise UsageError("A new group needs the folder of the store or its cluster file.")
        if flags.hosts is not None:
            raise UsageError(
                f"The groups of {flags.dir} run on this machine: hosts need `engine shards init`."
            )
        return False
    if flags.group and flags.hosts is not None:
        raise UsageError("--hosts creates a group with a new number: give it without GROUP.")
    if flags.group:
        return False
    if flags.hosts is None or flags.redis or flags.health or flags.quota:
        raise UsageError(
            f"A new group of {flags.dir} needs --hosts, one for each replica; --redis, --health "
            "and --quota are flags of `serve` there."
        )
    before, group = store.file, store.add_group(parse_hosts(flags.hosts))
    last = f"Run `engine shards join {group:d} --cluster {quote_path(flags.dir)}`: it gets shards."
    print_steps(flags, before, store.file, last, group=group)
    return True


VERBS = (init, serve, upgrade)
