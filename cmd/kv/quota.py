"""`engine kv quota` and `--quota`: the limit of the data in a replica."""

from __future__ import annotations

from argparse import ArgumentTypeError, Namespace
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed
from engine.terminal import print_lines
from engine_cmd.flags import Parser, connection_options, kv_parser, print_json
from engine_cmd.kv.admin_flags import parse_flags, resolve_endpoints

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints
    from engine.replica.client_messages import Status
    from engine.shards.deployments.deployment import Deployment

DEFAULT = "default"
QUOTA_MAX = 1 << 50
HELP = """\
Print the quota and its use, or set it to SIZE. The quota limits the size of the keys, values and
sessions on a replica, over all its shards. Once it is reached, writes that need space are refused.

SIZE overrides the --quota flag of the replicas, and is kept across restarts. The actual quota is
lower if a replica has too little memory for SIZE. The word `default` removes the setting: --quota
then applies again, or else what fits on the disk, at most 8G. Setting the quota needs the admin's
key.
"""


def size_in_bytes(text: str) -> int:
    """Parse a quota: bytes, or a number with K, M, G or T (or KB, KiB), powers of 1024."""
    import re

    match = re.fullmatch(r"([0-9]{1,16}(?:\.[0-9]+)?) ?(?:([KMGT])I?)?B?", text.strip().upper())
    size = int(float(match[1]) * 1024 ** " KMGT".index(match[2] or " ")) if match else 0
    if not 0 < size <= QUOTA_MAX:
        raise ArgumentTypeError(f"{text!a} is not a size above 0 and up to 1024T, like 512M or 2G")
    return size


def quota_flag(parser: Parser) -> None:
    help_text = (
        "limit of a replica's data, like 512M (default: what fits in memory and on disk, up to 8G)"
    )
    parser.option("--quota", "SIZE", help_text, type=size_in_bytes, default=0)


def quota_arguments(flags: Namespace) -> list[str]:
    """Return the arguments that pass `--quota` on to a replica's process; [] if the flag was not
    given."""
    return ["--quota", str(flags.quota)] if flags.quota else []


def quota_json(status: Status) -> dict[str, object] | None:
    """Return the quota of a replica for JSON; None if it has none."""
    from engine.kv.quota import quota_of

    figures = quota_of(dict(status.figures))
    return None if figures is None else figures.as_json()


def quota_suffix(status: Status) -> str:
    """Return the text ", quota …" for a replica's line in `engine kv status`; "" if it has no
    quota."""
    from engine.kv.quota import quota_of

    figures = quota_of(dict(status.figures))
    return "" if figures is None else f", quota {figures.describe()}"


def quota(argv: list[str]) -> int:
    """print or set the limit on the size of the data"""
    parser = kv_parser("quota", HELP)
    help_text = "the new quota, like 512M, or `default`"
    parser.add_argument("size", metavar="SIZE", nargs="?", type=_stored_limit, help=help_text)
    flags = parse_flags(parser, argv)
    from engine.shards.deployments.lookup import find_deployment

    sharded = (
        find_deployment(flags.cluster, flags.token, dict(flags.via)) if flags.cluster else None
    )
    endpoints = None if sharded else resolve_endpoints(flags)
    if flags.size is not None:
        _set_quota(flags, endpoints)
    if sharded is not None:
        return _print_groups(flags, sharded)
    assert endpoints is not None
    _, status = endpoints.with_timeout(flags.timeout).wait_for_leader()
    if flags.json:
        print_json({"quota": quota_json(status), "error": None})
    else:
        print_lines(_describe(status))
    return 0


def _stored_limit(text: str) -> int:
    """Parse the SIZE of `engine kv quota` into the limit to store. The store treats its default
    limit as "not set", so an explicit SIZE of exactly that value is stored as one byte less."""
    from engine.kv.state.limits import Limits

    default = Limits().state_bytes
    if text == DEFAULT:
        return default
    size = size_in_bytes(text)
    return size - 1 if size == default else size


def _set_quota(flags: Namespace, endpoints: ClusterEndpoints | None) -> None:
    from engine.kv.client import operations
    from engine.kv.client.store import Store

    cluster = flags.cluster
    if endpoints is not None and "://" in cluster:  # these are admin endpoints
        endpoints.wait_for_leader()
        cluster = [status.clients for status in endpoints.statuses().values()]
    with Store(cluster, **connection_options(flags)) as store:
        store.run(operations.configure({"state_bytes": flags.size}))


def _describe(status: Status) -> str:
    return quota_suffix(status).removeprefix(", quota ") or "no quota"


def _print_groups(flags: Namespace, store: Deployment) -> int:
    """Print the quota of each group, and return the exit code."""
    leaders = {group: store.leader_status(group) for group in store.group_numbers()}
    missing = ", ".join([str(group) for group, status in leaders.items() if status is None])
    error = ConnectionFailed(f"No leader in group {missing}.") if missing else None
    if flags.json:
        rows = [
            {"group": group, "quota": None if status is None else quota_json(status)}
            for group, status in leaders.items()
        ]
        print_json({"groups": rows, "error": str(error) if error else None})
        return error.exit_code if error else 0
    for group, status in leaders.items():
        print_lines(f"group {group}: {'no leader' if status is None else _describe(status)}")
    if error:
        raise error
    return 0
