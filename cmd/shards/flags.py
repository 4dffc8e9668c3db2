"""Flags and output that the verbs of `engine shards` share."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from engine_cmd.flags import (
    Parser,
    connection_flags,
    folder_flag,
    int_between,
    seconds,
)

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.deployments.deployment import Deployment

GROUPS_MAX = 100
"""Maximal number of groups that a command creates."""
REPLICAS = 3
TIMEOUT = 10.0
SHARDS = 16
"""Default number of shards. More shards allow more groups, but make batching less effective, since
a client batches only requests to the same shard."""


def folder_parser(
    verb: str,
    description: str,
    help_text: str = "folder of the store on this machine",
    names: Iterable[str] = ("--cluster",),
) -> Parser:
    """Return the argument parser for a verb of `engine shards`. It has `--json`, and an option for
    the store's location, whose value is `flags.dir`."""
    # The flags for Redis clients repeat --keys.
    parser = Parser(
        prog=f"engine shards {verb}", description=description, conflict_handler="resolve"
    )
    folder_flag(parser, help_text, names)
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def store_parser(verb: str, description: str) -> Parser:
    """Return the parser of a verb that connects to a store with `open_store`."""
    parser = folder_parser(
        verb, description, "the store's folder, cluster file or client endpoints"
    )
    connection_flags(parser, "")
    return parser


def open_store(flags: Namespace) -> Deployment:
    """Return the sharded store that the flags name. Raises EngineError."""
    from engine.shards.deployments.lookup import open_deployment

    return open_deployment(flags.dir, flags.token, dict(flags.via))


def replicas_option(parser: Parser) -> None:
    help_text = f"replicas of a new group, 1 to 9 (default: {REPLICAS})"
    parser.option("--replicas", "N", help_text, type=int_between(1, 9), default=REPLICAS)


def wait_flags(parser: Parser) -> None:
    parser.flag("--wait", "wait until the shards have moved, with progress on stderr")
    help_text = f"seconds to wait for a group that does not answer, or never (default: {TIMEOUT:g})"
    parser.option("--timeout", "S", help_text, type=seconds, default=TIMEOUT)


def configuration_json(configuration: ShardConfiguration) -> dict[str, object]:
    groups = {
        str(group): {"clients": endpoints.clients, "peers": endpoints.peers}
        for group, endpoints in configuration.groups.items()
    }
    return {
        "configuration": configuration.number,
        "shards": configuration.owners,
        "groups": groups,
    }


def error_json(problems: Sequence[object], code: int) -> dict[str, object]:
    """Return the error fields to add to a `--json` result that is printed even if there were
    problems. Without problems, `error` is None."""
    if not problems:
        return {"error": None}
    return {"error": " ".join(map(str, problems)), "exit_code": code, "detail": ""}
