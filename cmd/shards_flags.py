"""Flags and output that the verbs of `engine shards` share."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from engine_cmd.flags import Parser, connection_flags, int_between

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.deployment import Deployment

SHARDS = 16
"""Default number of shards. More allow more groups, but fewer requests share a frame."""


def folder_parser(
    verb: str, description: str, help_text: str = "folder of the store on this machine"
) -> Parser:
    """Return the parser of a verb with `--json`, and with the store as `dir`."""
    # The flags for Redis clients repeat --keys.
    parser = Parser(
        prog=f"engine shards {verb}", description=description, conflict_handler="resolve"
    )
    store = os.environ.get("ENGINE_CLUSTER") or None
    parser.add_argument(
        "--dir",
        "--cluster",
        metavar="STORE",
        help=f"{help_text} (default: $ENGINE_CLUSTER)",
        default=store,
        required=not store,
    )
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def store_parser(verb: str, description: str) -> Parser:
    """Return the parser of a verb that connects to a store with `open_store`."""
    parser = folder_parser(verb, description, "folder of the store, or its cluster file")
    connection_flags(parser, "")
    return parser


def open_store(flags: Namespace) -> Deployment:
    """Return the sharded store that the flags name. Raises EngineError."""
    from engine.shards.lookup import open_deployment

    return open_deployment(flags.dir, flags.token, dict(flags.via))


def replicas_option(parser: Parser) -> None:
    help_text = "replicas of a new group, 1 to 9 (default: 3)"
    parser.option("--replicas", "N", help_text, type=int_between(1, 9), default=3)


def configuration_json(configuration: ShardConfiguration) -> dict[str, Any]:
    groups = {
        str(group): {"clients": endpoints.clients, "peers": endpoints.peers}
        for group, endpoints in configuration.groups.items()
    }
    return {
        "configuration": configuration.number,
        "shards": configuration.owners,
        "groups": groups,
    }
