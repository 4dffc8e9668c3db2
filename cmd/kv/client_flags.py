"""Flags, connection and output that the client verbs of `engine kv` share."""

from __future__ import annotations

from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING

from engine.kv.client.json_bytes import bytes_to_json, value_to_json
from engine_cmd.flags import (
    Parser,
    connection_options,
    kv_parser,
    parse_client_flags,
    require_cluster,
)

if TYPE_CHECKING:
    from engine.kv.client.operations import KeyValue
    from engine.kv.client.store import Store
    from engine.kv.client.watches.watch import Event


CLUSTER = "the folder of `engine kv up` or `init`, or the replicas' client endpoints: A,B,C"
parse_flags = partial(parse_client_flags, cluster=CLUSTER)
"""Function that parses the command line of a client verb, after adding the flags that all of them
share, such as `--cluster` and `--json`."""


def key_parser(verb: str, description: str) -> Parser:
    parser = kv_parser(verb, description)
    parser.add_argument("key", metavar="KEY")
    return parser


def local_flag(parser: Parser) -> None:
    parser.flag("--local", "read from a single replica, which may lag behind")


def connect(flags: Namespace) -> Store:
    from engine.kv.client.store import Store

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    return Store(cluster, **connection_options(flags))


def count_keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"


def value_text(found: KeyValue | Event) -> bytes:
    """Return the value of a key or event for text output. A Redis hash, list or other container is
    shown as its kind, such as `<hash>`."""
    return found.value if found.kind in ("string", "") else f"<{found.kind}>".encode()


def key_value_json(found: KeyValue) -> dict[str, object]:
    return {
        "key": bytes_to_json(found.key),
        **value_to_json(found.value),
        "created": found.created,
        "modified": found.modified,
        "version": found.version,
        "lease": found.lease,
    }
